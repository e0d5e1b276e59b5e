//! Converts keys and values to the rows of a PostgreSQL mirror table.
//!
//! Invariants: distinct keys map to distinct rows; a value is stored in the typed column `value`, or byte for byte in
//! `raw`.
//!
//! Not here: writing the rows (`table`).

use std::borrow::Cow;
use std::collections::HashSet;

use kv_client::latest::data::{KeyChange, KeyValue};
use kv_proto::limits::EXPIRES_MS_MAX;
use serde_json::Value;

/// The prefix of a key in hexadecimal, as PostgreSQL prints bytes. Used for keys that are not text or begin with this
/// prefix.
const HEX: &str = "\\x";

/// The longest key text in bytes. PostgreSQL cannot index incompressible text of more than 2704 bytes.
pub const KEY_TEXT_MAX: usize = 2600;

/// The longest number accepted as `jsonb`: longer than any realistic one, and well below PostgreSQL's 16383 decimal
/// places.
const NUMBER_MAX: usize = 1000;

/// The type of the column for values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    /// UTF-8, as `text`.
    Text,
    /// JSON, as `jsonb`.
    Json,
    /// Arbitrary bytes, as `bytea`.
    Bytes,
}

impl Values {
    /// Returns the SQL type.
    pub(crate) fn column(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Json => "jsonb",
            Self::Bytes => "bytea",
        }
    }

    /// Parses an SQL type.
    pub(crate) fn of_column(column: &str) -> Option<Self> {
        [Self::Text, Self::Json, Self::Bytes].into_iter().find(|values| values.column() == column)
    }

    /// Returns the value as text if the column accepts it in that form.
    fn fitting(self, value: &[u8]) -> Option<&str> {
        match self {
            Self::Text => text(value),
            Self::Json => text(value).filter(|text| is_jsonb(text)),
            Self::Bytes => None,
        }
    }
}

/// PostgreSQL's text holds no NUL.
fn text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

/// Returns the text of the column `key`, or `None` if it is too long to index.
pub(crate) fn key_text(key: &[u8]) -> Option<Cow<'_, str>> {
    let text = match text(key).filter(|text| !text.starts_with(HEX)) {
        Some(text) => Cow::Borrowed(text),
        None => Cow::Owned(key.iter().fold(HEX.to_owned(), |text, byte| text + &format!("{byte:02x}"))),
    };
    (text.len() <= KEY_TEXT_MAX).then_some(text)
}

/// Returns whether text is valid `jsonb`, which is stricter than JSON.
pub(super) fn is_jsonb(text: &str) -> bool {
    serde_json::from_str::<Value>(text).is_ok() && !has_nul(text) && numbers(text).all(is_short)
}

/// Whether valid JSON has an escaped NUL. The text is searched because a parsed object lacks members whose name occurs
/// again.
fn has_nul(json: &str) -> bool {
    let mut is_escaped = false;
    json.bytes().enumerate().any(|(at, byte)| {
        is_escaped = byte == b'\\' && !is_escaped;
        is_escaped && json.get(at..).is_some_and(|rest| rest.starts_with("\\u0000"))
    })
}

/// Returns the runs of number characters outside the strings of a JSON text.
fn numbers(json: &str) -> impl Iterator<Item = &str> {
    let mut is_string = false;
    let mut is_escaped = false;
    let words = json.split(move |c: char| {
        if is_string {
            is_string = is_escaped || c != '"';
            is_escaped = !is_escaped && c == '\\';
            return true;
        }
        is_string = c == '"';
        !(c.is_ascii_digit() || "+-.eE".contains(c))
    });
    words.filter(|word| !word.is_empty())
}

fn is_short(number: &str) -> bool {
    let exponent = number.split(['e', 'E']).nth(1).unwrap_or_default();
    let exponent = exponent.trim_start_matches(['+', '-']).trim_start_matches('0');
    number.len() <= NUMBER_MAX && exponent.len() <= 3
}

/// Rows to write, column by column, and those to delete.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Rows<'e> {
    pub(crate) keys: Vec<Cow<'e, str>>,
    pub(crate) texts: Vec<Option<&'e str>>,
    /// The values that have no entry in `texts`.
    pub(crate) bytes: Vec<Option<&'e [u8]>>,
    pub(crate) versions: Vec<i64>,
    /// Expiry times in milliseconds since the Unix epoch.
    pub(crate) ends: Vec<Option<i64>>,
    pub(crate) gone: Vec<Cow<'e, str>>,
    /// The number of keys that are too long for a row.
    pub(crate) left_out: u64,
}

impl<'e> Rows<'e> {
    /// Converts entries, whose keys must be distinct.
    pub(crate) fn of_entries(entries: impl Iterator<Item = &'e KeyValue>, values: Values, now_ms: u64) -> Self {
        let mut rows = Self::default();
        entries.for_each(|entry| rows.put(entry, values, now_ms));
        rows
    }

