//! Entries that an import skips because the cluster cannot store them.
//!
//! A user can correct a line of a text file and resume. A dump cannot be edited, and a live table cannot be resumed, so
//! one oversized value must not block the other entries.
//!
//! Invariants: every skipped entry is counted and reported, and the import then exits with [`Exit::Problems`].
//!
//! Not here: which sources skip entries (source); the report of a typed Redis import (`transfer::redis`).

use kv_view::human;

use crate::io::exit::{Exit, Failure};
use crate::io::output::Output;
use crate::io::values;

/// Messages kept for the JSON result. Text output prints every message at once and keeps none.
const MESSAGES_MAX: usize = 1000;

/// Characters of a key in a message.
const KEY_CHARS_MAX: usize = 200;

/// The skipped entries of one import.
#[derive(Debug, Default)]
pub(super) struct SkippedEntries {
    /// How many entries were skipped.
    pub(super) count: u64,
    /// The messages of the first entries.
    pub(super) first: Vec<String>,
}

impl SkippedEntries {
    /// Counts an entry and reports why it is skipped.
    pub(super) fn add(&mut self, fault: &Failure, output: &Output) {
        self.count += 1;
        output.note(&format!("skipped {fault}"));
        if self.first.len() < MESSAGES_MAX {
            self.first.push(fault.to_string());
        }
    }

    /// Returns the end of the summary line; empty if no entry was skipped.
    pub(super) fn summary(&self) -> String {
        match self.count {
            0 => String::new(),
            count => format!("; {} skipped, so the import is incomplete", human::entries(count)),
        }
    }

    /// Returns the exit code of an import that has reached the end of its source.
    pub(super) fn exit(&self) -> Exit {
        if self.count == 0 { Exit::Ok } else { Exit::Problems }
    }
}

/// Adds the key to an error message, because a user cannot look up an entry of a dump by its number.
pub(super) fn with_key(key: &[u8], why: &str) -> String {
    if key.is_empty() {
        return why.to_owned();
    }
    format!("key {}: {why}", values::shorten(&values::show(key), KEY_CHARS_MAX))
}
