//! Columns and fields that make keys expire, and those that are ignored.

use super::*;

/// 2100-01-01T00:00:00Z.
const END_MS: u64 = 4_102_444_800_000;

const HOUR_MS: u64 = 3_600_000;

/// Returns one row of text cells as a file in each format.
fn in_every_format(cells: &[(&str, &str)]) -> Vec<(&'static str, Vec<u8>)> {
    let (names, texts): (Vec<&str>, Vec<&str>) = cells.iter().copied().unzip();
    let table = |separator: &str| format!("{}\n{}\n", names.join(separator), texts.join(separator)).into_bytes();
    let fields: Vec<String> = cells.iter().map(|(name, text)| format!(r#""{name}":"{text}""#)).collect();
    let object = format!("{{{}}}", fields.join(","));
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("a.db");
    let create = format!("CREATE TABLE t ({}); INSERT INTO t VALUES ('{}')", names.join(","), texts.join("','"));
    rusqlite::Connection::open(&file).unwrap().execute_batch(&create).unwrap();
    vec![
        ("a.csv", table(",")),
        ("a.tsv", table("\t")),
        ("a.jsonl", object.clone().into_bytes()),
        ("a.json", format!("[{object}]").into_bytes()),
        ("a.db", std::fs::read(file).unwrap()),
    ]
}

async fn only_entry(name: &str, file: &[u8], options: &str) -> (Entry, Vec<String>) {
    let (mut entries, warnings) = found_with_warnings(name, file, options).await.unwrap();
    assert_eq!(entries.len(), 1, "{name}");
    (entries.remove(0).1, warnings)
}

#[tokio::test]
async fn a_ttl_counts_from_the_import_in_every_format() {
    for (column, text, options) in
        [("ttl", "1h", ""), ("ttl_ms", "3600000", ""), ("ttl", "3600", "--expiry-column ttl --expiry-format seconds")]
    {
        for (name, file) in in_every_format(&[("key", "a"), ("value", "b"), (column, text)]) {
            let before = timestamp::now_ms();
            let ((.., end), warnings) = only_entry(name, &file, options).await;
            assert!((before..=timestamp::now_ms()).contains(&(end.unwrap() - HOUR_MS)), "{name} {column}");
            assert!(warnings.is_empty(), "{name} {column}: {warnings:?}");
        }
    }
}

#[tokio::test]
async fn an_expiry_time_is_exact_in_every_format() {
    for (column, text) in [("expires_at", "2100-01-01T01:00:00+01:00"), ("expires_ms", "4102444800000")] {
        for (name, file) in in_every_format(&[("key", "a"), ("value", "b"), (column, text)]) {
            assert_eq!(only_entry(name, &file, "").await, (("a".into(), "b".into(), Some(END_MS)), vec![]), "{name}");
        }
    }
}

#[tokio::test]
async fn an_expiry_in_milliseconds_takes_precedence_over_its_readable_copies() {
    let cells = [("key", "a"), ("value", "b"), ("ttl", "300"), ("expires_at", "soon"), ("expires_ms", "4102444800000")];
    for (name, file) in in_every_format(&cells) {
        assert_eq!(only_entry(name, &file, "").await.0.2, Some(END_MS), "{name}");
    }
}

#[tokio::test]
async fn a_field_expires_ms_of_a_foreign_object_is_ordinary_data() {
    let file = br#"{"id":"a","v":"b","expires_ms":5000}"#;
    let (entry, warnings) = only_entry("a.jsonl", file, "--key-column id --value-column v").await;
    assert!(entry.2.is_none() && warnings[0].contains("--expiry-column expires_ms"), "{entry:?} {warnings:?}");
}

#[tokio::test]
async fn an_ambiguous_expiry_is_refused_with_its_position_and_column() {
    for (cells, part) in [
        ([("ttl", "300"), ("ttl_ms", "")], ": ttl is 300: a number needs a unit"),
        ([("ttl", "1h"), ("expires_at", "2100-01-01T00:00:00Z")], ": both expires_at and ttl are set"),
    ] {
        for (name, file) in in_every_format(&[[("key", "a"), ("value", "b")], cells].concat()) {
            let why = found(name, &file, "").await.unwrap_err();
            assert!(why.contains(&format!("1{part}")) || why.contains(&format!("line 2{part}")), "{why}");
            assert_eq!(only_entry(name, &file, "--no-expiry").await.0.2, None, "{name}");
        }
    }
}

#[tokio::test]
async fn a_column_of_a_foreign_table_expires_keys_only_on_request() {
    let row = r#"{"id":"7","plan":"gold","expires_at":"2100-01-01T00:00:00Z"}"#;
    for (name, file) in in_every_format(&[("id", "7"), ("plan", "gold"), ("expires_at", "2100-01-01T00:00:00Z")]) {
        for (options, value, fate) in [
            ("--key-column id", row, "stays in the value"),
            ("--key-column id --value-column plan", "gold", "is ignored"),
        ] {
            let entry = |end: Option<u64>| ("7".to_owned(), value.to_owned(), end);
            let (kept, warnings) = only_entry(name, &file, options).await;
            assert_eq!(kept, entry(None), "{name}");
            let warning = format!("expires_at {fate} and does not make keys expire: pass --expiry-column expires_at");
            assert!(warnings.len() == 1 && warnings[0].contains(&warning), "{warnings:?}");
            let expiring = only_entry(name, &file, &format!("{options} --expiry-column expires_at")).await;
            assert_eq!(expiring, (entry(Some(END_MS)), Vec::new()), "{name}");
        }
    }
}

#[tokio::test]
async fn a_misspelled_expiry_column_is_reported() {
    let options = "--expiry-column tll --expiry-format seconds";
    let why = found("a.csv", b"key,value,ttl\na,b,1\n", options).await.unwrap_err();
    assert!(why.contains("no column is called tll"), "{why}");
    let (_, warnings) = only_entry("a.jsonl", br#"{"key":"a","value":"b"}"#, options).await;
    assert_eq!(warnings, ["a.jsonl: no object has the field tll, so --expiry-column made no key expire"]);
}

#[tokio::test]
async fn each_ignored_column_and_field_is_named_once() {
    for (name, file) in in_every_format(&[("note", "x"), ("key", "a"), ("value", "b"), ("lifetime", "1h")]) {
        let noun = if name.contains("json") { "fields" } else { "columns" };
        assert_eq!(only_entry(name, &file, "").await.1, [format!("{name}: ignored {noun}: note and lifetime")]);
    }
    let lines = "{\"key\":\"a\",\"value\":1,\"x\":1,\"TTL\":1}\n".repeat(3) + r#"{"key":"a","value":1,"x":1,"y":1}"#;
    let (_, warnings) = found_with_warnings("a.jsonl", lines.as_bytes(), "").await.unwrap();
    assert!(warnings[0].contains("the field TTL is ignored"), "{warnings:?}");
    assert_eq!(warnings[1..], ["a.jsonl: ignored field: x", "a.jsonl: ignored field: y"]);
    let (_, warnings) = found_with_warnings("a.csv", b",key,value,\n0,a,b,\n1,c,d,\n", "").await.unwrap();
    assert_eq!(warnings, ["a.csv: ignored column: number 1 (no name)"]);
}

#[tokio::test]
async fn placeholders_for_never_keep_the_key_in_every_format() {
    for (format, texts) in [
        ("duration", &["-1", "-1ns", "infinity"][..]),
        ("seconds", &["-1", "-1.00", "−1"]),
        ("milliseconds", &["-1"]),
        ("unix-seconds", &["0", "-1", "-62135596800"]),
        ("unix-milliseconds", &["0.0", "-62135596800000"]),
        ("time", &["0", "0001-01-01T00:00:00Z", "0001-01-01 00:00:00 +0000 UTC", "1969-12-31T19:00:00-05:00"]),
        ("utc-time", &["0000-00-00 00:00:00", "1970-01-01 00:00:00"]),
    ] {
        let options = format!("--expiry-column ends --expiry-format {format}");
        for text in texts {
            for (name, file) in in_every_format(&[("key", "a"), ("value", "b"), ("ends", *text)]) {
                assert_eq!(only_entry(name, &file, &options).await.0.2, None, "{name}: {text}");
            }
        }
    }
}
