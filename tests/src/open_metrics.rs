//! A strict parser of the OpenMetrics 1.0 text format, for testing `/metrics`.
//!
//! Invariants: it rejects everything that a conforming parser may reject: a sample without a family, a repeated or
//! interleaved family, a duplicate sample, a unit that is not the name's suffix, buckets that do not ascend, and text
//! after `# EOF`.
//!
//! Not here: exemplars, which no node sends.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};

/// One sample line.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The metric name, including a suffix such as `_total`.
    pub name: String,
    /// The label values by label name.
    pub labels: BTreeMap<String, String>,
    /// The value, which may be infinite or NaN.
    pub value: f64,
}

impl Sample {
    /// A label's value; empty if the sample lacks the label.
    #[must_use]
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
}

#[derive(Clone, Debug, Default)]
struct Family {
    kind: String,
    help: Option<String>,
    samples: Vec<Sample>,
}

/// The metric families of one scrape.
#[derive(Clone, Debug, Default)]
pub struct Exposition {
    families: BTreeMap<String, Family>,
}

impl Exposition {
    /// Parses and validates a complete response.
    pub fn parse(text: &str) -> Result<Self> {
        let body = text.strip_suffix("# EOF\n").context("it does not end with # EOF")?;
        let mut exposition = Self::default();
        let mut current = String::new();
        for line in body.lines() {
            exposition.line(line, &mut current).with_context(|| format!("line {line:?}"))?;
        }
        for (name, family) in &exposition.families {
            family.check(name).with_context(|| format!("family {name}"))?;
        }
        Ok(exposition)
    }

    /// The names of all families.
    pub fn families(&self) -> impl Iterator<Item = &str> {
        self.families.keys().map(String::as_str)
    }

    /// The type of a family, such as `counter`.
    #[must_use]
    pub fn kind(&self, family: &str) -> Option<&str> {
        Some(self.families.get(family)?.kind.as_str())
    }

    /// Returns one Markdown table row per family, with its sample name, type, labels and help text.
    pub fn table_rows(&self) -> impl Iterator<Item = (String, String)> {
        self.families.iter().map(|(name, Family { kind, help, samples })| {
            let name = match kind.as_str() {
                "counter" => format!("`{name}_total`"),
                "info" => format!("`{name}_info`"),
                _ => format!("`{name}`"),
            };
            let labels = samples.iter().flat_map(|sample| sample.labels.keys()).filter(|label| *label != "le");
            let labels: BTreeSet<String> = labels.map(|label| format!("`{label}`")).collect();
            let labels = Vec::from_iter(labels).join(", ");
            let row = format!("| {name} | {kind} | {labels} | {} |\n", help.as_deref().unwrap_or_default());
            (name, row)
        })
    }

    /// The samples with this name.
    pub fn samples(&self, name: &str) -> impl Iterator<Item = &Sample> {
        self.families.values().flat_map(|family| &family.samples).filter(move |sample| sample.name == name)
    }

    /// The value of the sample that has this name and at least these labels. Fails unless exactly one matches.
    pub fn value(&self, name: &str, labels: &[(&str, &str)]) -> Result<f64> {
        let fits = |sample: &&Sample| labels.iter().all(|(label, value)| sample.label(label) == *value);
        let found: Vec<&Sample> = self.samples(name).filter(fits).collect();
        match found.as_slice() {
            [only] => Ok(only.value),
            several => bail!("{} samples {name} with {labels:?}", several.len()),
        }
    }

    fn line(&mut self, line: &str, current: &mut String) -> Result<()> {
        if let Some(meta) = line.strip_prefix("# ") {
            let (keyword, rest) = meta.split_once(' ').context("no name")?;
            let (name, argument) = rest.split_once(' ').context("no text after the name")?;
            if name != current {
                ensure!(!self.families.contains_key(name), "{name} appears a second time");
                name.clone_into(current);
            }
            let family = self.families.entry(name.to_owned()).or_default();
            ensure!(family.samples.is_empty(), "a family's metadata must precede its samples");
            match keyword {
                "TYPE" => ensure!(std::mem::replace(&mut family.kind, argument.to_owned()).is_empty(), "a second TYPE"),
                "HELP" => ensure!(family.help.replace(argument.to_owned()).is_none(), "a second HELP"),
                "UNIT" => ensure!(name.ends_with(&format!("_{argument}")), "{argument} is not a suffix of {name}"),
                other => bail!("unknown keyword {other}"),
            }
            return Ok(());
        }
        ensure!(!line.starts_with('#') && !line.is_empty(), "neither a sample nor metadata");
        let sample = parse_sample(line)?;
        let family = self.families.get_mut(current).context("a sample before the first family")?;
        let suffix = sample.name.strip_prefix(current.as_str()).context("a sample of another family")?;
        let fits: &[&str] = match family.kind.as_str() {
            "counter" => &["_total", "_created"],
            "histogram" => &["_bucket", "_count", "_sum", "_created"],
            "gauge" => &[""],
            "info" => &["_info"],
            kind => bail!("type {kind:?}"),
        };
        ensure!(fits.contains(&suffix), "an invalid suffix for a {}", family.kind);
        family.samples.push(sample);
        Ok(())
    }
}

impl Family {
    fn check(&self, name: &str) -> Result<()> {
        ensure!(!self.kind.is_empty() && self.help.is_some(), "it has no TYPE or no HELP");
        let mut seen = BTreeSet::new();
        for sample in &self.samples {
            ensure!(seen.insert((&sample.name, &sample.labels)), "{sample:?} is a duplicate");
            ensure!(self.kind != "counter" || sample.value >= 0.0, "{sample:?} is below 0");
        }
        if self.kind == "histogram" { self.check_buckets(name) } else { Ok(()) }
    }

