//! Dumps that servers of several versions saved after the commands in `tests/files/redis*.txt`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use kv_dumps::redis::{self, Reader, StreamId, Summary, Typed};
use kv_dumps::{Entry, is_etcd, is_redis};
use serde_json::{Value, json};

/// Before and after everything in the files expires.
const BEFORE_MS: u64 = 1_800_000_000_000;
const AFTER_MS: u64 = 4_200_000_000_000;
const LONG_TIMES: usize = 30;

fn open(file: &str) -> Result<Reader> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files").join(file);
    Ok(redis::open(&path).context(file.to_owned())?.at(BEFORE_MS))
}

/// All entries by key, and the summary.
fn read(mut dump: Reader) -> Result<(BTreeMap<Vec<u8>, Entry>, Summary)> {
    let entries: Result<Vec<Entry>, _> = dump.by_ref().collect();
    Ok((entries?.into_iter().map(|entry| (entry.key.to_vec(), entry)).collect(), dump.summary().clone()))
}

/// The elements of sets have no order.
fn sorted(mut value: Value) -> Value {
    if let Some(elements) = value.as_array_mut() {
        elements.sort_by_key(Value::to_string);
    }
    value
}

#[test]
fn every_type_and_encoding_is_read_as_it_was_written() -> Result<()> {
    let long = "abcdefghij".repeat(LONG_TIMES);
    let strings: [(&str, &[u8]); 10] = [
        ("text", b"hello, world"),
        ("binary", b"\xff\0\x01"),
        ("empty", b""),
        ("number8", b"-12"),
        ("number16", b"-300"),
        ("number32", b"70000"),
        ("number64", b"12345678901"),
        ("repeated", long.as_bytes()),
        ("ends-ms", b"soon"),
        ("ends-s", b"soon"),
    ];
    let elements = ["a", "", "1", "-5", "300", "-70000", "3000000000", "-12345678901234"];
    let list = elements.map(Value::from).into_iter().chain([json!({"base64": "/w=="}), json!("0123456789".repeat(7))]);
    let scores = json!([["low", "-inf"], ["one", 1], ["more", 2.5], ["high", "inf"]]);
    let many_scores =
        json!([["low", "-inf"], ["one", 1], ["more", 2.5], ["three", 3], ["much", 4e100], ["high", "inf"]]);
    let ordered = [
        ("list", list.collect()),
        ("long-list", json!(["1", "2", "3", "4", "5", "6", "7", "8", "9"])),
        ("long-element", json!(["x", long, "y"])),
        ("hash", json!({"name": "value", "number": "17", "binary": {"base64": "/w=="}})),
        ("many-fields", json!({"a": "1", "b": "2", "c": "3", "d": "4", "e": "5", "f": long})),
        ("binary-name", json!([[{"base64": "/w=="}, "value"]])),
    ];
    let unordered = [
        ("numbers16", json!(["1", "-2", "3"])),
        ("numbers32", json!(["70000", "1"])),
        ("numbers64", json!(["3000000000", "1"])),
        ("words", json!(["a", "b", "1"])),
        ("many-words", json!(["a", "b", "c", "d", "e", "f", "7"])),
        ("scores", scores),
        ("many-scores", many_scores),
    ];
    for file in ["redis-6.2.rdb", "redis-7.0.rdb", "redis-8.2.rdb"] {
        let (mut entries, summary) = read(open(file)?)?;
        let mut take = |key: &str| entries.remove(key.as_bytes()).with_context(|| format!("{key} in {file}"));
        for (key, value) in strings {
            assert_eq!(take(key)?.value, value, "{key} in {file}");
        }
        for (key, value) in &ordered {
            assert_eq!(&serde_json::from_slice::<Value>(&take(key)?.value)?, value, "{key} in {file}");
        }
        for (key, value) in &unordered {
            assert_eq!(sorted(serde_json::from_slice(&take(key)?.value)?), sorted(value.clone()), "{key} in {file}");
        }
        entries.retain(|key, _| !key.ends_with(b"ending-fields"));
        assert!(entries.is_empty(), "{entries:?} in {file}");
        assert!(summary.has_checksum);
        assert_eq!(summary.streams, 2);
        assert_eq!(summary.functions, u64::from(file != "redis-6.2.rdb"));
        assert_eq!(summary.other_databases, BTreeMap::from([(3, 3), (7, 1)]));
    }
    Ok(())
}

