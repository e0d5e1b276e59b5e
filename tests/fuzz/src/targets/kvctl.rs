//! kvctl's text formats: lines of the shell, of batches and of transactions, values of options, and imported files.

use clap::Parser as _;
use kv_proto::pin_id;
use kv_view::text::{put_json, show};
use kvctl::fuzzing::{Import, batch_write, is_lifetime, is_transaction_step, shell_words};

use crate::support::{Seeds, block_on, temporary_file, text, texts, utf16};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "kvctl",
    parsers: &[
        Parser { check: line, seeds: line_seeds },
        Parser {
            check: option,
            seeds: || texts(&["1h 30.5m", "2100-01-01T00:00:00Z", "read,write:k:p", "1.25", "ff"]),
        },
        Parser { check: |input| import("--format=csv", input), seeds: csv_seeds },
        Parser { check: |input| import("--format=csv --key-column=key", input), seeds: csv_seeds },
        Parser {
            check: |input| import("--format=csv --header-line=2 --encoding=shift_jis", input),
            seeds: || texts(&["t\nkey|value\na|1"]),
        },
        Parser { check: |input| import("--format=jsonl", input), seeds: json_seeds },
        Parser {
            check: |input| import("--format=json-object", input),
            seeds: || texts(&["{\n\"a\": 1.50,\n\"b\": {\"c\": [\"}\"]}\n}"]),
        },
        Parser {
            check: |input| import("--format=jsonl --key-column=id --from-line=2", input),
            seeds: || texts(&["\n{\"id\":1}"]),
        },
        Parser {
            check: resume_token,
            seeds: || texts(&["9f86d081.3.1a2b.1.1001.00000000000000ff", "1.3..32..0123456789abcdef"]),
        },
        Parser { check: pin, seeds: || texts(&["pin-3f9c01d27a6e84b5"]) },
    ],
    words: r"``` \u{ \x exists absent persist months years ns value_base64",
};

/// A word that kvctl prints in quotes, and a write that it prints as JSON, are read back unchanged.
fn line(input: &[u8]) -> Option<()> {
    let line = text(input)?;
    for word in shell_words(line).unwrap_or_default() {
        let printed = show(word.as_bytes());
        assert!(!printed.starts_with('"') || shell_words(&printed) == Some(vec![word]), "{printed}");
    }
    if let Some((key, Some(value))) = batch_write(line) {
        let mut object = serde_json::Map::new();
        put_json(&mut object, "key", &key);
        put_json(&mut object, "value", &value);
        assert_eq!(batch_write(&serde_json::to_string(&object).unwrap()), Some((key, Some(value))));
    }
    is_transaction_step(line).then_some(())
}

fn line_seeds() -> Seeds {
    texts(&[
        r#"put "a\x41\u{e9}\n" 'b'\''c' --ttl=1m"#,
        r#"put a\ b {"c": [1]}"#,
        r#"{"key_base64":"/w==","value":"v","ttl_ms":1}"#,
        r#"{"key":"k","value":"v","expires_ms":"4.102444800000E+12"}"#,
        r#"{"op":"del","key":"k"}"#,
        "is 6b dg==",
        "expire k 1s",
    ])
}

/// Tries the input as each kind of option value.
fn option(input: &[u8]) -> Option<()> {
    let value = text(input)?;
    let accepted = [
        is_lifetime(value),
        kv_view::access::parse_grant(value).is_ok(),
        kv_proto::placement::parse_weight(value).is_ok(),
        value.parse::<kv_proto::ids::LeaseId>().is_ok(),
    ];
    accepted.contains(&true).then_some(())
}

/// A token reads back as it is printed.
fn resume_token(input: &[u8]) -> Option<()> {
    let reprint = |token: &str| {
        let option = format!("--resume-token={token}");
        Import::try_parse_from(["import", "-", option.as_str()]).ok()?.resume_token()
    };
    let printed = reprint(text(input)?)?;
    assert_eq!(reprint(&printed), Some(printed));
    Some(())
}

/// A pin id reads back as it is printed, and is never 0, which stands for no pin.
fn pin(input: &[u8]) -> Option<()> {
    let id = pin_id::parse(text(input)?).ok()?;
    assert_ne!(id, 0);
    assert_eq!(pin_id::parse(&pin_id::format(id)), Ok(id));
    Some(())
}

/// Records come in the order of their lines, which `--from-line` relies on, and these lines exist.
pub(super) fn import(options: &str, input: &[u8]) -> Option<()> {
    let (_directory, path) = temporary_file("input", input);
    let import = Import::parse_from(["import", path.to_str().unwrap()].into_iter().chain(options.split(' ')));
    let lines: Vec<u64> = block_on(import.records())?.iter().map(|(line, ..)| *line).collect();
    let line_ends = input.iter().filter(|byte| matches!(byte, b'\r' | b'\n')).count() as u64;
    assert!(lines.is_sorted() && (1..=line_ends + 1).contains(lines.last()?), "{lines:?}");
    Some(())
}

fn csv_seeds() -> Seeds {
    let mut seeds = texts(&[
        "key,value,key_base64,expires_ms\r\na,\"b\n\"\"c\",,\"4,102,444,800,000\"\r\n'=1,2,PTE=,\r\n",
        "key,value,ttl,expires_at\na,1,1 day 01:00:00,\nb,2,,2100-01-01 00:00:00.5+01\n",
        "sep=;\nTitle\n\nKey; Value\na; 1\nTotal; 1\n",
    ]);
    seeds.push(utf16("key\tvalue\na\t1\n"));
    seeds
}

fn json_seeds() -> Seeds {
    let object = r#"{"key":"k","value":"v"}"#;
    let files = [format!("{object}\r\n# c\nput a 1\n"), format!("[{object},\n{object}]\n")];
    files.into_iter().flat_map(|file| [utf16(&file), file.into()]).collect()
}
