//! The line format and hash chain of the audit log. Each line is a JSON object that contains the previous line's hash
//! and ends with its own SHA-256 hash. Does no I/O.
//!
//! Invariants: given a later line, verification detects any modified, removed or reordered line.

use aws_lc_rs::digest;
use kv_proto::pb::access::v1::AuditMark;
use serde::{Deserialize, Serialize};

/// An audited action or attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Time in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The actor, such as `user ann`.
    pub who: String,
    /// The source address, or empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub from: String,
    /// The method that was called.
    pub does: String,
    /// The object of the action.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub on: String,
    /// The keyspace, for reads and writes of keys.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub keyspace: String,
    /// Keyed hashes of the keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// "ok", or the error message.
    pub outcome: String,
    /// Number of repeats since this event was last logged.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub again: u64,
    /// A random id that the two lines of an administrative change share.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub change_id: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The outcome of an event that is recorded before its request runs.
pub const ASKED: &str = "asked";

/// Longer fields are truncated, so that a client cannot fill the log with a long name.
const TEXT_BYTES_MAX: usize = 1024;

/// The limit for the object of an action, which only administrators determine. It has room for hundreds of grants.
const OBJECT_BYTES_MAX: usize = 16 << 10;

/// The approximate size of the field names, numbers and hashes of a line.
const LINE_OVERHEAD_BYTES: u64 = 256;

/// The `does` of an event that records a peer's latest line.
const MARK: &str = "mark";

impl Event {
    /// Creates an event for an action of the node itself.
    #[must_use]
    pub fn of_node(time_ms: u64, does: &str) -> Self {
        let who = "node".to_owned();
        let does = does.to_owned();
        let outcome = "ok".to_owned();
        Self { time_ms, who, does, outcome, ..Self::default() }
    }

    /// Creates an event that records a peer's latest line.
    #[must_use]
    pub fn of_mark(node: u64, mark: &AuditMark) -> Self {
        let on = format!("{node} {} {} {}", mark.number, mark.hash, mark.trail).trim_end().to_owned();
        let time_ms = mark.time_ms;
        Self { time_ms, who: "node".into(), does: MARK.into(), on, outcome: "ok".into(), ..Self::default() }
    }

    /// Truncates the text fields to their maximum size, and marks those that were longer.
    #[must_use]
    pub fn truncated(mut self) -> Self {
        for text in [&mut self.who, &mut self.from, &mut self.does, &mut self.keyspace, &mut self.outcome] {
            truncate(text, TEXT_BYTES_MAX);
        }
        truncate(&mut self.on, OBJECT_BYTES_MAX);
        self
    }

    /// Estimates the size of the event's line.
    pub(super) fn line_bytes(&self) -> u64 {
        let texts = [&self.who, &self.from, &self.does, &self.on, &self.keyspace, &self.outcome, &self.change_id];
        LINE_OVERHEAD_BYTES + texts.into_iter().chain(&self.keys).map(|text| text.len() as u64).sum::<u64>()
    }

    /// Returns the peer and its line if [`Event::of_mark`] created this event.
    #[must_use]
    pub fn mark(&self) -> Option<(u64, AuditMark)> {
        let mut words = self.on.split(' ').filter(|_| self.does == MARK);
        let node = words.next()?.parse().ok()?;
        let number = words.next()?.parse().ok()?;
        let hash = words.next()?.to_owned();
        let trail = words.next().unwrap_or_default().to_owned();
        Some((node, AuditMark { number, hash, time_ms: self.time_ms, trail }))
    }
}

/// An event with its position in the hash chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The line number, starting at 1.
    pub number: u64,
    /// The node that recorded it.
    pub node: u64,
    /// Events before this one that could not be recorded.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lost: u64,
    /// The audited event.
    #[serde(flatten)]
    pub event: Event,
    /// The hash of the previous line.
    pub before: String,
}

/// The separator between a line's content and its hash.
const HASH: &str = ",\"hash\":\"";

impl Line {
    /// Returns the serialized line, including its hash, and that hash separately.
    #[must_use]
    pub fn text(&self) -> (String, String) {
        let body = serde_json::to_string(self).unwrap_or_default();
        let body = body.strip_suffix('}').unwrap_or(&body);
        let hash = hash(body);
        (format!("{body}{HASH}{hash}\"}}"), hash)
    }

