//! Collects the names of the columns or JSON fields that a command does not use, so that each is reported once.
//!
//! Invariants: memory and output are bounded, whatever the number of distinct names.
//!
//! Not here: which names are used (`batch_format`, `import`).

use std::collections::HashSet;

use kv_view::human;

use crate::io::values;

/// The most names that are reported for one file.
const NAMES_MAX: usize = 100;

/// Longer names are cut to this many characters.
const NAME_CHARS_MAX: usize = 100;

/// The ignored names of one file.
#[derive(Debug, Default)]
pub(crate) struct IgnoredNames {
    /// Holds one name more than [`NAMES_MAX`] once the limit is exceeded.
    seen: HashSet<String>,
    unreported: Vec<String>,
}

impl IgnoredNames {
    /// Records that these names are ignored.
    pub(crate) fn add<'a>(&mut self, names: impl IntoIterator<Item = &'a str>) {
        for name in names {
            if self.seen.len() > NAMES_MAX || self.seen.contains(name) {
                continue;
            }
            let name = values::shorten(name, NAME_CHARS_MAX);
            let shown = values::show(name.as_bytes());
            if self.seen.insert(name) {
                let is_over_limit = self.seen.len() > NAMES_MAX;
                self.unreported.push(if is_over_limit { "others that are not listed".to_owned() } else { shown });
            }
        }
    }

    /// Returns a warning with the names that were added since the last call. `noun` is `column` or `field`.
    pub(crate) fn take_warning(&mut self, noun: &str) -> Option<String> {
        let plural = if self.unreported.len() > 1 || self.seen.len() > NAMES_MAX { "s" } else { "" };
        let names = std::mem::take(&mut self.unreported);
        (!names.is_empty()).then(|| format!("ignored {noun}{plural}: {}", human::list(&names)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_is_reported_once() {
        let mut ignored = IgnoredNames::default();
        ignored.add(["a", "b\n", "a"]);
        assert_eq!(ignored.take_warning("field").unwrap(), r#"ignored fields: a and "b\n""#);
        ignored.add(["a"]);
        assert_eq!(ignored.take_warning("field"), None);
        ignored.add(["c", "a"]);
        assert_eq!(ignored.take_warning("column").unwrap(), "ignored column: c");
    }

    #[test]
    fn the_number_and_length_of_names_are_bounded() {
        let mut ignored = IgnoredNames::default();
        let mut warnings = Vec::new();
        for number in 0..10 * NAMES_MAX {
            let name = format!("{number}{}", "x".repeat(10 * NAME_CHARS_MAX));
            ignored.add([name.as_str(), name.as_str()]);
            warnings.extend(ignored.take_warning("field"));
        }
        assert_eq!(warnings.len(), NAMES_MAX + 1);
        assert_eq!(warnings.last().unwrap(), "ignored fields: others that are not listed");
        assert!(warnings.iter().all(|warning| warning.len() < 2 * NAME_CHARS_MAX));
    }
}