#[test]
fn keys_keep_their_expiry_and_are_left_out_after_it() -> Result<()> {
    for file in ["redis-6.2.rdb", "redis-7.0.rdb", "redis-8.2.rdb"] {
        let (entries, summary) = read(open(file)?)?;
        let expiring = entries.values().filter_map(|entry| Some((&entry.key[..], entry.expires_ms?)));
        let expected: [(&[u8], u64); 3] =
            [(b"ends-ms", 4_102_444_800_123), (b"ends-s", 4_102_444_800_000), (b"hash", 4_102_444_800_123)];
        assert_eq!(expiring.collect::<Vec<_>>(), expected, "{file}");
        assert_eq!(summary.expired, 0);

        let (later, summary) = read(open(file)?.at(AFTER_MS))?;
        assert_eq!(later.len(), entries.len() - expected.len());
        assert_eq!(summary.expired, 3);
    }
    Ok(())
}

#[test]
fn expired_hash_fields_are_dropped_and_the_others_lose_their_expiry() -> Result<()> {
    let small = json!({"never": "1", "ends": "2", "later": "3"});
    let large = json!({"never": "1", "ends": "2", "later": "3", "a": "4", "b": "5", "c": "6"});
    let (entries, summary) = read(open("redis-8.2.rdb")?)?;
    assert_eq!(serde_json::from_slice::<Value>(&entries[&b"ending-fields"[..]].value)?, small);
    assert_eq!(serde_json::from_slice::<Value>(&entries[&b"many-ending-fields"[..]].value)?, large);
    assert_eq!(summary.lasting_fields, 4);

    // Between the two times.
    let (entries, summary) = read(open("redis-8.2.rdb")?.at(4_102_444_800_123))?;
    let small = json!({"never": "1", "later": "3"});
    let large = json!({"never": "1", "later": "3", "a": "4", "b": "5", "c": "6"});
    assert_eq!(serde_json::from_slice::<Value>(&entries[&b"ending-fields"[..]].value)?, small);
    assert_eq!(serde_json::from_slice::<Value>(&entries[&b"many-ending-fields"[..]].value)?, large);
    assert_eq!((summary.expired_fields, summary.lasting_fields), (2, 2));
    Ok(())
}

#[test]
fn another_database_can_be_selected() -> Result<()> {
    let (entries, summary) = read(open("redis-7.0.rdb")?.database(3))?;
    assert_eq!(entries.keys().collect::<Vec<_>>(), [b"text", &b"words"[..]]);
    assert_eq!(entries[&b"text"[..]].value, "of database 3");
    assert_eq!(summary.streams, 1);
    assert_eq!(summary.other_databases.keys().collect::<Vec<_>>(), [&0, &7]);
    Ok(())
}

#[test]
fn the_summary_lists_skipped_keys() -> Result<()> {
    let (_, summary) = read(open("redis-8.2.rdb")?)?;
    let expected = [
        "streams: 2",
        "libraries of functions: 1",
        "expiry times of single fields in hashes: 4",
        "keys of database 3: 3",
        "keys of database 7: 1",
    ];
    assert_eq!(summary.left_out(), expected);
    Ok(())
}

#[test]
fn a_dump_is_recognised_by_its_first_bytes() {
    for first_bytes in [&b"REDIS0011"[..], b"VALKEY080\xfa"] {
        assert!(is_redis(first_bytes) && !is_etcd(first_bytes));
    }
    for first_bytes in [&b""[..], b"REDIS", b"REDIS is fast", b"VALKEY 80"] {
        assert!(!is_redis(first_bytes));
    }
}

#[test]
fn keys_of_all_databases_are_listed_with_their_types() -> Result<()> {
    for file in ["redis-6.2.rdb", "redis-7.0.rdb", "redis-8.2.rdb"] {
        let (mut dump, mut keys) = (open(file)?, BTreeMap::new());
        while let Some(key) = dump.next_key()? {
            keys.insert((key.database, key.name), key.value);
        }
        let of = |database: u64, name: &'static str| keys.get(&(database, name.into()));
        assert_eq!(of(7, "text"), Some(&Typed::String("of database 7".into())), "{file}");
        assert_eq!(of(3, "words"), Some(&Typed::Set(vec!["x".into()])), "{file}");
        assert!(matches!(of(0, "long-list"), Some(Typed::List(elements)) if elements.len() == 9), "{file}");
        let Some(Typed::Stream(stream)) = of(0, "stream") else { anyhow::bail!("{file} has no stream") };
        let entries: Vec<_> = stream.entries.iter().map(|(id, fields)| (*id, fields.join(&b' '))).collect();
        let expected =
            [(StreamId(1, 1), b"field value".to_vec()), (StreamId(2, 1), b"field value other value".to_vec())];
        assert_eq!((entries.as_slice(), stream.entries_added), (expected.as_slice(), 2), "{file}");
        let pending = stream.groups.iter().flat_map(|group| &group.pending);
        let pending: Vec<_> = pending.map(|(id, one)| (*id, one.consumer.clone(), one.deliveries)).collect();
        assert_eq!(pending, [(StreamId(1, 1), Some("consumer".into()), 1)], "{file}");
    }
    Ok(())
}
