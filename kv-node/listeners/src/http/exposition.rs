//! The two text formats of `/metrics`: which one a scraper asks for, and the conversion from OpenMetrics. Pure.
//!
//! Invariant: both formats have the same sample lines, so a series has one name whichever is scraped.
//!
//! Not here: which metrics there are (scrape).

use std::fmt::Write as _;

/// An exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// OpenMetrics 1.0.0, the default.
    OpenMetrics,
    /// Prometheus's text format 0.0.4.
    Text,
}

/// How well one media range of an `Accept` header matches a format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    /// The q-value in thousandths.
    quality: u16,
    /// 0 for `*/*`, 1 for `type/*`, 2 for `type/subtype`.
    specificity: u8,
}

impl Format {
    /// Chooses by the values of `Accept` (RFC 9110, 12.5.1). A scraper that prefers neither format gets OpenMetrics.
    pub(super) fn negotiate<'a>(accept: impl Iterator<Item = &'a str>) -> Self {
        let ranges: Vec<&str> = accept.flat_map(|value| value.split(',')).collect();
        let preference = |format: Self| {
            let matching = ranges.iter().filter_map(|range| format.preference(range));
            matching.max_by_key(|preference| (preference.specificity, preference.quality)).unwrap_or_default()
        };
        let text = preference(Self::Text);
        if text.quality > 0 && text > preference(Self::OpenMetrics) { Self::Text } else { Self::OpenMetrics }
    }

    /// The `Content-Type` of a response.
    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    /// Converts OpenMetrics text to this format.
    pub(super) fn convert(self, open_metrics: String) -> String {
        match self {
            Self::OpenMetrics => open_metrics,
            Self::Text => to_text(&open_metrics),
        }
    }

    /// None if the range does not match this format.
    fn preference(self, range: &str) -> Option<Preference> {
        // The versions whose parsers read what this node writes.
        let (exact, wildcard, versions) = match self {
            Self::OpenMetrics => ("application/openmetrics-text", "application/*", ["1.0.0", "0.0.1"]),
            Self::Text => ("text/plain", "text/*", ["0.0.4", "1.0.0"]),
        };
        let mut parts = range.split(';').map(str::trim);
        let media_type = parts.next()?;
        let specificity = ["*/*", wildcard, exact].iter().position(|known| known.eq_ignore_ascii_case(media_type))?;
        let mut quality = 1.0_f32;
        for (name, value) in parts.filter_map(|parameter| parameter.split_once('=')) {
            if name.eq_ignore_ascii_case("q") {
                quality = value.parse().ok().filter(|quality| (0.0..=1.0).contains(quality))?;
            } else if name.eq_ignore_ascii_case("version") && !versions.contains(&value.trim_matches('"')) {
                return None;
            }
        }
        Some(Preference { quality: (quality * 1000.0).round() as u16, specificity: specificity as u8 })
    }
}

/// In the text format a family has the name of its samples, and there are no units, no info type and no end marker.
fn to_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    // The encoder writes a family's HELP line before its TYPE line.
    let mut help = "";
    for line in open_metrics.lines() {
        let Some(comment) = line.strip_prefix("# ") else {
            text.extend([line, "\n"]);
            continue;
        };
        let mut words = comment.splitn(3, ' ');
        match (words.next(), words.next(), words.next()) {
            (Some("HELP"), _, Some(description)) => help = description,
            (Some("TYPE"), Some(name), Some(kind)) => {
                let (suffix, kind) = match kind {
                    "counter" => ("_total", kind),
                    "info" => ("_info", "gauge"),
                    "gauge" | "histogram" => ("", kind),
                    _ => ("", "untyped"),
                };
                let _ = writeln!(text, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}");
            }
            _ => {}
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiate(accept: &str) -> Format {
        Format::negotiate([accept].into_iter())
    }

    #[test]
    fn prometheus_and_clients_without_a_preference_get_openmetrics() {
        assert_eq!(Format::negotiate([].into_iter()), Format::OpenMetrics);
        for accept in [
            "application/openmetrics-text; version=0.0.1,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
            "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
            "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,application/openmetrics-text;version=0.0.1;q=0.5,text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
            "text/plain, application/openmetrics-text",
            "text/plain;q=0.5, */*",
            "text/plain;q=0",
            "text/plain;q=NaN",
            "application/json",
            "*/*",
            "",
        ] {
            assert_eq!(negotiate(accept), Format::OpenMetrics, "{accept}");
        }
    }

    #[test]
    fn a_scraper_that_prefers_the_text_format_gets_it() {
        for accept in [
            "text/plain",
            "Text/Plain ; Version=\"0.0.4\" ; charset=utf-8",
            "text/*",
            "text/plain, */*",
            "text/plain;version=0.0.4;q=1,*/*;q=0.1",
            "text/plain;version=1.0.0;escaping=allow-utf-8;q=0.3,application/openmetrics-text;version=1.0.0;q=0.2",
            "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited;q=0.7,text/plain;version=0.0.4;q=0.3",
            "application/openmetrics-text;version=2.0.0,text/plain;q=0.1",
            "application/openmetrics-text;q=0, */*",
        ] {
            assert_eq!(negotiate(accept), Format::Text, "{accept}");
        }
        assert_eq!(Format::negotiate(["application/json", "text/plain"].into_iter()), Format::Text);
    }

    #[test]
    fn the_text_format_keeps_every_sample_and_names_families_after_them() {
        let open_metrics = "# HELP b Which build.\n# TYPE b info\nb_info{v=\"1\"} 1\n\
            # HELP c_bytes Sent.\n# TYPE c_bytes counter\n# UNIT c_bytes bytes\nc_bytes_total 2\n\
            # HELP h Took.\n# TYPE h histogram\nh_sum 0.5\nh_count 1\nh_bucket{le=\"+Inf\"} 1\n# EOF\n";
        let text = "# HELP b_info Which build.\n# TYPE b_info gauge\nb_info{v=\"1\"} 1\n\
            # HELP c_bytes_total Sent.\n# TYPE c_bytes_total counter\nc_bytes_total 2\n\
            # HELP h Took.\n# TYPE h histogram\nh_sum 0.5\nh_count 1\nh_bucket{le=\"+Inf\"} 1\n";
        assert_eq!(Format::Text.convert(open_metrics.to_owned()), text);
    }
}
