//! Parses a JSON object of an input file into its fields.
//!
//! Invariants: a field keeps its source text, so numbers keep all their digits and nested objects their order.
//!
//! Not here: the meaning of the fields (`batch_format`, `expiry_fields`), the JSON that kvctl prints (`json`).

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// The fields of an object in source order, including repeated ones.
#[derive(Debug)]
pub(crate) struct JsonObject<'a>(Vec<(String, &'a RawValue)>);

impl<'a> JsonObject<'a> {
    /// Parses one line of a file.
    pub(crate) fn of_line(line: &'a str) -> Result<Self, String> {
        serde_json::from_str(line).map_err(|error| {
            if error.is_eof() {
                return "the JSON does not end on its line: put each object on its own line; for scan output, use jq \
                        -c '.entries[]'"
                    .to_owned();
            }
            syntax_error(line, &error, 0)
        })
    }

    /// Returns each field's name and value.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &RawValue)> {
        self.0.iter().map(|(name, value)| (name.as_str(), *value))
    }

    /// Returns each field's name.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Returns the last field of this name, unless it is null.
    pub(crate) fn get(&self, name: &str) -> Option<&'a RawValue> {
        self.0.iter().rfind(|(known, _)| known == name).map(|(_, value)| *value).filter(|value| !is_null(value))
    }

    /// Returns the [`text`] of a field, or `None` if it is missing or null.
    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, String> {
        self.get(name).map(|value| text(value).map_err(|why| format!("{name}: {why}"))).transpose()
    }

    /// Returns the bytes of a field that is given as text, or in base64 as `NAME_base64`.
    pub(crate) fn bytes(&self, name: &str) -> Result<Option<Bytes>, String> {
        let encoded_name = format!("{name}_base64");
        match (self.text(name)?, self.get(&encoded_name)) {
            (plain, None) => Ok(plain.map(Bytes::from)),
            (None, Some(encoded)) if encoded.get().starts_with('"') => STANDARD
                .decode(text(encoded)?)
                .map(|bytes| Some(bytes.into()))
                .map_err(|error| format!("{encoded_name}: {error}")),
            (None, Some(_)) => Err(format!("{encoded_name} must be a string")),
            (Some(_), Some(_)) => Err(format!("both {name} and {encoded_name} are set")),
        }
    }
}

impl<'de> Deserialize<'de> for JsonObject<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FieldsVisitor)
    }
}

struct FieldsVisitor;

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = JsonObject<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = map.next_entry()? {
            fields.push(field);
        }
        Ok(JsonObject(fields))
    }
}

/// Returns whether a value is `null`.
pub(crate) fn is_null(value: &RawValue) -> bool {
    value.get() == "null"
}

/// Returns the contents of a string, or the [`compact`] JSON of any other value.
pub(crate) fn text(value: &RawValue) -> Result<String, String> {
    if !value.get().starts_with('"') {
        return Ok(compact(value.get()));
    }
    serde_json::from_str(value.get()).map_err(|error| format!("the string is not Unicode: {}", cause(&error)))
}

/// Removes the white space between the tokens of valid JSON.
pub(crate) fn compact(json: &str) -> String {
    let mut strings = StringTracker::default();
    // No character beyond ASCII begins or ends a string.
    let mut is_in_string = |character: char| strings.step(u8::try_from(character).unwrap_or(u8::MAX));
    json.chars().filter(|character| is_in_string(*character) || !character.is_ascii_whitespace()).collect()
}

/// Tracks whether a position in JSON text is inside a string.
#[derive(Debug, Default)]
pub(crate) struct StringTracker {
    is_in_string: bool,
    is_escaped: bool,
}

impl StringTracker {
    /// Consumes a byte, and returns whether the position after it is inside a string.
    pub(crate) fn step(&mut self, byte: u8) -> bool {
        self.is_in_string ^= byte == b'"' && !self.is_escaped;
        self.is_escaped = byte == b'\\' && !self.is_escaped;
        self.is_in_string
    }
}

/// Describes an error in `json`, which begins after `indent` bytes of its first line. The caller names the line.
pub(crate) fn syntax_error(json: &str, error: &serde_json::Error, indent: usize) -> String {
    let line = json.split('\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    let there = line.get(error.column().saturating_sub(1)..).and_then(|rest| rest.chars().next());
    // Name non-ASCII characters, because typographic quotes and non-breaking spaces look valid.
    let disguised =
        there.filter(|character| !character.is_ascii()).map(|character| format!(", which is {character:?}"));
    let column = error.column() + if error.line() == 1 { indent } else { 0 };
    format!("not JSON: {} at column {column}{}", cause(error), disguised.unwrap_or_default())
}

/// Returns the parser's message without its position, which does not refer to the file.
fn cause(error: &serde_json::Error) -> String {
    error.to_string().split(" at line ").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::values;

    #[test]
    fn numbers_and_nested_values_keep_their_digits_and_order() {
        let line =
            r#"{"n": 123456789012345678901234567890.10, "o": {"z": [1e400, "a \" é\\"], "a": -0.0}, "s": "\u00e9"}"#;
        let object = JsonObject::of_line(line).unwrap();
        let text = |name| object.text(name).unwrap().unwrap();
        assert_eq!(text("n"), "123456789012345678901234567890.10");
        assert_eq!(text("o"), r#"{"z":[1e400,"a \" é\\"],"a":-0.0}"#);
        assert_eq!(text("s"), "é");
    }

    #[test]
    fn a_field_that_is_given_as_text_and_in_base64_is_refused() {
        let bytes = |line| JsonObject::of_line(line).unwrap().bytes("key");
        assert_eq!(bytes(r#"{"key": "a", "key_base64": "YQ=="}"#), Err("both key and key_base64 are set".to_owned()));
        assert_eq!(bytes(r#"{"key": null, "key_base64": "YQ=="}"#), Ok(Some("a".into())));
        assert_eq!(bytes(r#"{"key_base64": 1234}"#), Err("key_base64 must be a string".to_owned()));
    }

    proptest::proptest! {
        #[test]
        fn every_byte_round_trips_through_json(bytes: Vec<u8>) {
            let mut object = serde_json::Map::new();
            values::put_json(&mut object, "value", &bytes);
            let line = serde_json::to_string(&object).unwrap();
            assert_eq!(JsonObject::of_line(&line).unwrap().bytes("value").unwrap().unwrap(), bytes);
        }
    }
}
