//! Encodes Redis lists, sets, sorted sets and hashes as JSON. [`super`] documents the mapping.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::ser::{Serialize, SerializeMap as _, Serializer};

use super::hash::Field;

pub(super) fn list(elements: &[Bytes]) -> Bytes {
    text(&elements.iter().map(|element| Text(element)).collect::<Vec<_>>())
}

pub(super) fn sorted_set(members: &[(Bytes, f64)]) -> Bytes {
    text(&members.iter().map(|(member, score)| (Text(member), Score(*score))).collect::<Vec<_>>())
}

pub(super) fn hash(fields: &[Field]) -> Bytes {
    let names: Option<Vec<&str>> = fields.iter().map(|field| std::str::from_utf8(&field.name).ok()).collect();
    match names {
        Some(names) => text(&Object(&names, fields)),
        None => text(&fields.iter().map(|field| (Text(&field.name), Text(&field.value))).collect::<Vec<_>>()),
    }
}

fn text(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("object keys are strings, and writing to a Vec cannot fail").into()
}

struct Text<'a>(&'a [u8]);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("base64", STANDARD.encode(self.0))]),
        }
    }
}

struct Score(f64);

impl Serialize for Score {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        /// 2^53: every integer up to this has an exact `f64`.
        const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;
        let score = self.0;
        if !score.is_finite() {
            // JSON has no non-finite numbers, so use Redis's spelling.
            serializer.collect_str(&format_args!("{}", score.to_string().to_lowercase()))
        } else if score.fract() == 0.0 && score.abs() <= WHOLE_MAX {
            serializer.serialize_i64(score as i64)
        } else {
            serializer.serialize_f64(score)
        }
    }
}

/// A hash as a JSON object: the names as UTF-8, and the corresponding fields.
struct Object<'a>(&'a [&'a str], &'a [Field]);

impl Serialize for Object<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.1.len()))?;
        for (name, field) in self.0.iter().zip(self.1) {
            map.serialize_entry(name, &Text(&field.value))?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(name: &'static [u8], value: &'static [u8]) -> Field {
        Field { name: Bytes::from_static(name), value: Bytes::from_static(value), expires_ms: None }
    }

    #[test]
    fn text_stays_text_and_other_bytes_are_marked() {
        let elements = [Bytes::from_static("grün \"1\"".as_bytes()), Bytes::from_static(b"\xff\0")];
        assert_eq!(list(&elements), r#"["grün \"1\"",{"base64":"/wA="}]"#);
        assert_eq!(list(&[]), "[]");
    }

    #[test]
    fn scores_are_numbers_where_json_has_them() {
        let scores = [1.0, -0.5, 1e300, f64::INFINITY, f64::NEG_INFINITY, f64::NAN];
        let members = scores.map(|score| (Bytes::from_static(b"m"), score));
        let expected = r#"[["m",1],["m",-0.5],["m",1e+300],["m","inf"],["m","-inf"],["m","nan"]]"#;
        assert_eq!(sorted_set(&members), expected);
    }

    #[test]
    fn a_hash_is_an_object_unless_a_field_name_is_binary() {
        assert_eq!(hash(&[field(b"a", b"1"), field(b"b", b"\xff")]), r#"{"a":"1","b":{"base64":"/w=="}}"#);
        assert_eq!(hash(&[field(b"a", b"1"), field(b"\xff", b"2")]), r#"[["a","1"],[{"base64":"/w=="},"2"]]"#);
    }
}
