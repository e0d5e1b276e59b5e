//! A mirror's table in PostgreSQL always equals a snapshot of its keyspace, and keeps advancing when a mirror, a node
//! or the server fails. Binary keys and values are preserved, and tables of other owners are never changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::Client;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::bank::{Bank, Placement};
use kv_tests::servers::postgres::Postgres;
use kv_tests::{gate, wait};
use kv_tier::choose;
use kv_workloads::recorder::Recorder;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::timeout;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Keys with their values and versions.
type Entries = BTreeMap<String, (String, String)>;

async fn keyspace(client: &Client) -> Result<Entries> {
    let entries: Vec<_> = client.scan().stream().try_collect().await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let entries = entries.iter().map(|entry| (text(&entry.key), (text(&entry.value), entry.version.0.to_string())));
    Ok(entries.collect())
}

async fn table(postgres: &Postgres, name: &str) -> Result<Entries> {
    let rows = postgres.rows(&format!("SELECT key, value, version FROM {name}")).await?;
    let rows = rows.into_iter().map(|row| {
        let mut fields = row.into_iter().map(Option::unwrap_or_default);
        Some((fields.next()?, (fields.next()?, fields.next()?)))
    });
    rows.collect::<Option<_>>().context("three columns")
}

async fn await_equal(client: &Client, postgres: &Postgres, name: &str) -> Result<()> {
    wait::until(&format!("{name} to equal the keyspace"), CATCH_UP_TIMEOUT, || async {
        let (wanted, found) = (keyspace(client).await?, table(postgres, name).await?);
        ensure!(found == wanted, "{} rows of {} keys", found.len(), wanted.len());
        Ok(())
    })
    .await
}

