//! The final report of a Redis migration: imported keys, skipped data with reasons, and the result of the cut-over.

use std::collections::{BTreeMap, BTreeSet};

use kv_view::human;
use serde_json::{Value, json};

use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Output, toned};
use crate::io::style::{Style, Tone};
use crate::io::values;

/// Maximum number of distinct reasons. Error messages may quote their arguments, so their variety is unbounded.
const REASONS_MAX: usize = 100;
/// Maximum number of keys listed per reason.
const KEYS_MAX: usize = 1000;
/// Maximum number of characters shown of a key.
const KEY_CHARS_MAX: usize = 200;
/// Keys in one row of the table.
const TABLE_KEYS_MAX: usize = 5;

/// Why a key, or a part of it, is not imported. Scripts may match these texts in the JSON report.
pub(super) mod reason {
    pub(crate) const LARGE_KEY: &str = "a key above 4 KiB";
    pub(crate) const LARGE_STRING: &str = "a string above 64 MiB";
    pub(crate) const UNOWNED_PENDING: &str = "pending entries that no consumer has";
    pub(crate) const IDEMPOTENCY: &str = "the idempotency state of a stream (IDMP)";
    pub(crate) const TRIM_POLICY: &str = "the policy DELREF or ACKED of a stream's trim";
    pub(crate) const UNKNOWN_PAYLOAD: &str = "RESTORE: its value has an unknown format";
    pub(crate) const HIGH_DATABASE: &str = "a database above 15";
    pub(crate) const UNSELECTED_DATABASE: &str = "its data comes from a database that is not selected";
    pub(crate) const MISSING_SOURCE: &str = "its source key was not imported";
}

/// The statistics of an import.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The number of snapshot keys sent, by database.
    pub(super) keys: BTreeMap<u64, u64>,
    /// The number of snapshot keys that had already expired.
    pub(super) expired: u64,
    /// The number of commands replicated after the snapshot.
    pub(super) changes: u64,
    /// The count and first keys of the skipped items, by reason.
    missed: BTreeMap<String, (u64, BTreeSet<String>)>,
    /// None without `--follow` and `--cut-over`.
    pub(super) end: Option<CutOverResult>,
}

/// The result of the cut-over.
#[derive(Debug, Default)]
pub(super) struct CutOverResult {
    pub(super) source: String,
    /// The key counts of source and target, by database; empty if they were not compared.
    pub(super) counts: BTreeMap<u64, (u64, u64)>,
    /// When the source's pause ends; `None` if the source accepts writes.
    pub(super) paused_until_ms: Option<u64>,
}

impl Report {
    /// Records a key, or a change to it, that was not imported.
    pub(super) fn miss(&mut self, why: &str, database: u64, key: &[u8]) {
        let location = if database == 0 { String::new() } else { format!(" (database {database})") };
        let examples = self.miss_some(why, 1);
        if examples.len() < KEYS_MAX {
            examples.insert(format!("{}{location}", values::shorten(&values::show(key), KEY_CHARS_MAX)));
        }
    }

    /// Records `count` skipped items without naming keys. Returns the examples for this reason.
    pub(super) fn miss_some(&mut self, why: &str, count: u64) -> &mut BTreeSet<String> {
        let why = if self.missed.len() < REASONS_MAX || self.missed.contains_key(why) { why } else { "other errors" };
        let (all, examples) = self.missed.entry(why.to_owned()).or_default();
        *all += count;
        examples
    }

    pub(super) fn misses(&self) -> u64 {
        self.missed.values().map(|(count, _)| count).sum()
    }

    pub(super) fn is_complete(&self) -> bool {
        let mut counts = self.end.iter().flat_map(|end| end.counts.values());
        self.missed.is_empty() && counts.all(|(source, target)| source == target)
    }

    pub(super) fn show(&self, output: &Output) -> Result<Exit, Failure> {
        for (why, (_, keys)) in self.missed.iter().filter(|(_, (_, keys))| keys.len() > TABLE_KEYS_MAX) {
            keys.iter().for_each(|key| output.note(&format!("not imported: {key}: {why}")));
        }
        output.show(self.json(), |style| {
            let parts = [self.counts(style), self.missing(style), self.verdict(style)];
            parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n\n")
        })?;
        Ok(if self.is_complete() { Exit::Ok } else { Exit::Problems })
    }

    fn json(&self) -> Value {
        let missed = self.missed.iter().map(|(why, (count, keys))| json!({ "why": why, "count": count, "keys": keys }));
        let counts = self.end.iter().flat_map(|end| &end.counts);
        let counts = counts
            .map(|(database, (source, target))| json!({ "database": database, "source": source, "here": target }));
        json!({
            "keys": self.keys.values().sum::<u64>(),
            "expired": self.expired,
            "changes": self.changes,
            "missed": missed.collect::<Value>(),
            "counts": counts.collect::<Value>(),
            "paused_until_ms": self.end.as_ref().and_then(|end| end.paused_until_ms),
        })
    }

    fn counts(&self, style: Style) -> String {
        let Some(CutOverResult { counts, .. }) = self.end.as_ref().filter(|end| !end.counts.is_empty()) else {
            return String::new();
        };
        let mut grid = Grid::new(&[">DATABASE", ">SOURCE KEYS", ">TARGET KEYS"]);
        for (database, (source, target)) in counts {
            let tone = if source == target { Tone::Good } else { Tone::Bad };
            grid.row(vec![database.into(), human::grouped(*source).into(), toned(human::grouped(*target), tone)]);
        }
        grid.render(style)
    }

    fn missing(&self, style: Style) -> String {
        let mut grid = Grid::new(&["NOT IMPORTED", ">COUNT", "_EXAMPLES=-"]);
        for (why, (count, keys)) in &self.missed {
            let first = Vec::from_iter(keys.iter().take(TABLE_KEYS_MAX).cloned());
            let keys = if first.is_empty() { "-".to_owned() } else { first.join(", ") };
            grid.row(vec![toned(why, Tone::Bad), human::grouped(*count).into(), keys.into()]);
        }
        if self.missed.is_empty() { String::new() } else { grid.render(style) }
    }

    fn verdict(&self, style: Style) -> String {
        let counted = |number: u64, noun| human::count(usize::try_from(number).unwrap_or(usize::MAX), noun);
        let mut text = format!("{} imported", counted(self.keys.values().sum(), "key"));
        if !self.keys.is_empty() {
            let numbers: Vec<String> = self.keys.keys().map(u64::to_string).collect();
            text += &format!(" into database{} {}", if numbers.len() == 1 { "" } else { "s" }, numbers.join(", "));
        }
        if self.end.is_some() {
            text += &format!(", then {}", counted(self.changes, "change"));
        }
        if self.expired > 0 {
            text += &format!("; {} skipped as expired", human::grouped(self.expired));
        }
        if !self.is_complete() {
            text += &format!("; {}", style.paint("the copy is incomplete", Tone::Bad));
        }
        match &self.end {
            None => text,
            Some(CutOverResult { source, paused_until_ms: Some(until), .. }) => format!(
                "{text}\nWrites at {source} are paused until {}. Before then:\n  \
                 1. point the applications at this cluster;\n  \
                 2. shut {source} down, or it will accept writes that this cluster never receives.\n\
                 To keep using it instead, send it CLIENT UNPAUSE.",
                human::datetime(*until)
            ),
            Some(CutOverResult { source, paused_until_ms: None, .. }) => format!(
                "{text}\nThere was no cut-over: {source} accepts writes, which are no longer replicated.\n\
                 Fix the problems above and start again with --overwrite, or add --incomplete to cut over anyway."
            ),
        }
    }
}
