//! JSON documents: arrays, pretty-printed objects and flat objects.

use super::*;

async fn pairs(name: &str, file: &[u8], options: &str) -> Vec<(String, String)> {
    found(name, file, options).await.unwrap().into_iter().map(|(_, (key, value, _))| (key, value)).collect()
}

fn owned<const N: usize>(pairs: [(&str, &str); N]) -> Vec<(String, String)> {
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

/// Returns a pretty-printed document as programs and editors save it.
fn saved_forms(document: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}\r\n", document.replace('\n', "\r\n"));
    vec![
        document.into(),
        format!("\n{}\n\n", document.replace("  ", "\t")).into(),
        document.replace('\n', "\r").into(),
        utf16(&windows, u16::to_le_bytes),
        utf16(document, u16::to_be_bytes),
        windows.into(),
    ]
}

#[tokio::test]
async fn objects_with_a_key_column_are_read_in_every_layout() {
    let ann = "{\n  \"id\": 12345678901234567890123,\n  \"price\": 1.50,\n  \"name\": \"A \\\"]} é\"\n}";
    let bob = "{\n  \"id\": \"b\",\n  \"price\": {\"z\": [1e400], \"a\": true}\n}";
    let rows = owned([
        ("12345678901234567890123", r#"{"id":12345678901234567890123,"price":1.50,"name":"A \"]} é"}"#),
        ("b", r#"{"id":"b","price":{"z":[1e400],"a":true}}"#),
    ]);
    let prices = owned([("12345678901234567890123", "1.50"), ("b", r#"{"z":[1e400],"a":true}"#)]);
    let array = format!("[\n{ann},\n{bob}\n]");
    for document in [array.replace('\n', ""), array, format!("{ann}\n{bob}"), format!("{ann}{bob}")] {
        for file in saved_forms(&document) {
            assert_eq!(pairs("a.json", &file, "--key-column id").await, rows, "{document}");
            assert_eq!(pairs("a.json", &file, "--key-column id --value-column price").await, prices, "{document}");
        }
    }
}

#[tokio::test]
async fn a_flat_object_has_one_key_per_field() {
    let document = "{\n  \"host\": \"db\",\n  \"rate\": 0.10,\n  \"tags\": [\"a\", 1],\n  \"tls\": {\"on\": true}\n}";
    let expected = owned([("host", "db"), ("rate", "0.10"), ("tags", r#"["a",1]"#), ("tls", r#"{"on":true}"#)]);
    for file in [saved_forms(document), saved_forms(&document.replace('\n', ""))].concat() {
        assert_eq!(pairs("a.json", &file, "").await, expected);
    }
    assert_eq!(pairs("a.json", document.as_bytes(), "--from-line 4").await, expected[2..]);
    let entry = b"{\n  \"key\": 7,\n  \"value\": 8\n}";
    assert_eq!(pairs("a.json", entry, "").await, owned([("7", "8")]));
    assert_eq!(pairs("a.json", entry, "--format json-object").await, owned([("key", "7"), ("value", "8")]));
}

#[tokio::test]
async fn a_document_may_be_larger_than_the_largest_entry() {
    let value = "x".repeat(100_000);
    let objects: Vec<String> = (0..50).map(|id| format!(r#"{{"id":{id},"text":"{value}"}}"#)).collect();
    let array = format!("[{}]", objects.join(","));
    let entries = pairs("a.json", array.as_bytes(), "--key-column id").await;
    assert!(entries.into_iter().map(|(_, value)| value).eq(objects));
    let why = found("a.json", format!(r#"{{"rows":{array}}}"#).as_bytes(), "").await.unwrap_err();
    assert!(why.contains("line 1: the field rows holds a list of objects"), "{why}");
}

#[tokio::test]
async fn an_ambiguous_or_broken_document_is_refused_with_its_line() {
    for (name, file, part) in [
        ("a.json", "{\"format\": 1,\n\"entries\": [{\"key\": 1}]}", "line 2: the field entries holds a list"),
        ("a.json", "{\"id\": 1}\n{\"id\": 2}\n", "line 1: key is missing; the fields are: id. Name the field"),
        ("a.jsonl", "{\"id\": 1}\n", "--format json-object"),
        ("a.json", "{\"Key\": \"a\", \"Value\": \"b\"}", "the fields are: Key, Value"),
        ("a.json", "{\"key\": \"a\", \"vlaue\": \"b\"}", "line 1: value is missing"),
        ("a.json", "{\n\"a\": 1,\n\"b\": null\n}", "line 3: field b: the value is null"),
        ("a.json", "{\n\"a\": 1,\n\"b\": 2,\n}", "line 4: not JSON: expected a name in double quotes at column 1"),
        ("a.json", "{\n\"a\": 1,\n  \"b\": 0x2\n}", "line 3: not JSON: trailing characters at column 9"),
        ("a.json", "[{\"key\": 1, \"value\": 2},\n]", "line 2: not JSON: expected a value at column 1"),
        ("a.json", "[{\"key\": 1, \"value\": 2}\n{}]", "line 2: not JSON: expected `,` or `]` at column 1"),
        ("a.json", "[{\"key\": 1, \"value\": 2}", "the file ends; it may be truncated"),
        ("a.json", "[\n{\"key\": 1, \"value\": \"2}]", "line 2: not JSON: a quote or bracket in this value is never"),
    ] {
        let why = found(name, file.as_bytes(), "").await.unwrap_err();
        assert!(why.contains(part), "{file}: {why}");
    }
}

/// The output of etcdctl 3.4 for a plain, a binary, an empty and a leased value.
const ETCDCTL: &str = include_str!("etcdctl.json");

#[tokio::test]
async fn the_output_of_etcdctl_is_decoded() {
    let expected = owned([("/a", "1"), ("/bin", "\u{fffd}\0"), ("/empty", ""), ("/l", "x")]);
    let pretty = format!("{:#}", serde_json::from_str::<serde_json::Value>(ETCDCTL).unwrap());
    for file in [saved_forms(ETCDCTL), saved_forms(&pretty)].concat() {
        for options in ["", "--format etcd", "--format etcd-json"] {
            assert_eq!(pairs("keys.txt", &file, options).await, expected);
        }
    }
    assert_eq!(pairs("a.json", ETCDCTL.repeat(2).as_bytes(), "--from-line 7").await, expected[2..]);
    assert!(pairs("a.json", br#"{"header":{"revision":5,"raft_term":2}}"#, "").await.is_empty());
    assert_eq!(pairs("a.json", br#"{"header":{"revision":5}}"#, "").await, owned([("header", r#"{"revision":5}"#)]));
    let entry = format!(r#"{{"key":"L2E=","mod_revision":2,"value":"{}"}}"#, "eHh4".repeat(25_000));
    let larger_than_a_record = format!(r#"{{"kvs":[{}]}}"#, vec![entry; 50].join(","));
    assert_eq!(pairs("a.json", larger_than_a_record.as_bytes(), "").await.len(), 50);
}

#[tokio::test]
async fn undetected_output_of_etcdctl_gets_a_hint_of_its_format() {
    let piped = SourceFormat::of(Path::new("-"), None).await.unwrap_err();
    assert!(piped.advises(source::PIPE_HINT) && source::PIPE_HINT.contains("etcd-json"));
    let snapshot = SourceFormat::of(Path::new("-"), Some(SourceFormat::Etcd)).await.unwrap_err();
    assert!(snapshot.message().contains("--format etcd-json"), "{snapshot}");
    let why = found("a.jsonl", ETCDCTL.as_bytes(), "--format json").await.unwrap_err();
    assert!(why.contains("pass --format etcd-json"), "{why}");
}

#[tokio::test]
async fn data_that_the_output_of_etcdctl_lacks_is_reported() {
    for (file, part) in [
        (ETCDCTL, "1 leased key will not expire"),
        (r#"{"kvs":[{"key":"L2E=","mod_revision":"2","value":"MQ==","lease":"0"}],"more":true}"#, "--limit"),
        (r#"{"kvs":[{"key":"L2E=","mod_revision":2}]}"#, "--keys-only"),
    ] {
        let (_, warnings) = found_with_warnings("a.json", file.as_bytes(), "").await.unwrap();
        assert!(warnings.len() == 1 && warnings[0].contains(part), "{warnings:?}");
    }
}

#[tokio::test]
async fn edited_output_of_etcdctl_is_not_misread() {
    for (file, part) in [
        (r#"{"kvs":[{"key":"/a","mod_revision":2}]}"#, "entry 1: key is not in base64"),
        (r#"{"kvs":[{"key":"L2E=","mod_revision":2}"#, "truncated"),
        (r#"{"header":{"raft_term":2},"members":[]}"#, "not the output of"),
    ] {
        let why = found("a.json", file.as_bytes(), "--format etcd-json").await.unwrap_err();
        assert!(why.contains(part), "{file}: {why}");
    }
    let decoded = br#"[{"key":"/app","mod_revision":2,"value":"1"}]"#;
    assert_eq!(pairs("a.json", decoded, "").await, owned([("/app", "1")]));
}

#[tokio::test]
async fn json_that_resembles_the_output_of_etcdctl_is_stored_unchanged() {
    let ambiguous = br#"[{"key":"/app","mod_revision":2,"value":"true"}]"#;
    assert_eq!(pairs("a.json", ambiguous, "").await, owned([("/app", "true")]));
    let (_, warnings) = found_with_warnings("a.json", ambiguous, "").await.unwrap();
    assert!(warnings.iter().any(|warning| warning.contains("seems to be in base64")), "{warnings:?}");
    let entry = br#"{"header":{"raft_term":2},"key":"a","value":"1"}"#;
    assert_eq!(pairs("a.jsonl", entry, "").await, owned([("a", "1")]));
    let response = br#"{"header":{"raft_term":2}}"#;
    assert_eq!(pairs("a.json", response, "--format json").await, owned([("header", r#"{"raft_term":2}"#)]));
}
