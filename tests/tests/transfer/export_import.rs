//! `kvctl import` restores every byte and every expiry that `kvctl export` writes, in each format. An import stops at
//! an invalid line, and can be resumed.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, TimeToLive};
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use serde_json::{Value, json};

/// More entries than one group of writes holds.
const ENTRIES: u32 = 5000;

const HOUR: Duration = Duration::from_secs(3600);

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

async fn entries(client: &Client, keyspace: &str) -> Result<Entries> {
    let entries: Vec<_> = client.keyspace(keyspace).scan().stream().try_collect().await?;
    Ok(entries.into_iter().map(|entry| (entry.key.to_vec(), entry.value.to_vec())).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_format_round_trips_and_an_import_stops_at_an_invalid_line() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(kv_tier::choose(1, 3))).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let mut batch = client.batch();
    for number in 0..ENTRIES {
        // Half of the keys and most of the values are binary.
        let key = if number % 2 == 0 { format!("key{number}").into_bytes() } else { number.to_be_bytes().to_vec() };
        batch = batch.put([b"k", &key[..]].concat(), (number * 40_503).to_le_bytes().to_vec());
    }
    batch.put("lines", "a \"b\",\r\n007;\t").put("empty", "").put_for("hour", "v", HOUR).spread().await?;
    let all = entries(&client, "default").await?;
    ensure!(all.len() == ENTRIES as usize + 3, "{} entries", all.len());

    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name).display().to_string();
    for format in ["jsonl", "csv", "tsv", "sqlite"] {
        let file = path(&format!("all.{format}"));
        expect(&endpoints, &["export", &file], 0).await?;
        expect(&endpoints, &["export", &file], 2).await.context("the export replaced an existing file")?;
        expect(&endpoints, &["keyspace", "create", format, "--shards", "3"], 0).await?;
        expect(&endpoints, &["-k", format, "import", &file, "--dry-run"], 0).await?;
        ensure!(entries(&client, format).await?.is_empty(), "a dry run wrote from {format}");
        expect(&endpoints, &["-k", format, "import", &file], 0).await?;
        ensure!(entries(&client, format).await? == all, "the entries differ after a round trip through {format}");
        let left = client.keyspace(format).ttl("hour").await?;
        ensure!(matches!(left, Some(TimeToLive::Left(left)) if left <= HOUR && left > HOUR / 2), "{format}: {left:?}");
    }

    let wrong = path("wrong.jsonl");
    let text = fs::read_to_string(path("all.jsonl"))?;
    let lines: Vec<&str> = text.lines().collect();
    let (before, after) = lines.split_at(4500);
    fs::write(&wrong, [&before.join("\n"), "{\"key\": 7}", &after.join("\n")].join("\n"))?;
    expect(&endpoints, &["keyspace", "create", "wrong", "--shards", "3"], 0).await?;
    let ran = expect(&endpoints, &["-k", "wrong", "import", &wrong], 2).await?;
    ensure!(ran.stderr.contains("line 4501") && ran.stderr.contains("--from-line 4097"), "{}", ran.stderr);
    let written = entries(&client, "wrong").await?.len();
    ensure!(written == 4096, "{written} entries were written");
    fs::write(&wrong, text)?;
    expect(&endpoints, &["-k", "wrong", "import", &wrong, "--from-line", "4097"], 0).await?;
    ensure!(entries(&client, "wrong").await? == all, "the resumed import is incomplete");

    let added = path("added.csv");
    fs::write(&added, "Key;Value\r\nempty;other\r\nnew;1\r\n")?;
    expect(&endpoints, &["-k", "wrong", "import", &added, "--if-absent"], 0).await?;
    let now = entries(&client, "wrong").await?;
    ensure!(now.get(&b"empty"[..]) == all.get(&b"empty"[..]) && now.contains_key(&b"new"[..]));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn import_batch_and_txn_files_set_ttls_and_report_ignored_fields() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("a.jsonl").display().to_string();
    for command in ["import", "batch", "txn"] {
        let (by_ttl, by_time) = (format!("{command}/ttl"), format!("{command}/at"));
        let first = json!({ "key": by_ttl, "value": 1, "ttl": "1h", "owner": "ann" });
        let second = json!({ "key": by_time, "value": 2, "expires_at": "2100-01-01T00:00:00Z", "owner": "bob" });
        fs::write(&file, format!("{first}\n{second}\n"))?;
        let ran = expect(&endpoints, &[command, &file], 0).await?;
        ensure!(ran.stderr.matches("ignored field: owner").count() == 1, "{ran:?}");
        let left = client.ttl(by_ttl).await?;
        ensure!(matches!(left, Some(TimeToLive::Left(left)) if left <= HOUR && left > HOUR / 2), "{left:?}");
        let exported = expect(&endpoints, &["export", "-", "--format", "jsonl", "--prefix", &by_time], 0).await?;
        ensure!(exported.stdout.contains("4102444800000"), "{exported:?}");
    }
    for command in [&["import"][..], &["import", "--dry-run"], &["batch"], &["txn"]] {
        let ran = expect(&endpoints, &[command, &[file.as_str(), "-o", "json"]].concat(), 0).await?;
        let result: Value = serde_json::from_str(&ran.stdout)?;
        let warnings = result.get("warnings").and_then(Value::as_array).context("no warnings")?;
        ensure!(matches!(warnings.as_slice(), [only] if only.to_string().contains("ignored field: owner")), "{ran:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_array_on_one_line_is_written_in_order_and_resumes_on_that_line() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("a.json").display().to_string();
    // Exactly three groups of writes, so that none is pending when the syntax error is found.
    let objects: Vec<String> = (0..3 * 4096).map(|n| format!(r#"{{"key":"{}","value":"{n}"}}"#, n % 8192)).collect();
    fs::write(&file, format!("[{} x]", objects.join(",")))?;
    let ran = expect(&endpoints, &["import", &file], 2).await?;
    ensure!(ran.stderr.contains("--from-line 1"), "{ran:?}");
    let written = entries(&client, "default").await?;
    ensure!(written.len() == 8192 && written.get(&b"0"[..]).is_some_and(|value| value == b"8192"));
    cluster.finish().await
}
