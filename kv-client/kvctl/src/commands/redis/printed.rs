//! Formats Redis replies for terminals, for pipes and as JSON.
//!
//! Invariants: terminal output contains no control sequences; JSON output is lossless.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kv_client::Reply;
use serde_json::{Map, Value, json};

use crate::commands::data::redis::replies::{bytes, plain};
use crate::io::values;

/// Formats a reply in the style of redis-cli.
pub(super) fn formatted(reply: &Reply) -> String {
    if let Reply::Text(text) = reply {
        let text = text.replace("\r\n", "\n");
        if values::is_harmless_text(&text) {
            return text.trim_end().to_owned();
        }
    }
    lines(&plain(reply)).join("\n")
}

fn lines(reply: &Reply) -> Vec<String> {
    let Reply::Array(items) = reply else { return vec![line(reply)] };
    if items.is_empty() {
        return vec!["(empty array)".to_owned()];
    }
    let width = items.len().to_string().len();
    let numbered = |(number, item): (usize, &Reply)| {
        let marks = std::iter::once(format!("{number:>width$}) ")).chain(std::iter::repeat(" ".repeat(width + 2)));
        marks.zip(lines(item)).map(|(mark, line)| mark + &line)
    };
    (1..).zip(items).flat_map(numbered).collect()
}

fn line(reply: &Reply) -> String {
    if let Reply::Integer(number) = reply {
        format!("(integer) {number}")
    } else if let Reply::Bulk(bytes) = reply {
        quoted(bytes)
    } else if let Reply::Status(text) = reply {
        values::show(text.as_bytes())
    } else if let Reply::Error(text) = reply {
        format!("(error) {}", values::show(text.as_bytes()))
    } else {
        "(nil)".to_owned()
    }
}

/// Quotes a string. Printable Unicode stays readable, and other bytes are escaped.
fn quoted(bytes: &[u8]) -> String {
    let mut out = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            let text = character.to_string();
            if character == '\'' || (!character.is_ascii() && values::is_harmless_text(&text)) {
                out.push(character);
            } else {
                out.extend(text.as_bytes().escape_ascii().map(char::from));
            }
        }
        out.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    out + "\""
}

/// Formats a reply as raw bytes, with one string or number per line.
pub(super) fn bare(reply: &Reply) -> Vec<u8> {
    fn add(reply: &Reply, out: &mut Vec<u8>) {
        if let Reply::Array(items) = reply {
            return items.iter().for_each(|item| add(item, out));
        }
        if let Reply::Integer(number) = reply {
            out.extend(number.to_string().bytes());
        } else if let Reply::Error(text) = reply {
            out.extend(text.bytes());
        }
        out.extend(bytes(reply));
        out.push(b'\n');
    }
    let mut out = Vec::new();
    add(&plain(reply), &mut out);
    out
}

/// Converts a reply to JSON, as documented in docs/reference/json.md.
pub(super) fn json(reply: &Reply) -> Value {
    let listed = |pairs: &[(Reply, Reply)]| pairs.iter().map(|(key, value)| json!([json(key), json(value)])).collect();
    match reply {
        Reply::Null | Reply::NullArray => Value::Null,
        Reply::Status(text) => text.as_ref().into(),
        Reply::Text(text) => text.as_str().into(),
        Reply::Error(text) => json!({ "error": text }),
        Reply::Integer(number) => (*number).into(),
        Reply::Bulk(bytes) => string(bytes),
        Reply::Double(number) if number.is_finite() => (*number).into(),
        Reply::Double(number) => kv_resp::double_text(*number).into(),
        Reply::Boolean(is_so) => (*is_so).into(),
        Reply::Array(items) | Reply::Set(items) => items.iter().map(json).collect(),
        Reply::Map(pairs) | Reply::NestedMap(pairs) => object(pairs).map_or_else(|| listed(pairs), Value::Object),
        Reply::Pairs(pairs) => listed(pairs),
    }
}

/// Returns a JSON string for UTF-8, and an object with base64 for other bytes.
pub(super) fn string(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).map_or_else(|_| json!({ "base64": STANDARD.encode(bytes) }), Value::from)
}

/// Converts pairs to a JSON object. Returns `None` if a name is not text.
fn object(pairs: &[(Reply, Reply)]) -> Option<Map<String, Value>> {
    pairs.iter().map(|(name, value)| Some((json(name).as_str()?.to_owned(), json(value)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_arrays_are_numbered_below_each_other() {
        let inner = Reply::array([Reply::Null, Reply::Integer(3), Reply::Array(vec![])]);
        let reply = Reply::array([Reply::Bulk(b"\xff\x1b\"\xc3\xa4\n".as_slice().into()), inner, Reply::OK]);
        let expected = "1) \"\\xff\\x1b\\\"ä\\n\"\n2) 1) (nil)\n   2) (integer) 3\n   3) (empty array)\n3) OK";
        assert_eq!(formatted(&reply), expected);
    }

    #[test]
    fn a_map_is_an_object_unless_a_field_name_is_binary() {
        let map = |name: &'static [u8]| Reply::Map(vec![(Reply::Bulk(name.into()), f64::INFINITY.into())]);
        assert_eq!(json(&map(b"a")), json!({ "a": "inf" }));
        assert_eq!(json(&map(b"\xff")), json!([[{ "base64": "/w==" }, "inf"]]));
        assert_eq!(bare(&map(b"a")), b"a\ninf\n");
    }
}
