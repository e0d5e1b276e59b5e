//! Parses the input of `kvctl batch`: one put or delete per line, as words or as JSON.
//!
//! ```text
//! # comment
//! put user:1 Ada
//! put "two words" 'single quotes take everything as it is'
//! put user:1 {"name": "Ada", "from": "C:\\users"}
//! put bin "\x00\xff\n"
//! put session:7 Ada --ttl 30m
//! del user:2
//! {"key": "user:3", "value": "Bob"}
//! {"key": "session:8", "value": "Bob", "ttl": "30m"}
//! {"op": "del", "key_base64": "/w=="}
//! ```
//!
//! Invariants: each entry printed by `scan -o json` is a valid line that writes that entry.
//!
//! Not here: running the writes (batch), splitting into words (words).

use std::time::Duration;

use bytes::Bytes;
use kv_client::Batch;
use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kv_proto::timestamp;

use crate::io::expiry_fields::{self, RowExpiry};
use crate::io::file_format::{KEY, KEY_BASE64, VALUE, VALUE_BASE64};
use crate::io::ignored::IgnoredNames;
use crate::io::json_object::JsonObject;
use crate::io::lifetime::{Expiry, parse_ttl};
use crate::io::values::{self, Encoding};
use crate::io::words;

const PUT: &str = "put takes a key, a value and optionally --ttl DURATION; quote words that contain spaces";

/// The error for a delete in a file that may contain only entries.
pub(crate) const DELETES: &str = "the line deletes a key: use kvctl batch for such files";

/// The error for an add outside an atomic batch. A bulk load may repeat writes, which would add twice.
const ADDS: &str = "add is only allowed in kvctl batch --atomic, which also takes is, exists and absent";

/// The fields of a JSON line that state the operation, the key and the value.
pub(crate) const ENTRY_FIELDS: [&str; 5] = ["op", KEY, KEY_BASE64, VALUE, VALUE_BASE64];

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Write a key.
    Put {
        key: Bytes,
        value: Bytes,
        /// When the key expires.
        expiry: Option<Expiry>,
    },
    /// Delete a key.
    Delete { key: Bytes },
}

impl Operation {
    /// Appends this write to a batch.
    pub(crate) fn append_to(&self, batch: Batch) -> Batch {
        match self {
            Self::Put { key, value, expiry: None } => batch.put(key, value),
            Self::Put { key, value, expiry: Some(Expiry::After(ttl)) } => batch.put_for(key, value, *ttl),
            Self::Put { key, value, expiry: Some(Expiry::At(time)) } => batch.put_expiring(key, value, *time),
            Self::Delete { key } => batch.delete(key),
        }
    }

    /// Returns the key, and the value of a put.
    pub(crate) fn row(&self) -> (&[u8], Option<&[u8]>) {
        match self {
            Self::Put { key, value, .. } => (key, Some(value)),
            Self::Delete { key } => (key, None),
        }
    }

    /// Returns the combined size of key and value in bytes.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Put { key, value, .. } => key.len() + value.len(),
            Self::Delete { key } => key.len(),
        }
    }
}

/// The encodings of keys and values on lines that are not JSON.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Encodings {
    pub(crate) key: Encoding,
    pub(crate) value: Encoding,
}

impl Encodings {
    /// Decodes and validates a key.
    pub(crate) fn key(self, word: &[u8]) -> Result<Bytes, String> {
        usable_key(decode(self.key, "key", word)?)
    }

    /// Decodes and validates a value.
    pub(crate) fn value(self, word: &[u8]) -> Result<Bytes, String> {
        usable_value(decode(self.value, "value", word)?)
    }
}

fn decode(encoding: Encoding, what: &str, word: &[u8]) -> Result<Bytes, String> {
    match encoding {
        Encoding::Utf8 => Ok(Bytes::copy_from_slice(word)),
        Encoding::Hex | Encoding::Base64 => {
            let text = std::str::from_utf8(word).map_err(|_| format!("{what} is not text"))?;
            encoding.decode(what, text).map_err(|failure| failure.to_string())
        }
    }
}