fn mirror(cluster: &Cluster, postgres: &Postgres, options: &[&str]) -> Result<Child> {
    let url = postgres.url();
    kvctl::start(&cluster.endpoints(), &[&["mirror", &url, "--interval", "100ms"], options].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_reader_sees_a_partial_transaction_while_mirrors_fail_over() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().shards(3)).await?;
    let client = cluster.client().await?;
    let (recorder, ended) = (Arc::new(Recorder::new(kv_tier::seed())), Arc::new(AtomicBool::new(false)));
    for group in 0..choose(1, 10) {
        let keys = (0..2000).map(|key| format!("other{group}/{key}"));
        for part in keys.fold(client.batch(), |batch, key| batch.put(key, "1")).spread().await? {
            part.result?;
        }
    }
    let bank = Bank::open(&client, &recorder, Placement::AllShards, 8).await?;
    let mut running = JoinSet::new();
    for _ in 0..3 {
        running.spawn(bank.clone().work(client.clone(), Arc::clone(&recorder), gate::pace(), Arc::clone(&ended)));
    }
    let sum = "SELECT sum(split_part(value, ' ', 1)::int), max(version) FROM \"default\" WHERE key LIKE 'bank:%'";
    let (mut first, mut second) = (mirror(&cluster, &postgres, &[])?, mirror(&cluster, &postgres, &[])?);
    let table_exists = "SELECT to_regclass('\"default\"') IS NOT NULL";
    wait::until("the table", CATCH_UP_TIMEOUT, || async {
        ensure!(postgres.value(table_exists).await?.as_deref() == Some("t"), "the table does not exist");
        Ok(())
    })
    .await?;
    for _ in 0..choose(2, 6) {
        let changes = timeout(CATCH_UP_TIMEOUT, async {
            let mut seen = BTreeSet::new();
            while seen.len() < 5 {
                gate::throttle().await;
                let rows = postgres.rows(sum).await?;
                // The table shows no row until the initial copy is complete.
                let [Some(sum), version] = rows.first().context("a row")?.as_slice() else { continue };
                ensure!(sum == "800", "the accounts total {sum}");
                seen.insert(version.clone());
            }
            Ok(())
        });
        changes.await.context("the table does not change")??;
        // The remaining mirror continues, whichever of the two was writing.
        first.kill().await?;
        first = std::mem::replace(&mut second, mirror(&cluster, &postgres, &[])?);
    }
    ended.store(true, Ordering::Relaxed);
    while let Some(one) = running.join_next().await {
        one?;
    }
    await_equal(&client, &postgres, "\"default\"").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn binary_keys_and_values_are_mirrored_and_deleted_keys_lose_their_rows() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let client = cluster.client().await?;
    let tables: Vec<_> = ["text", "json", "bytea"].into_iter().zip(NAMES).collect();
    postgres.rows("CREATE SCHEMA odd").await?;
    let mut mirrors = Vec::new();
    let start = |(values, table): &(&str, &str)| mirror(&cluster, &postgres, &["--as", values, "--table", table]);
    let values: [(&[u8], &[u8]); 9] = [
        (b"quotes", b"it's \"\\x\" {a,b} NULL \t\r\n"),
        ("emoji \u{1f980}".as_bytes(), "\u{1f980}".as_bytes()),
        (b"nul", b"a\0b"),
        (b"\xff\0", b"\xff\0"),
        (b"\\xff00", b"looks like the one before"),
        (b"empty", b""),
        (b"json", br#"{"name": "Ann", "n": [1, 0.10]}"#),
        (b"json nul", br#"{"name": "\u0000"}"#),
        (b"null", b"null"),
    ];
    for (key, value) in values {
        client.put(key, value).await?;
    }
    client.put("long".repeat(1000), "no row").await?;
    let written = Instant::now();
    client.put("hour", "1").ttl(Duration::from_secs(3600)).await?;
    for table in &tables {
        mirrors.push(start(table)?);
    }
    await_row_count(&postgres, 10).await?;
    for (key, value) in values {
        client.put(key, value).await?;
    }
    client.put("soon", "1").await?;
    client.put("deleted", "1").await?;
    await_row_count(&postgres, 12).await?;
    client.delete("deleted").await?;
    client.expire("soon", Duration::from_millis(100)).await?;
    await_row_count(&postgres, 10).await?;

    // A value that the `value` column cannot hold is in `raw`, byte for byte.
    let [text, json, bytes] = NAMES;
    let all = |value: &str, table: &str| format!("SELECT encode({value}, 'hex') FROM {table} ORDER BY key");
    let wanted = postgres.rows(&all("value", bytes)).await?;
    ensure!(wanted == postgres.rows(&all("coalesce(convert_to(value, 'UTF8'), raw)", text)).await?);
    let is_raw = |table: &str| format!("SELECT string_agg(key, ',' ORDER BY key) FROM {table} WHERE value IS NULL");
    ensure!(postgres.value(&is_raw(text)).await?.as_deref() == Some("\\xff00,nul"));
    let not_json = "\\x5c7866663030,\\xff00,emoji \u{1f980},empty,json nul,nul,quotes";
    ensure!(postgres.value(&is_raw(json)).await?.as_deref() == Some(not_json));
    let name = "SELECT (value->>'name') || (value->'n'->>1) FROM json WHERE key = 'json'";
    ensure!(postgres.value(name).await?.as_deref() == Some("Ann0.10"));
    let ends = "SELECT extract(epoch FROM expires_at - now())::int FROM json WHERE expires_at IS NOT NULL";
    let left: u64 = postgres.value(ends).await?.context("an expiry time")?.parse()?;
    ensure!(left < 3700 && left + written.elapsed().as_secs() >= 3590, "{left} s of an hour are left");

    // No mirror runs during the restart, and the node keeps no record of the changes before it.
    mirrors.clear();
    client.delete("quotes").await?;
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    client.put("new", "1").await?;
    client.put("newer", "1").await?;
    let start = |(_, table): &(&str, &str)| mirror(&cluster, &postgres, &["--table", table]);
    for table in &tables {
        mirrors.push(start(table)?);
    }
    await_row_count(&postgres, 11).await?;
    drop(mirrors);
    cluster.finish().await
}

/// The SQL names of the tables for text, JSON and binary values.
const NAMES: [&str; 3] = ["odd.\"My \"\"table\"\"; --\"", "json", "bytes"];

async fn await_row_count(postgres: &Postgres, rows: usize) -> Result<()> {
    for table in NAMES {
        wait::until(&format!("{rows} rows in {table}"), CATCH_UP_TIMEOUT, || async {
            let found = postgres.value(&format!("SELECT count(*) FROM {table}")).await?.unwrap_or_default();
            ensure!(found == rows.to_string(), "the table has {found} rows");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_refuses_foreign_tables_and_waits_for_a_crashed_server() -> Result<()> {
    let Some(mut postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let client = cluster.client().await?;
    let (endpoints, url) = (cluster.endpoints(), postgres.url());
    client.put("a", "1").await?;
    postgres
        .rows("CREATE TABLE other (key text, value text, raw bytea, version bigint, expires_at timestamptz)")
        .await?;
    postgres.rows("INSERT INTO other VALUES ('mine', '1')").await?;
    let refused = kvctl::expect(&endpoints, &["mirror", &url, "--table", "other"], 1).await?;
    ensure!(refused.stderr.contains("not a mirror") && refused.stderr.contains("--table"), "{refused:?}");
    ensure!(postgres.rows("SELECT key FROM other").await? == [[Some("mine".to_owned())]]);
    let wrong = url.replace("kv:", "kv:not");
    let refused = kvctl::expect(&endpoints, &["mirror", &wrong], 1).await?;
    ensure!(refused.stderr.contains("password authentication failed"), "{refused:?}");

    let following = mirror(&cluster, &postgres, &["--table", "own"])?;
    await_equal(&client, &postgres, "own").await?;
    kvctl::expect(&endpoints, &["keyspace", "create", "second"], 0).await?;
    let refused = kvctl::expect(&endpoints, &["-k", "second", "mirror", &url, "--table", "own"], 1).await?;
    ensure!(refused.stderr.contains("mirrors keyspace default"), "{refused:?}");
    let refused = kvctl::expect(&endpoints, &["mirror", &url, "--table", "own", "--as", "json"], 1).await?;
    ensure!(refused.stderr.contains("are text"), "{refused:?}");

    postgres.crash().await?;
    client.put("b", "2").await?;
    client.delete("a").await?;
    postgres.start_again().await?;
    await_equal(&client, &postgres, "own").await?;

    let mut orphaned = mirror(&cluster, &postgres, &["-k", "second"])?;
    wait::until("a table", CATCH_UP_TIMEOUT, || async { postgres.rows("SELECT FROM second").await }).await?;
    kvctl::expect(&endpoints, &["keyspace", "delete", "second", "--yes"], 0).await?;
    ensure!(
        timeout(CATCH_UP_TIMEOUT, orphaned.wait())
            .await
            .context("the mirror of the deleted keyspace did not exit")??
            .code()
            == Some(1)
    );
    drop(following);
    cluster.finish().await
}
