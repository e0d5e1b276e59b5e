//! Collects the incompatibilities that `kvctl redis check` finds, with a count, examples and advice for each topic.

use std::collections::BTreeMap;

use kv_view::human;
use serde_json::{Value, json};

use crate::io::output::{Grid, toned};
use crate::io::style::{Style, Tone};

/// Maximum number of examples per topic.
const EXAMPLES_MAX: usize = 3;

/// A kind of incompatibility.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Topic {
    /// The stable identifier in JSON output.
    pub(super) id: &'static str,
    pub(super) what: &'static str,
    /// The unit of the count; empty for a plain number.
    pub(super) unit: &'static str,
    pub(super) advice: &'static str,
}

impl Topic {
    pub(super) const KEY: Self =
        Self::of_keys("key_size", "keys above 4 KiB", "shorten them, for example by hashing the long part");
    pub(super) const STRING: Self =
        Self::of_keys("string_size", "strings above 64 MiB", "compress them, or split them into several keys");
    pub(super) const ELEMENT: Self =
        Self::of_keys("element_size", "elements above 64 MiB", "compress them, or split them into several");
    pub(super) const TYPE: Self =
        Self::of_keys("module_type", "module types", "keep them in strings or hashes, or leave them on Redis");
    pub(super) const DATABASE: Self =
        Self::of_keys("database", "databases above 15", "move their keys to a free database from 0 to 15");
    pub(super) const EVICTION: Self = Self {
        id: "eviction",
        what: "an eviction policy",
        unit: "",
        advice: "kv does not evict keys: give them a TTL",
    };
    pub(super) const CLUSTER: Self = Self {
        id: "cluster",
        what: "cluster mode",
        unit: "",
        advice: "check each primary, and import a dump of each with --typed --add: live imports need a standalone \
         server",
    };

    const fn of_keys(id: &'static str, what: &'static str, advice: &'static str) -> Self {
        Self { id, what, unit: "key", advice }
    }
}

/// The count and first examples of each topic.
#[derive(Debug, Default)]
pub(super) struct Findings(BTreeMap<Topic, (u64, Vec<String>)>);

impl Findings {
    pub(super) fn add(&mut self, topic: Topic, count: u64, example: impl FnOnce() -> String) {
        let (all, examples) = self.0.entry(topic).or_default();
        *all = all.saturating_add(count);
        examples.extend((examples.len() < EXAMPLES_MAX).then(example));
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn json(&self) -> Value {
        let one = |(topic, (count, examples)): (&Topic, &(u64, Vec<String>))| json!({ "id": topic.id, "what": topic.what, "count": count, "examples": examples, "advice": topic.advice });
        self.0.iter().map(one).collect()
    }

    pub(super) fn render(&self, style: Style) -> String {
        let mut grid = Grid::new(&["UNSUPPORTED", ">COUNT", "EXAMPLES", "_ADVICE=-"]);
        for (topic, (count, examples)) in &self.0 {
            let count = match topic.unit {
                "" => human::grouped(*count),
                unit => human::count(usize::try_from(*count).unwrap_or(usize::MAX), unit),
            };
            grid.row(vec![
                toned(topic.what, Tone::Warn),
                count.into(),
                examples.join(", ").into(),
                topic.advice.into(),
            ]);
        }
        grid.render(style)
    }
}