/// Checks a key's length locally, so that the error can name the line.
pub(crate) fn usable_key(key: Bytes) -> Result<Bytes, String> {
    if key.is_empty() {
        return Err("the key is empty".to_owned());
    }
    within(KEY_BYTES_MAX, "key", &key).map(|()| key)
}

/// Refuses a value that no keyspace accepts, so that the error can name the line.
pub(crate) fn usable_value(value: Bytes) -> Result<Bytes, String> {
    let most = kv_proto::etcd::VALUE_BYTES_MAX;
    if value.len() > most {
        let length = value.len();
        return Err(format!("the value is {length} bytes; at most {VALUE_BYTES_MAX}, or {most} in an etcd keyspace"));
    }
    Ok(value)
}

/// Checks the length of a key or value.
pub(crate) fn within(most: usize, what: &str, bytes: &[u8]) -> Result<(), String> {
    if bytes.len() > most { Err(format!("the {what} is {} bytes; at most {most}", bytes.len())) } else { Ok(()) }
}

/// Parses a TTL, quoting the word in any error.
pub(crate) fn read_ttl(word: &[u8]) -> Result<Duration, String> {
    let text = String::from_utf8_lossy(word);
    parse_ttl(&text).map_err(|why| format!("{}: {why}", values::shorten(&values::show(word), 20)))
}

/// Parses one line, and adds its unused JSON fields to `ignored`. Returns `None` for empty lines and comments.
pub(crate) fn parse(line: &str, encodings: Encodings, ignored: &mut IgnoredNames) -> Result<Option<Operation>, String> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    let write = if line.starts_with('{') { parse_json(line, ignored) } else { parse_words(line, encodings) };
    write.map(Some).map_err(|why| {
        let cause = if line.contains('\r') { "; the file mixes carriage returns with other line endings" } else { "" };
        why + cause
    })
}

fn parse_words(line: &str, encodings: Encodings) -> Result<Operation, String> {
    let words = words::split_bytes(line)?;
    match words.iter().map(Vec::as_slice).collect::<Vec<_>>().as_slice() {
        [b"put", key, value, rest @ ..] => {
            let ttl = match rest {
                [] => None,
                [b"--ttl", ttl] => Some(read_ttl(ttl)?),
                [option] => Some(read_ttl(option.strip_prefix(b"--ttl=").ok_or(PUT)?)?),
                _ => return Err(PUT.to_owned()),
            };
            Ok(Operation::Put {
                key: encodings.key(key)?,
                value: encodings.value(value)?,
                expiry: ttl.map(Expiry::After),
            })
        }
        [b"del", key] => Ok(Operation::Delete { key: encodings.key(key)? }),
        [b"add", ..] => Err(ADDS.to_owned()),
        [b"put", ..] => Err(PUT.to_owned()),
        [b"del", ..] => Err("del takes one key; quote words that contain spaces".to_owned()),
        [first, ..] if first.starts_with(b"[") => {
            Err("found a JSON array: put each object on its own line, for example with jq -c '.[]'".to_owned())
        }
        [first, ..] => Err(format!(
            "a line must begin with put, del, # or {{, not with {}; batch --atomic also takes add, is, exists and absent",
            values::shorten(&values::show(first), 20)
        )),
        [] => Err("the line is empty".to_owned()),
    }
}

fn parse_json(line: &str, ignored: &mut IgnoredNames) -> Result<Operation, String> {
    let object = JsonObject::of_line(line)?;
    let others = object.names().filter(|name| !ENTRY_FIELDS.contains(name));
    if operation_name(&object)?.as_deref() == Some("del") {
        let key = take_key(&object)?;
        if object.bytes(VALUE)?.is_some() {
            return Err("del takes only a key".to_owned());
        }
        ignored.add(others);
        return Ok(Operation::Delete { key });
    }
    let (key, value) = take_entry(&object)?;
    let expiry = RowExpiry::of_object(&object, &expiry_fields::FIELDS)?.for_write(timestamp::now_ms())?;
    ignored.add(others.filter(|name| expiry_fields::FIELDS.iter().all(|(known, _)| known != name)));
    Ok(Operation::Put { key, value, expiry })
}

