//! Tools treat a Redis key as one whole value, or refuse the operation. They never copy or change only some of its
//! rows.
//!
//! The tests cover restore, export, import, row writes, REST, doctor, replicate and mirror.
//!
//! Not here: their interleavings with the sweep, which takes half a minute on a node (kv-values, `sweep/model`).

use std::fs;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::latest::admin::{KeyspaceLink, LinkRole, ListKeyspacesRequest, UpdateKeyspaceRequest};
use kv_client::{Client, Entry, Reply};
use kv_proto::pb::redis::v1::redis_service_client::RedisServiceClient;
use kv_proto::pb::redis::v1::{Command, ExecuteRequest};
use kv_proto::redis_rows::Sort;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::servers::postgres::Postgres;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::json;
use tempfile::TempDir;

/// Elements of a collection: enough for two levels of pages.
const ELEMENTS: usize = 1500;

/// One Redis database of a cluster, and a directory for files.
struct Database {
    client: Client,
    endpoints: Vec<String>,
    number: u32,
    name: String,
    directory: TempDir,
}

impl Database {
    async fn open(cluster: &Cluster, number: u32) -> Result<Self> {
        let (client, endpoints, directory) = (cluster.client().await?, cluster.endpoints(), tempfile::tempdir()?);
        Ok(Self { client, endpoints, number, name: format!("redis{number}"), directory })
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    async fn run(&self, line: &str) -> Result<Reply> {
        let redis = self.client.redis(self.number).timeout(HANG_TIMEOUT);
        redis.execute(line.split(' ')).await.with_context(|| format!("{line:.40}"))
    }

    /// Runs kvctl on the database's keyspace.
    async fn kvctl(&self, line: &str, code: i32) -> Result<CommandOutput> {
        self.kvctl_in(&self.name, line, code).await
    }

    async fn kvctl_in(&self, keyspace: &str, line: &str, code: i32) -> Result<CommandOutput> {
        let arguments: Vec<&str> = ["-k", keyspace].into_iter().chain(line.split(' ')).collect();
        kvctl::expect(&self.endpoints, &arguments, code).await
    }

    /// Creates the large collections `user:hash`, `user:list` and `user:renamed`, and some small values.
    async fn fill(&self) -> Result<()> {
        let pairs: String = (0..ELEMENTS).map(|number| format!(" {number} {number:0100}")).collect();
        for command in ["HSET user:hash", "RPUSH user:list", "SADD elsewhere"] {
            self.run(&format!("{command}{pairs}")).await?;
        }
        for line in ["RENAME elsewhere user:renamed", "EXPIRE user:list 7200", "HSET user:small a b", "SET other x"] {
            self.run(line).await?;
        }
        Ok(())
    }

    /// The content of the collections that `fill` creates, below a prefix.
    async fn content(&self, prefix: &str) -> Result<Vec<Reply>> {
        let mut replies = Vec::new();
        for line in ["HGETALL @hash", "LRANGE @list 0 -1", "SMEMBERS @renamed", "HGETALL @small"] {
            replies.push(self.run(&line.replace('@', prefix)).await?);
        }
        Ok(replies)
    }

    async fn rows(&self, prefix: Bytes) -> Result<Vec<Entry>> {
        Ok(self.client.keyspace(&self.name).scan().prefix(prefix).stream().try_collect().await?)
    }
}

/// A line of an export file.
fn line(entry: &Entry) -> String {
    json!({ "key_base64": STANDARD.encode(&entry.key), "value_base64": STANDARD.encode(&entry.value) }).to_string()
        + "\n"
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_export_and_import_copy_whole_redis_values() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    for number in 1..=3 {
        cluster.create_database(number).await?;
    }
    restores_replace_whole_values(&Database::open(&cluster, 0).await?).await.context("restore")?;
    exports_hold_whole_values(&Database::open(&cluster, 1).await?).await.context("export")?;
    files_of_rows_still_work(&Database::open(&cluster, 2).await?).await.context("files of earlier versions")?;
    let address = cluster.node(1).http_address();
    scripts_are_copied_but_are_not_keys(&Database::open(&cluster, 3).await?, &address).await.context("scripts")?;
    cluster.finish().await
}

async fn scripts_are_copied_but_are_not_keys(db: &Database, address: &str) -> Result<()> {
    db.run("SET only key").await?;
    db.run("SCRIPT LOAD return(1)").await?;
    db.run("EVAL return(2) 0").await?;
    let ran = db.kvctl("scan", 0).await?;
    ensure!(ran.stdout.contains("only") && !ran.stdout.contains("return"), "{ran:?}");
    ensure!(db.kvctl("scan --count", 0).await?.stdout.trim() == "1");
    let (status, body) = http::get(address, &format!("/v1/keyspaces/{}/keys", db.name)).await?;
    ensure!(status == 200 && body.contains("only") && !body.contains("return"), "{status} {body}");

    let file = db.path("scripts.jsonl");
    let ran = db.kvctl(&format!("export {file}"), 0).await?;
    ensure!(ran.stdout.starts_with("1 entry"), "scripts are counted as keys: {ran:?}");
    db.run("SCRIPT FLUSH").await?;
    db.kvctl(&format!("import {file}"), 0).await?;
    ensure!(db.rows(Sort::Script.prefix()).await?.len() == 2, "the export lacks the scripts");

    // In another keyspace, a key with the prefix of a script is a user's key.
    db.kvctl_in("default", "--key-encoding hex put ff7300 binary", 0).await?;
    ensure!(db.kvctl_in("default", "scan", 0).await?.stdout.contains("binary"));
    Ok(())
}

async fn restores_replace_whole_values(db: &Database) -> Result<()> {
    let target = db.path("backups");
    db.kvctl("keyspace create redis0 --shards 2 --retention 1h", 0).await?;
    db.fill().await?;
    db.kvctl(&format!("backup create {target}"), 0).await?;
    db.run("HSET user:hash 7 changed").await?;
    db.kvctl(&format!("backup create {target} --incremental"), 0).await?;
    let expected = db.content("user:").await?;

    // The renamed hash keeps the pages that the backup has under the old name.
    db.run("RENAME user:hash moved").await?;
    db.run("HSET moved new field").await?;
    db.run("LTRIM user:list 0 0").await?;
    let moved = db.run("HGETALL moved").await?;
    db.kvctl(&format!("backup restore {target} --overwrite"), 0).await?;
    ensure!(db.content("user:").await? == expected, "--overwrite restored other values");
    ensure!(db.run("HGETALL moved").await? == moved, "the restore changed a key that is not in the backup");
    ensure!(matches!(db.run("TTL user:list").await?, Reply::Integer(1..=7200)), "the expiry is lost");

    db.run("FLUSHDB").await?;
    db.kvctl(&format!("backup restore {target}"), 0).await?;
    ensure!(db.content("user:").await? == expected, "the restore after FLUSHDB restored other values");

    // The manual's recipe for keys that were deleted or overwritten.
    let file = db.path("lost.jsonl");
    db.run("DEL user:hash user:renamed").await?;
    db.run("LTRIM user:list 0 9").await?;
    db.kvctl(&format!("backup restore {target} --rename redis0=before"), 0).await?;
    db.kvctl_in("before", &format!("export {file} --prefix user:"), 0).await?;
    let ran = db.kvctl(&format!("import {file} --if-absent"), 0).await?;
    ensure!(ran.stdout.contains("2 entries written; 2 entries existed"), "{ran:?}");
    ensure!(db.run("LLEN user:list").await? == Reply::Integer(10), "--if-absent replaced a key");
    db.kvctl(&format!("import {file}"), 0).await?;
    ensure!(db.content("user:").await? == expected, "the recipe brought back other values");
    // This range holds the pages too, and SQLite refuses a key that is written twice.
    let ran = db.kvctl_in("before", &format!("export {} --start user:", db.path("range.sqlite")), 0).await?;
    ensure!(ran.stdout.starts_with("4 entries"), "the export of a range counts pages as keys: {ran:?}");

    let all = db.path("all.jsonl");
    let ran = db.kvctl_in("before", &format!("export {all}"), 0).await?;
    ensure!(ran.stdout.starts_with("5 entries"), "the export of the keyspace counts pages as keys: {ran:?}");
    db.run("FLUSHDB").await?;
    db.kvctl(&format!("import {all}"), 0).await?;
    ensure!(db.content("user:").await? == expected, "the export of the keyspace lacks pages");
    Ok(())
}

async fn exports_hold_whole_values(db: &Database) -> Result<()> {
    db.fill().await?;
    let expected = db.content("user:").await?;
    for format in ["csv", "sqlite"] {
        let file = db.path(&format!("users.{format}"));
        let ran = db.kvctl(&format!("export {file} --prefix user:"), 0).await?;
        ensure!(ran.stdout.starts_with("4 entries"), "pages are counted as keys: {ran:?}");
        db.kvctl(&format!("import {file} --prefix {format}: --dry-run"), 0).await?;
        ensure!(db.run(&format!("EXISTS {format}:user:hash")).await? == Reply::Integer(0), "a dry run wrote a key");
        db.kvctl(&format!("import {file} --prefix {format}:"), 0).await?;
        ensure!(db.content(&format!("{format}:user:")).await? == expected, "the {format} copy differs");
        db.run(&format!("LTRIM {format}:user:list 0 0")).await?;
    }
    ensure!(db.content("user:").await? == expected, "a copy shares pages with its original");
    Ok(())
}

/// Earlier versions exported rows as a scan finds them.
async fn files_of_rows_still_work(db: &Database) -> Result<()> {
    db.fill().await?;
    let expected = db.content("user:").await?;
    let (all, heads) = (db.path("all.jsonl"), db.path("heads.jsonl"));
    fs::write(&all, db.rows(Bytes::new()).await?.iter().map(line).collect::<String>())?;
    fs::write(&heads, db.rows("user:".into()).await?.iter().map(line).collect::<String>())?;
    db.run("HSET user:hash 7 changed").await?;
    let changed = db.content("user:").await?;
    let ran = db.kvctl(&format!("import {heads}"), 2).await?;
    ensure!(ran.stderr.contains("pages of Redis key user:hash are missing"), "{ran:?}");
    ensure!(db.content("user:").await? == changed, "a head without pages replaced a live value");
    db.kvctl(&format!("import {heads} --dry-run"), 2).await?;
    db.kvctl(&format!("import {all}"), 0).await?;
    ensure!(db.content("user:").await? == expected, "a complete file brought back other values");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn row_tools_refuse_parts_of_redis_values_and_doctor_finds_missing_pages() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    cluster.create_database(0).await?;
    let db = Database::open(&cluster, 0).await?;
    db.fill().await?;
    let expected = db.content("user:").await?;
    kvctl_refuses_parts(&db).await.context("kvctl")?;
    rest_refuses_parts(&db, &cluster.node(1).http_address()).await.context("REST")?;
    ensure!(db.content("user:").await? == expected, "a refused write changed a value");

    let owners = db.rows(Sort::Owner.prefix()).await?.len();
    db.kvctl("del user:list", 0).await?;
    let is_released =
        !db.rows(Sort::Garbage.prefix()).await?.is_empty() || db.rows(Sort::Owner.prefix()).await?.len() < owners;
    ensure!(is_released, "kvctl del left the pages to the hourly sweep");
    missing_pages_are_reported(&db).await.context("missing pages")?;
    cluster.finish().await
}

async fn kvctl_refuses_parts(db: &Database) -> Result<()> {
    let page = db.rows(Sort::Page.prefix()).await?.pop().context("a page")?;
    let head = db.client.keyspace(&db.name).get("user:hash").await?.context("a head")?;
    let (page_key, head_value) = (STANDARD.encode(&page.key), STANDARD.encode(&head.value));
    let (batch, txn) = (db.path("batch"), db.path("txn"));
    fs::write(&batch, line(&Entry { key: "copy".into(), ..head }))?;
    fs::write(&txn, format!("del {page_key}\n"))?;
    for command in [
        format!("--key-encoding base64 del {page_key}"),
        format!("--key-encoding base64 put {page_key} x"),
        format!("--key-encoding base64 cas {page_key} --exists --delete"),
        format!("--key-encoding base64 expire {page_key} 1s"),
        format!("--key-encoding base64 txn {txn}"),
        format!("--value-encoding base64 put copy {head_value}"),
        format!("batch {batch}"),
    ] {
        let ran = db.kvctl(&command, 2).await?;
        ensure!(ran.stderr.contains("kvctl export"), "the error names no alternative: {ran:?}");
    }
    ensure!(db.kvctl("get user:hash", 1).await?.stderr.contains("is a Redis hash"));
    ensure!(db.kvctl("get other", 0).await?.stdout == "x");
    Ok(())
}

async fn rest_refuses_parts(db: &Database, address: &str) -> Result<()> {
    let page = db.rows(Sort::Page.prefix()).await?.pop().context("a page")?;
    let head = db.client.keyspace(&db.name).get("user:hash").await?.context("a head")?;
    let escaped: String = page.key.iter().map(|byte| format!("%{byte:02X}")).collect();
    let deletion = json!({ "operations": [{ "op": "del", "key_base64": STANDARD.encode(&page.key) }] });
    for (method, path, body) in [
        ("DELETE", format!("keys/{escaped}"), String::new()),
        ("PUT", "keys/copy".to_owned(), json!({ "value_base64": STANDARD.encode(&head.value) }).to_string()),
        ("POST", "batch".to_owned(), deletion.to_string()),
    ] {
        let answer = http::send(address, method, &format!("/v1/keyspaces/redis0/{path}"), &body).await?;
        ensure!(answer.status == 400 && answer.body.contains("kvctl export"), "{method} {path}: {answer:?}");
    }
    let (status, body) = http::get(address, "/v1/keyspaces/redis0/keys/user:hash").await?;
    ensure!(status == 409 && body.contains("is a Redis hash"), "{status} {body}");
    let (status, body) = http::get(address, "/v1/keyspaces/redis0/keys?limit=10000").await?;
    ensure!(status == 200 && body.contains("user:hash") && !body.contains("_base64"), "{status} {body:.300}");
    Ok(())
}

async fn missing_pages_are_reported(db: &Database) -> Result<()> {
    let doctor = || kvctl::kvctl(&db.endpoints, &["doctor", "--quick", "--all-values"]);
    let ran = doctor().await?;
    ensure!(ran.stdout.contains("1 node") && !ran.stdout.contains("pages"), "{ran:?}");
    let owners = db.rows(Sort::Owner.prefix()).await?;
    let owner = owners.iter().find(|owner| owner.value == "user:hash").context("an owner row")?;
    let id = kv_proto::redis_rows::ValueId::of(&owner.key).context("an id")?;
    let page = db.rows(id.key(Sort::Page, None)).await?.pop().context("a page")?;
    db.client.keyspace(&db.name).delete(page.key).await?;

    let ran = doctor().await?;
    ensure!(ran.code == Some(5) && ran.stdout.contains("1 damaged key") && ran.stdout.contains("user:hash"), "{ran:?}");
    let error = format!("{:#}", db.run("HGETALL user:hash").await.err().context("a damaged hash was read")?);
    ensure!(error.contains("'user:hash' is damaged: its pages are missing"), "{error}");
    ensure!(db.kvctl(&format!("export {}", db.path("damaged.jsonl")), 5).await?.stderr.contains("user:hash"));
    let target = db.path("backups");
    db.kvctl(&format!("backup create {target}"), 0).await?;
    db.run("FLUSHDB").await?;
    ensure!(db.kvctl(&format!("backup restore {target}"), 5).await?.stderr.contains("user:hash"));
    ensure!(
        db.run("EXISTS user:hash user:renamed other").await? == Reply::Integer(2),
        "the undamaged keys were not restored"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replicated_redis_database_refuses_local_writes_and_a_mirror_holds_only_strings() -> Result<()> {
    let source = Cluster::start(Settings::default().nodes(1)).await?;
    let target = Cluster::start(Settings::default().nodes(1)).await?;
    tokio::try_join!(source.create_database(0), target.create_database(0))?;
    let (primary, standby) = (Database::open(&source, 0).await?, Database::open(&target, 0).await?);
    primary.fill().await?;
    let expected = primary.content("user:").await?;
    // Pages that wait for the sweep do not count as keys of the standby.
    standby.fill().await?;
    standby.run("FLUSHDB").await?;
    let from = source.endpoints().join(",");
    let run = ["replicate", "run", "--from", &from, "--only", "redis0", "--conflicts", "overwrite"];
    let replicating = kvctl::start(&target.endpoints(), &run)?;
    wait::until("the standby to have the values", HANG_TIMEOUT, || async {
        ensure!(standby.content("user:").await? == expected, "the values differ");
        Ok(())
    })
    .await?;
    let refused = standby.run("HSET user:hash 7 local").await.err().context("the standby accepted a write")?;
    ensure!(format!("{refused:#}").contains("does not accept writes"), "{refused:#}");
    kvctl::stop(replicating).await?;
    a_merging_link_keeps_its_local_keys(&standby, &from).await.context("a link of an earlier version")?;

    if let Some(postgres) = Postgres::start().await? {
        let url = postgres.url();
        let mirroring = kvctl::start(&source.endpoints(), &["-k", "redis0", "mirror", &url, "--interval", "100ms"])?;
        let has_keys = async |wanted: &str| {
            wait::until("the table to hold the strings", HANG_TIMEOUT, || async {
                let keys = postgres.value("SELECT string_agg(key, ' ' ORDER BY key) FROM redis0").await?;
                ensure!(keys.as_deref() == Some(wanted), "the table has {:.200}", keys.unwrap_or_default());
                Ok(())
            })
            .await
        };
        has_keys("other").await?;
        primary.run("COPY user:hash other REPLACE").await?;
        primary.run("SET user:list text").await?;
        has_keys("user:list").await?;
        kvctl::stop(mirroring).await?;
    }
    source.finish().await?;
    target.finish().await
}

/// Earlier versions let a database take local writes, and kept them even with `--overwrite`.
async fn a_merging_link_keeps_its_local_keys(standby: &Database, from: &str) -> Result<()> {
    let admin = standby.client.admin().latest();
    let listed = admin.list_keyspaces(ListKeyspacesRequest {}).await?.keyspaces;
    let link = listed.into_iter().find_map(|listing| listing.keyspace?.link).context("a link")?;
    let link = Some(KeyspaceLink { role: LinkRole::Merges.into(), ..link });
    admin.update_keyspace(UpdateKeyspaceRequest { name: standby.name.clone(), link, ..Default::default() }).await?;
    wait::until("the standby to accept a write", HANG_TIMEOUT, || standby.run("SET local kept")).await?;

    let run = ["replicate", "run", "--from", from, "--only", "redis0"];
    let merging = [&run[..], &["--conflicts", "overwrite", "--overwrite"]].concat();
    let ran = kvctl::expect(&standby.endpoints, &merging, 1).await?;
    ensure!(ran.stderr.contains("without --conflicts overwrite"), "the error names no remedy: {ran:?}");
    ensure!(standby.run("EXISTS local").await? == Reply::Integer(1), "a local key was deleted");

    let replicating = kvctl::start(&standby.endpoints, &run)?;
    wait::until("the standby to become an exact copy", HANG_TIMEOUT, || async {
        ensure!(standby.run("EXISTS local").await? == Reply::Integer(0), "the standby still has the local key");
        Ok(())
    })
    .await?;
    kvctl::stop(replicating).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_succeeds_once_the_shard_of_its_other_key_answers_again() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let db = Database::open(&cluster, 0).await?;
    db.kvctl_in("default", "balance pause", 0).await?;
    db.kvctl_in("default", "keyspace create redis0 --shards 2 --replicas 1", 0).await?;
    db.run("SADD {a}source x").await?;
    db.run("SADD {b}target y").await?;
    let routes = db.client.keyspace("redis0").routes().await?;
    let node_of = |key: &[u8]| {
        let replica = routes.shard_of(key).and_then(|shard| shard.replicas().first());
        replica.map(|replica| replica.address.to_string()).context("a replica")
    };
    let (home, other) = (node_of(b"{b}")?, node_of(b"{a}")?);
    ensure!(home != other, "both shards are on {home}");
    let other = cluster.nodes().find(|node| node.address() == other).context("a node")?;

    let client = Client::builder().endpoints([&home]).timeout(HANG_TIMEOUT).build().await?;
    // Connects, so that the next command is sent at once.
    client.redis(0).execute(["SCARD", "{b}target"]).await?;
    other.pause()?;
    let union = client.redis(0).execute(["SUNIONSTORE", "{b}target", "{b}target", "{a}source"]);
    let outage = async {
        // A shard evaluates commands in order, so the first command has had this reply too.
        let failed = wait::until("the reply LOADING", HANG_TIMEOUT, || async {
            let commands = vec![Command { words: ["SUNIONSTORE", "{b}later", "{a}source"].map(Bytes::from).into() }];
            let request = ExecuteRequest { header: raw::header(), database: 0, commands };
            let refusal = raw::refusal(RedisServiceClient::new(raw::channel(&home).await?).execute(request).await)?;
            ensure!(refusal.to_string().contains("LOADING"), "{refusal}");
            Ok(())
        });
        failed.await.and(other.resume())
    };
    let (union, outage) = tokio::join!(union, outage);
    outage?;
    ensure!(union? == Reply::Integer(2));
    cluster.finish().await
}