    /// Parses a line and returns it with its hash. Returns `None` if it is malformed or the hash does not match.
    #[must_use]
    pub fn read(text: &str) -> Option<(Self, String)> {
        let (body, rest) = text.rsplit_once(HASH)?;
        let found = rest.strip_suffix("\"}")?;
        if hash(body) != found {
            return None;
        }
        Some((serde_json::from_str(&format!("{body}}}")).ok()?, found.to_owned()))
    }
}

/// Shortens a text to at most `bytes_max`, and ends it with its original size.
fn truncate(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        let mark = format!("... [truncated from {} bytes]", text.len());
        let end = (0..=bytes_max.saturating_sub(mark.len())).rev().find(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or_default());
        text.push_str(&mark);
    }
    text.shrink_to(bytes_max);
}

fn hash(body: &str) -> String {
    digest::digest(&digest::SHA256, body.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Verifies the hash chain of one node's log, line by line.
#[derive(Debug, Default)]
pub struct ChainVerifier {
    last: Option<(u64, String)>,
    /// The first violation found.
    pub wrong: Option<String>,
}

impl ChainVerifier {
    /// Verifies the next line. The first line may have any number, because older files are rotated away.
    pub fn line(&mut self, text: &str) -> Option<Line> {
        let next = self.last.as_ref().map_or(1, |(number, _)| number.saturating_add(1));
        let Some((line, hash)) = Line::read(text) else {
            self.note(format!("line {next} was changed: its hash does not match its content"));
            // Verify the following lines as a new chain.
            self.last = None;
            return None;
        };
        match &self.last {
            Some((number, _)) if Some(line.number) != number.checked_add(1) => {
                self.note(format!("line {} follows line {number}: lines were removed or added", line.number));
            }
            Some((number, before)) if line.before != *before => {
                self.note(format!("line {number} does not match the hash recorded in line {}", line.number));
            }
            Some(_) | None => {}
        }
        self.last = Some((line.number, hash));
        Some(line)
    }

    pub(super) fn note(&mut self, what: String) {
        self.wrong.get_or_insert(what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(count: u64) -> Vec<String> {
        let mut before = String::new();
        let next = |number| {
            let event = Event { who: format!("user {number}, \"x\""), does: "Put".into(), ..Event::default() };
            let (text, hash) = Line { number, node: 1, lost: 0, event, before: before.clone() }.text();
            before = hash;
            text
        };
        (1..=count).map(next).collect()
    }

    fn wrong(lines: &[String]) -> Option<String> {
        let mut check = ChainVerifier::default();
        lines.iter().for_each(|line| _ = check.line(line));
        check.wrong
    }

    #[test]
    fn a_changed_removed_added_or_moved_line_is_detected() {
        let whole = lines(5);
        assert_eq!((wrong(&whole), wrong(&whole[2..])), (None, None));
        let with = |change: &dyn Fn(&mut Vec<String>)| {
            let mut lines = whole.clone();
            change(&mut lines);
            wrong(&lines).unwrap()
        };
        assert!(with(&|lines| lines[2] = lines[2].replace("user 3", "user 4")).contains("line 3 was changed"));
        assert!(with(&|lines| _ = lines.remove(2)).contains("line 4 follows line 2"));
        assert!(with(&|lines| lines.swap(1, 2)).contains("line 3 follows line 1"));
        // One that was written anew, with its own hash.
        let forged = |lines: &mut Vec<String>| {
            let (mut line, _) = Line::read(&lines[2]).unwrap();
            line.event.who = "somebody else".into();
            lines[2] = line.text().0;
        };
        assert!(with(&forged).contains("line 3 does not match the hash recorded in line 4"));
    }

    #[test]
    fn a_truncated_field_is_marked_once() {
        let event = Event { who: "é".repeat(600), on: "x".repeat(OBJECT_BYTES_MAX), ..Event::default() };
        let short = event.clone().truncated();
        assert!(short.who.len() <= TEXT_BYTES_MAX && short.who.ends_with("é... [truncated from 1200 bytes]"));
        assert_eq!(short.on, event.on);
        assert_eq!(short.clone().truncated(), short);
    }

    #[test]
    fn an_audit_mark_round_trips_through_its_event() {
        for (trail, on) in [("", "3 7 ab"), ("users", "3 7 ab users")] {
            let mark = AuditMark { number: 7, hash: "ab".into(), time_ms: 5, trail: trail.into() };
            assert_eq!(Event::of_mark(3, &mark).on, on);
            assert_eq!(Event::of_mark(3, &mark).mark(), Some((3, mark)));
        }
        assert_eq!(Event { does: "Put".into(), on: "3 7 ab".into(), ..Event::default() }.mark(), None);
    }
}