/// Returns the field `op` of a JSON line in lower case.
pub(crate) fn operation_name(object: &JsonObject<'_>) -> Result<Option<String>, String> {
    Ok(object.text("op")?.map(|name| name.to_ascii_lowercase()))
}

/// Extracts and validates the key and value of a JSON put. A value that is not a string is stored as JSON.
pub(crate) fn take_entry(object: &JsonObject<'_>) -> Result<(Bytes, Bytes), String> {
    let key = take_key(object)?;
    match operation_name(object)?.as_deref() {
        None | Some("put") => {
            let value = object.bytes(VALUE)?.ok_or("value is missing")?;
            Ok((key, usable_value(value)?))
        }
        Some("del") => Err(DELETES.to_owned()),
        Some("add") => Err(ADDS.to_owned()),
        Some(_) => Err("op must be put or del; batch --atomic also takes add".to_owned()),
    }
}

/// Extracts and validates the key of a JSON line.
pub(crate) fn take_key(object: &JsonObject<'_>) -> Result<Bytes, String> {
    if object.get(KEY).is_some_and(|key| key.get().starts_with(['{', '[', 't', 'f'])) {
        return Err("key must be a string or a number".to_owned());
    }
    usable_key(object.bytes(KEY)?.ok_or("key is missing")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Option<Operation>, String> {
        parse(line, Encodings::default(), &mut IgnoredNames::default())
    }

    fn put(key: &'static [u8], value: &'static [u8]) -> Operation {
        Operation::Put { key: Bytes::from_static(key), value: Bytes::from_static(value), expiry: None }
    }

    #[test]
    fn a_write_may_have_a_time_to_live() {
        let key = Bytes::from_static(b"a");
        let value = Bytes::from_static(b"b");
        let brief = Operation::Put { key, value, expiry: Some(Expiry::After(Duration::from_secs(90))) };
        for line in [
            "put a b --ttl '1m 30s'",
            "put a b --ttl=90s",
            r#"{"key":"a","value":"b","ttl_ms":90000}"#,
            r#"{"key":"a","value":"b","ttl":"90s"}"#,
        ] {
            assert_eq!(read(line), Ok(Some(brief.clone())), "{line}");
        }
        assert_eq!(read("put --ttl 10s"), Ok(Some(put(b"--ttl", b"10s"))));
        assert_eq!(read(r#"{"key":"a","value":"b","ttl_ms":null}"#), Ok(Some(put(b"a", b"b"))));
    }

    #[test]
    fn word_and_json_syntax_parse_to_the_same_operation() {
        assert_eq!(read("put user:1 Ada"), Ok(Some(put(b"user:1", b"Ada"))));
        assert_eq!(read(r#"{"op":"put","key":"user:1","value":"Ada"}"#), Ok(Some(put(b"user:1", b"Ada"))));
        let del = Operation::Delete { key: Bytes::from_static(b"a b") };
        assert_eq!(read("del 'a b'"), Ok(Some(del.clone())));
        // As an entry of a scan has it.
        assert_eq!(read(r#"{"op":"del","key":"a b","version":"7","ttl_ms":1}"#), Ok(Some(del)));
    }

    #[test]
    fn numbers_and_objects_are_stored_as_json() {
        assert_eq!(read(r#"{"key": 7, "value": 1.50}"#), Ok(Some(put(b"7", b"1.50"))));
        assert_eq!(read(r#"{"key": "a", "value": {"z": 1, "a": []}}"#), Ok(Some(put(b"a", br#"{"z":1,"a":[]}"#))));
    }

    #[test]
    fn blank_lines_and_comments_are_skipped() {
        assert_eq!(read("  "), Ok(None));
        assert_eq!(read("# put a b"), Ok(None));
    }

    #[test]
    fn the_op_of_a_json_line_may_have_any_case() {
        assert_eq!(read(r#"{"op":"PUT","key":"a","value":"b"}"#), Ok(Some(put(b"a", b"b"))));
        assert_eq!(read(r#"{"op":"Del","key":"a"}"#), Ok(Some(Operation::Delete { key: "a".into() })));
        assert!(read(r#"{"op":"incr","key":"a"}"#).unwrap_err().contains("also takes add"));
    }

    #[test]
    fn any_byte_can_be_written_in_double_quotes() {
        assert_eq!(read(r#"put k "\x00\xff\n""#), Ok(Some(put(b"k", b"\x00\xff\n"))));
    }

    #[test]
    fn encodings_apply_to_word_syntax() {
        let encodings = Encodings { key: Encoding::Hex, value: Encoding::Base64 };
        assert_eq!(
            parse("put 00ff /w==", encodings, &mut IgnoredNames::default()),
            Ok(Some(put(b"\x00\xff", b"\xff")))
        );
        assert!(parse("put zz /w==", encodings, &mut IgnoredNames::default()).is_err());
    }

    #[test]
    fn a_line_of_scan_output_parses_as_a_put() {
        let line = r#"{"format":1,"key_base64":"/w==","value":"x","version":"7","written_ms":0}"#;
        assert_eq!(read(line), Ok(Some(put(b"\xff", b"x"))));
    }

    #[test]
    fn an_operation_that_the_cluster_would_refuse_is_refused_with_its_line() {
        let key = "k".repeat(KEY_BYTES_MAX + 1);
        let value = "v".repeat(kv_proto::etcd::VALUE_BYTES_MAX + 1);
        for line in [format!("del {key}"), format!(r#"{{"op":"del","key":"{key}"}}"#)] {
            assert_eq!(read(&line), Err("the key is 4097 bytes; at most 4096".to_owned()));
        }
        for line in [format!("put k {value}"), format!(r#"{{"key":"k","value":"{value}"}}"#)] {
            let why = "the value is 1572865 bytes; at most 1048576, or 1572864 in an etcd keyspace";
            assert_eq!(read(&line), Err(why.to_owned()));
        }
    }

    #[test]
    fn a_syntax_error_is_named() {
        for (line, part) in [
            ("put a", "takes a key, a value"),
            ("put a b c", "quote words that contain spaces"),
            ("del", "one key"),
            ("get a", "must begin with put"),
            ("[{\"key\": \"a\", \"value\": \"b\"}]", "jq -c '.[]'"),
            ("put \"a b", "quote"),
            ("{\"key\":[1],\"value\":\"\"}", "must be a string"),
            ("{\"value\":\"x\"}", "key is missing"),
            ("{\"op\":\"del\",\"key\":\"a\",\"value\":\"b\"}", "only a key"),
            ("{\"key\":\"a\",\"value\":\"b\",\"ttl_ms\":0}", "ttl_ms is 0"),
            ("{\"key\":\"\",\"value\":\"b\"}", "the key is empty"),
            ("put '' b", "the key is empty"),
            ("put a b --ttl -1s", "-1s: a TTL must be positive"),
            ("put a b --tll 1s", "optionally --ttl"),
            ("{", "does not end on its line"),
            ("{\"key\": a}", "not JSON: expected value at column 9"),
            ("{“key”: “a”, “value”: “b”}", "at column 2, which is '“'"),
            ("{\"key\":\u{a0}\"a\"}", "at column 8, which is '\\u{a0}'"),
            ("\u{200b}put a b", "not with \"\\u{200b}put\""),
            ("put a “two words”", "“ does not quote"),
            ("put a b\rput c d", "carriage returns"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