    /// Converts changes, keeping only the last change of each key.
    pub(crate) fn of_changes(changes: &'e [KeyChange], values: Values, now_ms: u64) -> Self {
        let mut rows = Self::default();
        let mut seen = HashSet::new();
        for change in changes.iter().rev() {
            let Some(entry) = change.entry.as_ref().filter(|entry| seen.insert(&entry.key)) else { continue };
            if change.deleted {
                rows.gone.extend(key_text(&entry.key));
            } else {
                rows.put(entry, values, now_ms);
            }
        }
        rows
    }

    fn put(&mut self, entry: &'e KeyValue, values: Values, now_ms: u64) {
        let Some(key) = key_text(&entry.key) else {
            self.left_out += 1;
            return;
        };
        let text = values.fitting(&entry.value);
        self.keys.push(key);
        self.texts.push(text);
        self.bytes.push(if text.is_none() { Some(&entry.value) } else { None });
        self.versions.push(i64::try_from(entry.commit_timestamp).unwrap_or(i64::MAX));
        self.ends.push(entry.expiry_time_ms(now_ms).and_then(|at| i64::try_from(at.min(EXPIRES_MS_MAX)).ok()));
    }

    /// Counts the values that do not fit the column's type.
    pub(crate) fn unfit(&self, values: Values) -> u64 {
        if values == Values::Bytes { 0 } else { self.bytes.iter().flatten().count() as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_keys_map_to_distinct_text() {
        assert_eq!(key_text(b"user:\xc3\xa4'\n").unwrap(), "user:\u{e4}'\n");
        assert_eq!(key_text(b"\x00a").unwrap(), "\\x0061");
        assert_eq!(key_text(b"\xff").unwrap(), "\\xff");
        assert_eq!(key_text(b"\\xff").unwrap(), "\\x5c786666", "it looks like another key");
        assert_eq!(key_text(b"").unwrap(), "");
        assert!(key_text(&[b'a'; KEY_TEXT_MAX]).is_some() && key_text(&[b'a'; KEY_TEXT_MAX + 1]).is_none());
    }

    #[test]
    fn only_json_that_postgresql_accepts_is_stored_as_json() {
        for json in [
            r#"{"a":"b","c":[1,-2.5e+300,null,true]}"#,
            "7",
            r#""1e-99999 \" 1e99999""#,
            r#"{"a\\":"1e-9999"}"#,
            r#""\\u0000""#,
            "0.1",
        ] {
            assert!(is_jsonb(json), "{json}");
        }
        let long = format!("0.{}", "3".repeat(20_000));
        for other in ["", "a", "{", r#""\u0000""#, r#"{"\u0000":1}"#, r#""\ud800""#, "1e-99999", "[1,0E-20000]", &long]
        {
            assert!(!is_jsonb(other), "{other}");
        }
    }

    #[test]
    fn a_member_that_a_later_one_replaces_is_checked_too() {
        let deep = "[".repeat(200) + &"]".repeat(200);
        for replaced in [r#""\u0000""#, r#"{"\u0000":1}"#, r#""\\\u0000""#, r#""\udc00""#, "1e-99999", &deep] {
            assert!(!is_jsonb(&format!(r#"{{"name":{replaced},"name":"x"}}"#)), "{replaced}");
        }
        assert!(is_jsonb(r#"{"name":"\\u0000","name":"x"}"#));
    }

    #[test]
    fn an_expiry_time_stays_within_the_range_of_a_timestamp() {
        let entry = KeyValue { ttl_ms: Some(1 << 62), ..KeyValue::default() };
        assert_eq!(Rows::of_entries([&entry].into_iter(), Values::Text, 1).ends, [i64::try_from(EXPIRES_MS_MAX).ok()]);
    }

    #[test]
    fn the_last_change_of_a_key_wins_and_unconvertible_values_stay_bytes() {
        let change = |key: &'static str, value: &'static str, deleted| KeyChange {
            entry: Some(KeyValue { key: key.into(), value: value.into(), ttl_ms: Some(5), ..KeyValue::default() }),
            deleted,
            ..KeyChange::default()
        };
        let changes = [
            change("a", "1", false),
            change("b", "", true),
            change("a", "", true),
            change("c", "x", false),
            change("b", "[]", false),
        ];
        let rows = Rows::of_changes(&changes, Values::Json, 10);
        assert_eq!((rows.keys.as_slice(), rows.gone.as_slice()), (&["b".into(), "c".into()][..], &["a".into()][..]));
        assert_eq!(rows.texts, [Some("[]"), None]);
        assert_eq!(rows.bytes, [None, Some(&b"x"[..])]);
        assert_eq!((rows.ends.first(), rows.unfit(Values::Json)), (Some(&Some(15)), 1));
    }
}
