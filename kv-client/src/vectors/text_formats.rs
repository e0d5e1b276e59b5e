//! The vectors of the texts that applications store or pass on: ordered keys and the cursors of pages.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;

use super::{hex, keep};
use crate::ordered_key::{KeyPart, key, key_prefix, split_key};
use crate::requests::{decode_cursor, encode_cursor};

/// Parses RFC 3339 through a civil time, because `jiff::Timestamp` ends before the year 9999 does.
fn time(text: &str) -> SystemTime {
    let pieces = jiff::fmt::temporal::Pieces::parse(text).unwrap();
    let local = pieces.date().to_datetime(pieces.time().unwrap());
    let since = local.duration_since(jiff::civil::date(1970, 1, 1).into());
    let since = since - pieces.to_numeric_offset().unwrap().duration_since(jiff::tz::Offset::UTC);
    if since.is_negative() { UNIX_EPOCH - since.unsigned_abs() } else { UNIX_EPOCH + since.unsigned_abs() }
}

#[test]
fn ordered_keys() {
    let strings = ["a/b%c{d}", "%2F", "\0\t\x1f \x7f", "Zoë 日本 🙂"];
    let integers = [
        "-9223372036854775809",
        "-9223372036854775808",
        "-10",
        "-1",
        "0",
        "9",
        "9007199254740993",
        "9223372036854775808",
        "18446744073709551615",
        "18446744073709551616",
    ];
    let times = [
        "0001-01-01T00:00:00Z",
        "0001-01-01T00:30:00+01:00",
        "0987-06-05T04:03:02.001Z",
        "1969-12-31T23:59:59.9999995Z",
        "1970-01-01T00:00:00Z",
        "2028-03-01T01:00:00+05:30",
        "2030-01-04T17:38:05.123456789-08:00",
        "9999-12-31T23:59:59.999999999Z",
        "9999-12-31T23:30:00-01:00",
    ];
    let mut keys = vec![
        vec![("string", "by-user"), ("string", "ann"), ("time", "2030-01-04T17:38:05Z"), ("integer", "42")],
        vec![],
        vec![("string", ""), ("string", "a"), ("string", "")],
    ];
    keys.extend(strings.map(|text| vec![("string", text)]));
    keys.extend(integers.map(|text| vec![("integer", text)]));
    keys.extend(times.map(|text| vec![("time", text)]));
    let built = keys.into_iter().map(|written| {
        let part = |(kind, text): &(&str, &'static str)| match *kind {
            "string" => KeyPart::String(text),
            "integer" => KeyPart::Integer(text.parse().unwrap()),
            _ => KeyPart::Time(time(text)),
        };
        let parts: Vec<_> = written.iter().map(part).collect();
        let written: Vec<_> = written.into_iter().map(|(kind, text)| json!({kind: text})).collect();
        let Ok(key) = key(&parts) else { return json!({"parts": written, "key": null}) };
        assert_eq!(key_prefix(&parts), Ok(format!("{key}/")));
        json!({"parts": written, "key": key, "split": split_key(&key).unwrap()})
    });
    let stored = b" a/b/ a%2fb/%C3%A9 a+b/{c} \xef\xbb\xbfa 100% %4 %zz %+1 a/\xff %FF".split(|byte| *byte == b' ');
    keep("ordered_keys", built.chain(stored.map(|key| json!({"bytes": hex(key), "split": split_key(key).ok()}))));
}

#[test]
fn cursors() {
    let valid = [&[0][..], b"ab", b"abc", &[0xfb, 0xff, 0xfe, 0x01], &Vec::from_iter(0xf0..=0xff)].map(encode_cursor);
    let texts = valid.iter().map(String::as_str).chain(["A", "AA==", "AB", "+//+", "YW Jj", "YWJj\n", "YWJé"]);
    keep("cursors", texts.map(|text| json!({"text": text, "bytes": decode_cursor(text).map(|bytes| hex(&bytes))})));
}