    /// Checks that the buckets of each label set ascend, and that the last one is `+Inf` and equals the count.
    fn check_buckets(&self, name: &str) -> Result<()> {
        let mut last: BTreeMap<BTreeMap<String, String>, (f64, f64)> = BTreeMap::new();
        for bucket in self.samples.iter().filter(|sample| sample.name.ends_with("_bucket")) {
            let mut labels = bucket.labels.clone();
            let bound = number(&labels.remove("le").context("a bucket without le")?)?;
            let (below, held) = last.insert(labels, (bound, bucket.value)).unwrap_or((f64::NEG_INFINITY, 0.0));
            ensure!(bound > below && bucket.value >= held, "{bucket:?} after {held} up to {below}");
        }
        let counts: Vec<&Sample> = self.samples.iter().filter(|s| s.name == format!("{name}_count")).collect();
        ensure!(counts.len() == last.len(), "{} counts of {} histograms", counts.len(), last.len());
        for count in counts {
            let end = last.get(&count.labels).context("a count without buckets")?;
            ensure!(*end == (f64::INFINITY, count.value), "{count:?}, but the buckets end with {end:?}");
        }
        Ok(())
    }
}

fn parse_sample(line: &str) -> Result<Sample> {
    let name: String = line.chars().take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':')).collect();
    ensure!(name.starts_with(|c: char| !c.is_ascii_digit()), "no name");
    let mut rest = line.get(name.len()..).unwrap_or_default();
    let mut labels = BTreeMap::new();
    if let Some(mut inner) = rest.strip_prefix('{') {
        loop {
            let (label, after) = inner.split_once("=\"").context("a label without a value")?;
            let (value, after) = quoted(after)?;
            ensure!(labels.insert(label.to_owned(), value).is_none(), "label {label} twice");
            match after.strip_prefix(',') {
                Some(more) => inner = more,
                None => {
                    rest = after.strip_prefix('}').context("unterminated labels")?;
                    break;
                }
            }
        }
    }
    let value = number(rest.strip_prefix(' ').context("no space before the value")?)?;
    Ok(Sample { name, labels, value })
}

/// Unescapes a label value up to its closing quote. Returns the value and the remaining text.
fn quoted(text: &str) -> Result<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, c)) = characters.next() {
        match c {
            '"' => return Ok((value, text.get(at + 1..).unwrap_or_default())),
            '\\' => match characters.next().map(|(_, escaped)| escaped) {
                Some('n') => value.push('\n'),
                Some(escaped @ ('"' | '\\')) => value.push(escaped),
                other => bail!("escape {other:?}"),
            },
            c => value.push(c),
        }
    }
    bail!("an unterminated label value")
}

fn number(text: &str) -> Result<f64> {
    match text {
        "+Inf" => Ok(f64::INFINITY),
        "-Inf" => Ok(f64::NEG_INFINITY),
        "NaN" => Ok(f64::NAN),
        _ => text.parse().with_context(|| format!("{text:?} is not a number")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "# HELP a Counts.\n# TYPE a counter\na_total{x=\"q\\\"\\n\"} 2\na_total{x=\"\"} 0\n\
        # HELP b_seconds Times.\n# TYPE b_seconds histogram\n# UNIT b_seconds seconds\n\
        b_seconds_sum 0.5\nb_seconds_count 3\nb_seconds_bucket{le=\"0.1\"} 1\nb_seconds_bucket{le=\"+Inf\"} 3\n\
        # HELP c Is.\n# TYPE c gauge\nc -1\n# EOF\n";

    #[test]
    fn a_valid_exposition_is_parsed() {
        let read = Exposition::parse(GOOD).unwrap();
        assert_eq!(read.families().collect::<Vec<_>>(), ["a", "b_seconds", "c"]);
        assert!((read.value("a_total", &[("x", "q\"\n")]).unwrap() - 2.0).abs() < 1e-9);
        assert!(read.value("a_total", &[]).is_err(), "two of them");
        assert_eq!((read.kind("c"), read.kind("d")), (Some("gauge"), None));
    }

    #[test]
    fn an_invalid_exposition_is_rejected() {
        let broken = [
            ("# EOF\n", ""),
            ("# EOF\n", "# EOF\nc 2\n"),
            ("c -1", "c -1\nc -1"),
            ("c -1", "c one"),
            ("c -1", "d -1"),
            ("c -1", "c{x=\"1} -1"),
            ("c -1", "c -1\n# HELP a Counts.\n# TYPE a counter\na_total 2"),
            ("a_total{x=\"\"} 0", "a{x=\"\"} 0"),
            ("a_total{x=\"\"} 0", "a_total{x=\"\"} -1"),
            ("# UNIT b_seconds seconds", "# UNIT b_seconds bytes"),
            ("le=\"+Inf\"} 3", "le=\"+Inf\"} 0"),
            ("le=\"+Inf\"} 3", "le=\"7\"} 3"),
            ("b_seconds_count 3", "b_seconds_count 4"),
            ("# TYPE c gauge\n", ""),
            ("# HELP c Is.\n", ""),
        ];
        for (from, to) in broken {
            assert!(GOOD.contains(from), "{from}");
            assert!(Exposition::parse(&GOOD.replacen(from, to, 1)).is_err(), "{from:?} as {to:?}");
        }
    }
}
