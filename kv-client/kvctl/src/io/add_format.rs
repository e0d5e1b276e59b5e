//! Parses the `add` lines of `kvctl batch --atomic`, as words or as JSON.
//!
//! ```text
//! add stock:7 -1 --min 0
//! {"op": "add", "key": "requests:ann", "delta": 1, "max": "100", "ttl": "1m"}
//! ```
//!
//! Invariants: an unknown or repeated option is an error, because ignoring it could drop a bound.
//!
//! Not here: puts and deletes (`batch_format`).

use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use kv_client::Batch;

use crate::io::batch_format::{Encodings, operation_name, read_ttl, take_key};
use crate::io::file_format::{KEY, KEY_BASE64};
use crate::io::json_object::JsonObject;
use crate::io::{expiry_fields, values, words};

const USAGE: &str = "add takes a key, an integer, and optionally --min N, --max N and --ttl 10s";

/// A bounded addition to a counter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Add {
    pub(crate) key: Bytes,
    delta: i64,
    min: Option<i64>,
    max: Option<i64>,
    ttl: Option<Duration>,
}

impl Add {
    /// Returns `None` if the line is not an add.
    pub(crate) fn parse(line: &str, encodings: Encodings) -> Result<Option<Self>, String> {
        let line = line.trim();
        if line.starts_with('{') {
            let object = JsonObject::of_line(line)?;
            return (operation_name(&object)?.as_deref() == Some("add")).then(|| Self::of_json(&object)).transpose();
        }
        (line.split_whitespace().next() == Some("add")).then(|| Self::of_words(line, encodings)).transpose()
    }

    fn of_words(line: &str, encodings: Encodings) -> Result<Self, String> {
        let words = words::split_bytes(line)?;
        let [_, key, delta, options @ ..] = words.as_slice() else { return Err(USAGE.to_owned()) };
        let delta = integer("the amount", &String::from_utf8_lossy(delta))?;
        let mut add = Self { key: encodings.key(key)?, delta, ..Self::default() };
        let mut options = options.iter().map(|word| String::from_utf8_lossy(word));
        while let Some(option) = options.next() {
            let option = option.strip_prefix("--").ok_or(USAGE)?;
            match option.split_once('=') {
                Some((name, value)) => add.set(name, value)?,
                None => add.set(option, &options.next().ok_or(USAGE)?)?,
            }
        }
        Ok(add)
    }

    fn of_json(object: &JsonObject<'_>) -> Result<Self, String> {
        let delta = integer("delta", &object.text("delta")?.ok_or("delta is missing")?)?;
        let mut add = Self { key: take_key(object)?, delta, ..Self::default() };
        for name in object.names().filter(|name| !["op", KEY, KEY_BASE64, "delta"].contains(name)) {
            if let Some(value) = object.text(name)? {
                add.set(name, &value)?;
            }
        }
        Ok(add)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let is_repeated = match name {
            "min" => self.min.replace(integer(name, value)?).is_some(),
            "max" => self.max.replace(integer(name, value)?).is_some(),
            "ttl" => self.ttl.replace(read_ttl(value.as_bytes())?).is_some(),
            _ => return Err(format!("the options of add are min, max and ttl, not {}", brief(name))),
        };
        if is_repeated {
            return Err(format!("{name} is given twice"));
        }
        match self.min.zip(self.max) {
            Some((min, max)) if min > max => Err(format!("min is {min}, but must not be above max, which is {max}")),
            _ => Ok(()),
        }
    }

    /// Appends this add to a batch.
    pub(crate) fn append_to(&self, batch: Batch) -> Batch {
        let bound = |limit: Option<i64>| limit.map_or(Bound::Unbounded, Bound::Included);
        let bounds = (bound(self.min), bound(self.max));
        match self.ttl {
            Some(ttl) => batch.add_for(&self.key, self.delta, bounds, ttl),
            None => batch.add(&self.key, self.delta, bounds),
        }
    }
}

fn integer(name: &str, text: &str) -> Result<i64, String> {
    expiry_fields::integer(text).ok_or_else(|| format!("{name} must be a signed 64-bit integer, not {}", brief(text)))
}

fn brief(text: &str) -> String {
    values::shorten(&values::show(text.as_bytes()), 24)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn word_and_json_syntax_keep_all_64_bits() {
        let ttl = Some(Duration::from_secs(60));
        let add = Add { key: "{bank}:ann".into(), delta: i64::MIN + 1, min: Some(-1), max: Some(i64::MAX), ttl };
        for line in [
            "add {bank}:ann -9223372036854775807 --min -1 --max=9223372036854775807 --ttl 1m",
            r#"{"op":"add","key":"{bank}:ann","delta":-9223372036854775807,"min":-1,"max":"9223372036854775807","ttl":"1m"}"#,
        ] {
            assert_eq!(Add::parse(line, Encodings::default()), Ok(Some(add.clone())), "{line}");
        }
    }

    #[test]
    fn an_op_in_upper_case_and_decimal_zeros_are_accepted() {
        let add = Add { key: "a".into(), delta: 1500, min: Some(0), ..Add::default() };
        for line in [r#"{"op":"ADD","key":"a","delta":1500.0,"min":0.0}"#, "add a 1500.00 --min 0"] {
            assert_eq!(Add::parse(line, Encodings::default()), Ok(Some(add.clone())), "{line}");
        }
    }

    #[test]
    fn a_syntax_error_is_named() {
        for (line, part) in [
            ("add a", "takes a key, an integer"),
            ("add a 1 0", "takes a key, an integer"),
            ("add a 1 --min", "takes a key, an integer"),
            ("add a 1.50", "64-bit integer, not 1.50"),
            // The separator may be that of thousands.
            ("add a 1.000", "64-bit integer, not 1.000"),
            ("add a 9223372036854775808", "64-bit integer"),
            ("add a 1 --min 0 --min 1", "min is given twice"),
            ("add a 1 --max 0 --min 1", "must not be above max"),
            (r#"{"op":"add","key":"a"}"#, "delta is missing"),
            (r#"{"op":"add","key":"a","delta":1,"minimum":0}"#, "not minimum"),
        ] {
            let error = Add::parse(line, Encodings::default()).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
