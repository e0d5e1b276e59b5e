//! Doctor findings for large Redis values with missing pages. Only kvctl reports them, since the check reads the data.

use std::time::Duration;

use bytes::Bytes;

use super::{Finding, Severity, finding};
use crate::human;
use crate::text::show;

/// The most keys that a finding lists.
const KEYS_SHOWN_MAX: usize = 10;

/// The result of reading the values of one database.
#[derive(Clone, Debug, Default)]
pub struct ValueCheck {
    /// The database number, as in `SELECT`.
    pub database: u32,
    /// The keys whose pages are missing.
    pub damaged: Vec<Bytes>,
    /// Why the check ended early; None if it read all values.
    pub unfinished: Option<Unfinished>,
}

/// Why not all values of a database were checked.
#[derive(Clone, Debug)]
pub enum Unfinished {
    /// The check did not start, because a shard of the database serves no requests.
    Unavailable,
    /// The check reached this time limit.
    TimeLimit(Duration),
    /// A read failed with this error, or would have been denied.
    Failed(String),
}

/// Names the first keys, and counts the others.
pub fn key_list(keys: &[Bytes]) -> String {
    let shown: Vec<String> = keys.iter().take(KEYS_SHOWN_MAX).map(|key| show(key)).collect();
    let more = keys.len() - shown.len();
    shown.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() }
}

impl ValueCheck {
    /// Returns a critical finding if keys are damaged, and a note if some values were not checked.
    pub fn findings(&self) -> Vec<Finding> {
        let database = self.database;
        let subject = format!("keyspace redis{database}");
        let mut findings = Vec::new();
        if !self.damaged.is_empty() {
            let count = human::count(self.damaged.len(), "damaged key");
            let keys = key_list(&self.damaged);
            let what = format!("Redis database {database} has {count} whose pages are missing, so reads fail: {keys}");
            let restore = format!("kvctl backup restore TARGET --only redis{database} --rename redis{database}=before");
            let copy =
                format!("kvctl -k before export - --prefix KEY | kvctl -k redis{database} import - --format jsonl");
            findings.push(
                finding(Severity::Critical, "redis-value-damaged", &subject, what)
                    .help("restore a backup beside the database", restore)
                    .help("then copy each key back", copy)
                    .help("or delete the key", format!("kvctl redis -n {database} DEL KEY")),
            );
        }
        if let Some(unfinished) = &self.unfinished {
            let (why, when, command) = match unfinished {
                Unfinished::Unavailable => (
                    "some of its shards serve no requests".to_owned(),
                    "check again when they have a quorum and a leader",
                    "kvctl doctor",
                ),
                Unfinished::TimeLimit(limit) => {
                    (format!("the check stops after {limit:?}"), "check all of them", "kvctl doctor --all-values")
                }
                Unfinished::Failed(error) => (
                    error.clone(),
                    "check again, as a user who may read the whole keyspace",
                    "kvctl doctor --all-values",
                ),
            };
            let what = format!("not all values of Redis database {database} were checked for missing pages: {why}");
            findings.push(finding(Severity::Note, "redis-values-unchecked", &subject, what).help(when, command));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_keys_are_a_problem_and_an_unfinished_check_is_a_note() {
        assert_eq!(ValueCheck::default().findings(), []);
        let damaged = (0..12).map(|number| format!("k{number}").into()).collect();
        let findings =
            ValueCheck { database: 2, damaged, unfinished: Some(Unfinished::TimeLimit(Duration::from_secs(5))) }
                .findings();
        assert_eq!((findings[0].severity, findings[1].severity), (Severity::Critical, Severity::Note));
        assert!(findings[0].what.contains("12 damaged keys") && findings[0].what.ends_with("k9 and 2 more"));
    }
}
