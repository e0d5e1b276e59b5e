use clap::Parser;
use serde_json::json;

use super::*;

mod documents;
mod expiry;
mod titles;

const BREAK: &str = "two\nlines; with \"quotes\",\tand a tab | bar";

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: ImportArgs,
}

type Entry = (String, String, Option<u64>);

/// What a file holds, by the options of a command line: entries with their places, or what is wrong.
async fn found(name: &str, bytes: &[u8], options: &str) -> Result<Vec<(u64, Entry)>, String> {
    found_with_warnings(name, bytes, options).await.map(|(entries, _)| entries)
}

async fn found_with_warnings(
    name: &str,
    bytes: &[u8],
    options: &str,
) -> Result<(Vec<(u64, Entry)>, Vec<String>), String> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(name);
    std::fs::write(&file, bytes).unwrap();
    let words = ["import", file.to_str().unwrap()].into_iter().chain(options.split_whitespace());
    let args = Line::try_parse_from(words).unwrap().args;
    let source = SourceFormat::of(&args.file, args.file_format).await.map_err(|failure| failure.to_string())?;
    let (mut chunks, reader) = begin_reading(source.locator(Path::new(name)), args.from_line, move |sink| {
        read_file(args, source, Encodings::default(), sink)
    });
    let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
    let mut entries = Vec::new();
    let mut warnings = Vec::new();
    while let Some(chunk) = chunks.recv().await {
        warnings.extend(chunk.warnings);
        for found in chunk.found {
            let record = found.map_err(|fault| fault.failure.to_string())?;
            entries.push((record.position, (text(record.key), text(record.value), record.expires_ms)));
        }
    }
    reader.await.unwrap().map_err(|failure| failure.to_string())?;
    Ok((entries, warnings))
}

fn expected() -> Vec<Entry> {
    let entry = |key: &str, value: &str, end| (key.to_owned(), value.to_owned(), end);
    vec![
        entry("a", "007", None),
        entry("b", BREAK, Some(4_102_444_800_000)),
        entry("é", "=SUM(A1)", None),
        entry("d", "1e5", None),
        entry("e", "", None),
    ]
}

/// Returns the same entries as a table with these separators, line ends and columns.
fn table(separator: char, end: &str, columns: [&str; 4]) -> String {
    let mut rows = vec![columns.map(str::to_owned)];
    rows.extend(expected().into_iter().map(|(key, value, end)| {
        let quoted = if value.contains('"') { format!("\"{}\"", value.replace('"', "\"\"")) } else { value };
        let cells = [key, quoted, end.map_or_else(String::new, |end| end.to_string()), "note".to_owned()];
        let cell = |name: &str| match name.trim().to_lowercase().as_str() {
            "key" => cells[0].clone(),
            "value" => cells[1].clone(),
            "expires_ms" => cells[2].clone(),
            _ => cells[3].clone(),
        };
        columns.map(cell)
    }));
    rows.iter().map(|cells| cells.join(&separator.to_string()) + end).collect()
}

const COLUMNS: [&str; 4] = ["key", "value", "expires_ms", "note"];

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

#[tokio::test]
async fn a_table_reads_the_same_however_a_spreadsheet_saves_it() {
    let clean = table(',', "\n", COLUMNS);
    let marked = format!("\u{feff}{clean}");
    let mut files = vec![
        clean.clone().into_bytes(),
        clean.trim_end().to_owned().into_bytes(),
        marked.clone().into_bytes(),
        utf16(&marked, u16::to_le_bytes),
        utf16(&marked, u16::to_be_bytes),
        utf16(&clean, u16::to_le_bytes),
        format!("\n{clean}\n\n,,,\n").into_bytes(),
        format!("sep=;\r\n{}", table(';', "\r\n", COLUMNS)).into_bytes(),
        table(',', "\n", ["note", " Value ", "KEY", " Expires_MS"]).into_bytes(),
        // As people type it.
        table(',', "\n", COLUMNS)
            .replace(",\"", ", \"")
            .replace("key,value,", "key, value, ")
            .replace(",note", ", note")
            .into(),
    ];
    for separator in [';', '\t', '|'] {
        files.extend(["\n", "\r\n", "\r"].map(|end| table(separator, end, COLUMNS).into_bytes()));
    }
    for file in files {
        let entries = found("a.csv", &file, "").await;
        let entries: Vec<Entry> = entries.unwrap().into_iter().map(|(_, entry)| entry).collect();
        assert_eq!(entries, expected(), "{}", String::from_utf8_lossy(&file));
    }
}

