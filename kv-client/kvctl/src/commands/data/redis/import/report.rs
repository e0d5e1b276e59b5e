//! What an import has brought, and what not.

use std::collections::{BTreeMap, BTreeSet};

use kv_view::human;
use serde_json::{Value, json};

use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Look, Output, Tone, toned};
use crate::io::values;

/// Reasons that are told apart: errors may quote what they are about.
const REASONS_MAX: usize = 100;
/// Keys that are named for each reason.
const KEYS_MAX: usize = 1000;
/// Characters of a key that is named.
const KEY_CHARS_MAX: usize = 200;
/// Keys in one row of the table.
const TABLE_KEYS_MAX: usize = 5;

/// Why a key, or a part of it, is not imported. The JSON report has these texts.
pub(super) mod reason {
    pub(crate) const LARGE_KEY: &str = "a key above 4 KiB";
    pub(crate) const LARGE_STRING: &str = "a string above 1 MiB";
    pub(crate) const FIELD_EXPIRY: &str = "the expiry of single fields, which stay for good";
    pub(crate) const UNOWNED_PENDING: &str = "pending entries that no consumer has";
    pub(crate) const IDEMPOTENCY: &str = "the idempotency state of a stream (IDMP)";
    pub(crate) const TRIM_POLICY: &str = "the policy DELREF or ACKED of a stream's trim";
    pub(crate) const UNKNOWN_PAYLOAD: &str = "RESTORE: its value has an unknown format";
    pub(crate) const FUNCTIONS: &str = "libraries of functions";
}

/// The account of an import.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// Of the snapshot that were sent, by database.
    pub(super) keys: BTreeMap<u64, u64>,
    /// Of the snapshot that had expired.
    pub(super) expired: u64,
    /// Commands that followed it.
    pub(super) changes: u64,
    /// By reason: how often, and the first keys.
    missed: BTreeMap<String, (u64, BTreeSet<String>)>,
    /// None without `--follow` and `--cut-over`.
    pub(super) end: Option<End>,
}

/// What became of the cut-over.
#[derive(Debug, Default)]
pub(super) struct End {
    pub(super) source: String,
    /// Keys there and here, by database; empty if it did not come to that.
    pub(super) counts: BTreeMap<u64, (u64, u64)>,
    /// None if the source takes writes.
    pub(super) paused_until_ms: Option<u64>,
}

impl Report {
    /// Notes a key, or a change of it, that was not brought.
    pub(super) fn miss(&mut self, why: &str, database: u64, key: &[u8]) {
        let place = if database == 0 { String::new() } else { format!(" (database {database})") };
        let examples = self.miss_some(why, 1);
        if examples.len() < KEYS_MAX {
            examples.insert(format!("{}{place}", values::shorten(&values::show(key), KEY_CHARS_MAX)));
        }
    }

    /// The same of what has no name.
    pub(super) fn miss_some(&mut self, why: &str, count: u64) -> &mut BTreeSet<String> {
        let why = if self.missed.len() < REASONS_MAX || self.missed.contains_key(why) { why } else { "other errors" };
        let (all, examples) = self.missed.entry(why.to_owned()).or_default();
        *all += count;
        examples
    }

    pub(super) fn misses(&self) -> u64 {
        self.missed.values().map(|(count, _)| count).sum()
    }

    pub(super) fn is_whole(&self) -> bool {
        let mut counts = self.end.iter().flat_map(|end| end.counts.values());
        self.missed.is_empty() && counts.all(|(there, here)| there == here)
    }

    pub(super) fn show(&self, output: &Output) -> Result<Exit, Failure> {
        for (why, (_, keys)) in self.missed.iter().filter(|(_, (_, keys))| keys.len() > TABLE_KEYS_MAX) {
            keys.iter().for_each(|key| output.note(&format!("not imported: {key}: {why}")));
        }
        output.show(self.json(), |look| {
            let parts = [self.counts(look), self.missing(look), self.verdict(look)];
            parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n\n")
        })?;
        Ok(if self.is_whole() { Exit::Ok } else { Exit::Problems })
    }

    fn json(&self) -> Value {
        let missed = self.missed.iter().map(|(why, (count, keys))| json!({ "why": why, "count": count, "keys": keys }));
        let counts = self.end.iter().flat_map(|end| &end.counts);
        let counts =
            counts.map(|(database, (there, here))| json!({ "database": database, "source": there, "here": here }));
        json!({
            "keys": self.keys.values().sum::<u64>(),
            "expired": self.expired,
            "changes": self.changes,
            "missed": missed.collect::<Value>(),
            "counts": counts.collect::<Value>(),
            "paused_until_ms": self.end.as_ref().and_then(|end| end.paused_until_ms),
        })
    }

    fn counts(&self, look: Look) -> String {
        let Some(End { counts, .. }) = self.end.as_ref().filter(|end| !end.counts.is_empty()) else {
            return String::new();
        };
        let mut grid = Grid::new(&[">DATABASE", ">KEYS THERE", ">KEYS HERE"]);
        for (database, (there, here)) in counts {
            let tone = if there == here { Tone::Good } else { Tone::Bad };
            grid.row(vec![database.into(), human::grouped(*there).into(), toned(human::grouped(*here), tone)]);
        }
        grid.render(look)
    }

    fn missing(&self, look: Look) -> String {
        let mut grid = Grid::new(&["NOT BROUGHT", ">COUNT", "_SUCH AS=-"]);
        for (why, (count, keys)) in &self.missed {
            let first = Vec::from_iter(keys.iter().take(TABLE_KEYS_MAX).cloned());
            let keys = if first.is_empty() { "-".to_owned() } else { first.join(", ") };
            grid.row(vec![toned(why, Tone::Bad), human::grouped(*count).into(), keys.into()]);
        }
        if self.missed.is_empty() { String::new() } else { grid.render(look) }
    }

    fn verdict(&self, look: Look) -> String {
        let counted = |number: u64, noun| human::count(usize::try_from(number).unwrap_or(usize::MAX), noun);
        let mut text = format!("{} brought", counted(self.keys.values().sum(), "key"));
        if !self.keys.is_empty() {
            let numbers: Vec<String> = self.keys.keys().map(u64::to_string).collect();
            text += &format!(" into database{} {}", if numbers.len() == 1 { "" } else { "s" }, numbers.join(", "));
        }
        if self.end.is_some() {
            text += &format!(", then {}", counted(self.changes, "change"));
        }
        if self.expired > 0 {
            text += &format!("; {} left out that had expired", human::grouped(self.expired));
        }
        if !self.is_whole() {
            text += &format!("; {}", look.paint("the copy is not complete", Tone::Bad));
        }
        match &self.end {
            None => text,
            Some(End { source, paused_until_ms: Some(until), .. }) => format!(
                "{text}\nWrites at {source} are paused until {}. Before then:\n  \
                 1. point the applications at this cluster;\n  \
                 2. shut {source} down, or it takes writes again that never come here.\n\
                 To stay with it instead, send it CLIENT UNPAUSE.",
                human::moment(*until)
            ),
            Some(End { source, paused_until_ms: None, .. }) => format!(
                "{text}\nThere was no cut-over: {source} takes writes, and they no longer come here.\n\
                 Mend what is named above and begin again with --overwrite; --incomplete cuts over all the same."
            ),
        }
    }
}