#[tokio::test]
async fn a_record_is_identified_by_its_first_line() {
    for end in ["\n", "\r\n", "\r"] {
        let file = table(',', end, COLUMNS).replacen(end, &format!("{end}{end}"), 1);
        let entries = found("a.csv", file.as_bytes(), "").await.unwrap();
        let locator: Vec<u64> = entries.iter().map(|(position, _)| *position).collect();
        assert_eq!(locator, [3, 4, 6, 7, 8], "{end:?}");
        assert_eq!(found("a.csv", file.as_bytes(), "--from-line 6").await.unwrap(), entries[2..], "{end:?}");
    }
}

#[tokio::test]
async fn a_foreign_table_is_read_by_its_columns() {
    let file = b"Id;Name;Age\n007;Ann;30\n8;Bob;\n";
    let entry = |position, key: &str, value: &str| (position, (key.to_owned(), value.to_owned(), None));
    let rows = [(2, r#"{"Id":"007","Name":"Ann","Age":"30"}"#), (3, r#"{"Id":"8","Name":"Bob","Age":""}"#)];
    let rows = [entry(rows[0].0, "007", rows[0].1), entry(rows[1].0, "8", rows[1].1)];
    assert_eq!(found("a.csv", file, "--key-column id").await.unwrap(), rows);
    let names = [entry(2, "007", "Ann"), entry(3, "8", "Bob")];
    assert_eq!(found("a.csv", file, "--key-column id --value-column name").await.unwrap(), names);
    let lines = b"{\"id\":7,\"n\":1.50}\n";
    assert_eq!(found("a.jsonl", lines, "--key-column id").await.unwrap(), [entry(1, "7", r#"{"id":7,"n":1.50}"#)]);
    assert_eq!(found("a.jsonl", lines, "--key-column id --value-column n").await.unwrap(), [entry(1, "7", "1.50")]);
    let file = b"a,1\nb,2\n";
    assert_eq!(found("a.csv", file, "--columns key,value").await.unwrap(), [entry(1, "a", "1"), entry(2, "b", "2")]);
    let latin = b"key,value\na,\xe9\n";
    assert_eq!(found("a.csv", latin, "--encoding windows-1252").await.unwrap(), [entry(2, "a", "é")]);
}

#[tokio::test]
async fn json_is_read_as_lines_and_as_a_list() {
    let object = |(key, value, end): &Entry| json!({ "key": key, "value": value, "expires_ms": end }).to_string();
    let objects: Vec<String> = expected().iter().map(object).collect();
    let list = |between: &str| format!("[\n{}\n]\n", objects.join(between));
    let files = [objects.join("\n"), format!("\u{feff}{}\n\n", objects.join("\r\n")), list(",\n"), list("\n,")];
    for file in &files {
        let entries = found("a.json", file.as_bytes(), "").await.unwrap();
        assert_eq!(entries.into_iter().map(|(_, entry)| entry).collect::<Vec<_>>(), expected(), "{file}");
    }
    let locator: Vec<u64> = found("a.json", files[2].as_bytes(), "").await.unwrap().iter().map(|(at, _)| *at).collect();
    assert_eq!(locator, [2, 3, 4, 5, 6]);
    assert_eq!(found("a.json", utf16(&files[2], u16::to_le_bytes).as_slice(), "").await.unwrap().len(), 5);
}

#[tokio::test]
async fn a_table_of_a_database_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.db");
    let database = rusqlite::Connection::open(&file).unwrap();
    database.execute_batch("CREATE TABLE users (id INTEGER, name TEXT); INSERT INTO users VALUES (7, '007')").unwrap();
    let users = std::fs::read(&file).unwrap();
    let entry = |key: &str, value: &str| vec![(1, (key.to_owned(), value.to_owned(), None))];
    // Known by its first bytes.
    assert_eq!(found("a.backup", &users, "--key-column id").await.unwrap(), entry("7", r#"{"id":7,"name":"007"}"#));
    database.execute_batch("CREATE TABLE other (key, value); INSERT INTO other VALUES ('a', 1.5)").unwrap();
    let two = std::fs::read(&file).unwrap();
    assert!(found("a.db", &two, "").await.unwrap_err().contains("holds 2 tables: other and users"));
    assert_eq!(found("a.db", &two, "--table other").await.unwrap(), entry("a", "1.5"));
}

#[tokio::test]
async fn a_view_may_use_virtual_tables_and_full_text_queries() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.db");
    let schema = r#"
        CREATE VIRTUAL TABLE notes USING fts5 (body);
        INSERT INTO notes VALUES ('{"a": "b"}');
        CREATE VIEW fields AS SELECT upper(key) AS key, body ->> key AS value FROM notes, json_each(body);
        CREATE VIEW matches AS SELECT 'k' AS key, highlight(notes, 0, '<', '>') AS value FROM notes WHERE notes MATCH 'b';"#;
    rusqlite::Connection::open(&file).unwrap().execute_batch(schema).unwrap();
    let bytes = std::fs::read(&file).unwrap();
    assert_eq!(found("a.db", &bytes, "--table fields").await.unwrap(), [(1, ("A".to_owned(), "b".to_owned(), None))]);
    let matches = found("a.db", &bytes, "--table matches").await.unwrap();
    assert_eq!(matches, [(1, ("k".to_owned(), r#"{"a": "<b>"}"#.to_owned(), None))]);
}

#[tokio::test]
async fn dumps_of_other_stores_are_recognised_by_their_first_bytes() {
    let files = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../dumps/tests/files");
    for (file, name) in [("redis-7.0.rdb", "a.rdb"), ("etcd-3.4.db", "a.db")] {
        let dump = std::fs::read(files.join(file)).unwrap();
        // Leases begin anew whenever a snapshot is read.
        let keys = async |options| {
            let entries = found(name, &dump, options).await.unwrap();
            entries.into_iter().map(|(position, (key, ..))| (position, key)).collect::<Vec<_>>()
        };
        let all = keys("").await;
        assert!(all.len() > 2, "{file}: {all:?}");
        assert_eq!(keys("--from-line 3").await, all[2..]);
    }
}

#[tokio::test]
async fn an_invalid_record_is_reported_with_its_line() {
    let long = format!("key,value\na,b\nc,\"{}", "x,y\n".repeat(3 << 20));
    for (name, file, part) in [
        ("a.csv", "a,b\nc,d\n", "line 1: no column is called key; the columns are: a, b"),
        ("a.csv", "", "is empty"),
        ("a.csv", "key,value\na,b\nc\n", "line 3: there is no value"),
        ("a.csv", "key,value\na,b\n\nc,d,e\n", "line 4: the row has 3 cells for 2 columns"),
        ("a.csv", "key,value\na,b\nc,\"d\ne,f\n", "line 3: a quote in this row is never closed"),
        ("a.csv", &long, "line 3: the record is too long: a quote"),
        (
            "a.jsonl",
            "{\"key\":\"a\",\"value\":\"b\"}\n{\"op\":\"del\",\"key\":\"a\"}\n",
            "line 2: the line deletes a key",
        ),
        ("a.jsonl", "put a b\ndel a\n", "line 2: the line deletes a key"),
        ("a.json", "[{\"key\":\"a\",\"value\":\"b\"},\n{\"key\":\"a\"}]", "line 2: value is missing"),
        ("a.json", "[{\"key\":\"a\",\"value\":\"b\"},\n{\"key\":a}]", "line 2: not JSON: expected value at column 8"),
        ("a.json", "[{\"key\":\"a\",\"value\":\"b\"}]\n[]\n", "line 1: unexpected data after the array"),
        ("a.json", "[1]", "line 1: each entry must be an object"),
        ("a.xlsx", "PK\x03\x04", "save the sheet as CSV"),
        ("a.backup", "key,value", "cannot infer the format"),
    ] {
        let why = found(name, file.as_bytes(), "").await.unwrap_err();
        assert!(why.contains(part), "{name} {file:.60}: {why}");
    }
    let latin = found("a.csv", b"key,value\na,\xe9\n", "").await.unwrap_err();
    assert!(latin.contains("line 2: not UTF-8") && latin.contains("--encoding windows-1252"), "{latin}");
}
