//! Tools handle the internal rows of consumers, leases and Redis values correctly.
//!
//! Backups and restores count only the keys that users wrote, an import does not move an existing consumer, and kvctl
//! explains the collections of a renamed Redis database. Keyspace settings that would block a Redis database are
//! refused, and `kvctl doctor` reports a database that already has them.

mod lookalikes;
mod redis_copies;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::{Client, Entry, Keyspace};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use serde_json::{Value, json};

/// A cluster of one node, and a directory for files.
struct Fixture {
    cluster: Cluster,
    client: Client,
    directory: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Result<Self> {
        Self::start_with(Settings::default()).await
    }

    async fn start_with(settings: Settings) -> Result<Self> {
        let cluster = Cluster::start(settings.nodes(1).shards(1)).await?;
        Ok(Self { client: cluster.client().await?, cluster, directory: tempfile::tempdir()? })
    }

    /// Runs kvctl. `@` stands for the directory.
    async fn run(&self, line: &str) -> Result<CommandOutput> {
        self.expect(line, 0).await
    }

    async fn expect(&self, line: &str, code: i32) -> Result<CommandOutput> {
        let directory = self.directory.path().display().to_string();
        let words: Vec<String> = line.split(' ').map(|word| word.replace('@', &directory)).collect();
        kvctl::expect(&self.cluster.endpoints(), &words.iter().map(String::as_str).collect::<Vec<_>>(), code).await
    }

    /// Returns the method of each refused request in the audit log, in alphabetical order.
    async fn audited_refusals(&self) -> Result<Vec<String>> {
        // A change is acknowledged only when its line, and so every earlier line, is on disk.
        self.run("balance resume").await?;
        let log: serde_json::Value = serde_json::from_str(&self.run("-o json audit query").await?.stdout)?;
        let events = log.get("events").and_then(serde_json::Value::as_array).context("no events")?;
        let refused = events.iter().filter(|event| event["outcome"] != "ok");
        let mut methods: Vec<String> = refused.map(|event| event["does"].as_str().unwrap_or_default().into()).collect();
        methods.sort();
        Ok(methods)
    }

    /// Creates three keys in `redis0`, of which the list has pages.
    async fn fill_database(&self) -> Result<()> {
        let elements: String = (0..100).map(|number| format!(" {number:0100}")).collect();
        for line in [format!("RPUSH list{elements}").as_str(), "HSET hash a b", "SET text plain"] {
            self.client.redis(0).timeout(HANG_TIMEOUT).execute(line.split(' ')).await?;
        }
        Ok(())
    }
}

async fn consumer_rows(keyspace: &Keyspace, name: &str) -> Result<Vec<Entry>> {
    let prefix = format!("consumer:{{{name}}}:part:");
    Ok(keyspace.scan().prefix(prefix).stream().try_collect().await?)
}

/// The cells AS OF and KEYS in the last row of a restore's table.
fn time_and_keys(table: &str) -> Result<(&str, &str)> {
    let mut cells = table.lines().last().context("a row")?.split_whitespace().skip(2);
    cells.next().zip(cells.next()).with_context(|| table.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_creates_missing_consumers_and_does_not_move_existing_ones() -> Result<()> {
    let fixture = Fixture::start().await?;
    let keyspace = fixture.client.keyspace("default");
    for name in ["live", "deleted"] {
        fixture.run(&format!("consumer read {name} --prefix order/ --idle 100ms")).await?;
    }
    keyspace.put("setting", "good").await?;
    fixture.run("export @/all.jsonl").await?;
    let exported = consumer_rows(&keyspace, "deleted").await?;
    let rows: Vec<Entry> = keyspace.scan().prefix("consumer:{deleted}").stream().try_collect().await?;
    for row in rows {
        keyspace.delete(row.key).await?;
    }
    keyspace.put("setting", "bad").await?;
    fixture.run("consumer reset live").await?;
    let live = consumer_rows(&keyspace, "live").await?;
    ensure!(!live.is_empty() && !exported.is_empty(), "the consumers stored no position");

    let imported = fixture.run("import @/all.jsonl").await?;
    ensure!(consumer_rows(&keyspace, "live").await? == live, "the import wrote the consumer's positions");
    ensure!(imported.stderr.contains("keep their positions"), "{imported:?}");
    let created = consumer_rows(&keyspace, "deleted").await?;
    ensure!(created.iter().map(|row| &row.value).eq(exported.iter().map(|row| &row.value)), "{created:?}");
    ensure!(keyspace.get("setting").await?.is_some_and(|entry| entry.value == "good"));
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_and_get_explain_the_collections_of_a_renamed_redis_database() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.fill_database().await?;
    fixture.run("backup create @/backups --only redis0").await?;
    fixture.run("backup restore @/backups --only redis0 --rename redis0=before").await?;

    let scan = fixture.run("-k before scan").await?;
    ensure!(scan.stdout.lines().count() == 4 && !scan.stdout.contains("hex:"), "{scan:?}");
    ensure!(["Redis hash", "Redis list", "plain"].iter().all(|text| scan.stdout.contains(text)), "{scan:?}");
    ensure!(scan.stderr.contains("3 keys") && scan.stderr.contains("--rename"), "{scan:?}");
    for line in ["-k before get hash -o table", "-k before get hash --out @/head"] {
        let get = fixture.run(line).await?;
        ensure!(!get.stdout.contains("hex:") && get.stderr.contains("--rename"), "{get:?}");
    }
    let head = fixture.client.keyspace("before").get("hash").await?.context("the head")?;
    ensure!(head.value == std::fs::read(fixture.directory.path().join("head"))?, "a file gets the exact bytes");
    ensure!(fixture.run("-k before get text").await?.stderr.is_empty());
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_restores_count_only_the_keys_of_users() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.fill_database().await?;
    fixture.run("consumer read mails --prefix order/ --idle 100ms").await?;
    fixture.client.put("setting", "good").await?;
    fixture.run("lease grant 1h").await?;
    let leases = fixture.run("lease list").await?.stdout;
    ensure!(leases.contains("LABEL") && !leases.contains("OWNER"), "kvctl is not the owning user: {leases}");
    let created = fixture.run("backup create @/backups").await?;
    ensure!(created.stdout.contains(": 4 keys,"), "{created:?}");
    let listed = fixture.run("backup list @/backups").await?.stdout;
    ensure!(listed.lines().nth(1).and_then(|row| row.split_whitespace().nth(2)) == Some("4"), "{listed}");
    let listed: Value = serde_json::from_str(&fixture.run("-o json backup list @/backups").await?.stdout)?;
    ensure!(listed.pointer("/backups/0/keys") == Some(&json!(4)), "{listed}");
    ensure!(listed.pointer("/backups/0/entries").and_then(Value::as_u64) > Some(4), "{listed}");

    let restored = fixture.run("-o json backup restore @/backups --overwrite --dry-run").await?;
    let restored: Value = serde_json::from_str(&restored.stdout)?;
    for (position, keys) in [(0, 1), (1, 3)] {
        let count = |field| restored.pointer(&format!("/keyspaces/{position}/{field}")).and_then(Value::as_u64);
        ensure!(["entries", "expired", "leased"].map(count) == [keys, 0, 0].map(Some), "{restored}");
    }

    // Like a new cluster, another keyspace refuses the group's position.
    let copied = fixture.run("backup restore @/backups --only default --rename default=copy").await?.stderr;
    ensure!(copied.contains("until you run `kvctl -k copy consumer reset mails`"), "{copied}");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_that_a_restore_of_the_latest_state_prints_can_be_restored() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.run("keyspace update default --retention 1h").await?;
    fixture.run("backup create @/backups").await?;
    let target = fixture.directory.path().join("backups").display().to_string();
    let archive = kvctl::start(&fixture.cluster.endpoints(), &["backup", "archive", &target, "--interval", "300ms"])?;
    fixture.client.put("order", "1").await?;
    let restore =
        async |at: &str| fixture.run(&format!("backup restore @/backups --overwrite --dry-run --at {at}")).await;
    wait::until("the archive to hold the key", HANG_TIMEOUT, || async {
        let table = restore("latest").await?.stdout;
        ensure!(time_and_keys(&table)?.1 == "1", "{table}");
        Ok(())
    })
    .await?;
    kvctl::stop(archive).await?;

    let latest = restore("latest").await?.stdout;
    let (time, _) = time_and_keys(&latest)?;
    ensure!(time_and_keys(&restore(time).await?.stdout)?.0 == time);
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_blocks_a_redis_database_is_refused() -> Result<()> {
    let fixture = Fixture::start().await?;
    fixture.fill_database().await?;
    for (line, remedy) in [
        ("keyspace update redis0 --max-age 1d", "EXPIRE"),
        ("keyspace update redis0 --max-age 1d --yes", "EXPIRE"),
        ("keyspace create redis1 --max-age 1d", "EXPIRE"),
        ("keyspace create redis1 --range", "create a hash keyspace"),
    ] {
        let refused = fixture.expect(line, 2).await?;
        ensure!(refused.stderr.contains(remedy) && !refused.stderr.contains("discards"), "{refused:?}");
    }
    fixture.run("redis GET text").await?;
    fixture.run("redis -n 1 SET key value").await?;
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_redis_database_is_copied_whole_and_doctor_reports_it() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    // Earlier releases let users create these keyspaces.
    for (name, kind, max_age_seconds) in [("redis1", KeyspaceKind::Hash, 86_400), ("redis2", KeyspaceKind::Range, 0)] {
        let request =
            CreateKeyspaceRequest { name: name.into(), kind: kind.into(), max_age_seconds, ..Default::default() };
        fixture.client.admin().latest().copying().create_keyspace(request).await?;
        fixture.run(&format!("-k {name} put key value")).await?;
    }
    std::fs::write(
        fixture.directory.path().join("same.yaml"),
        "keyspaces: {redis1: {max_age: 1d}, redis2: {kind: range}}",
    )?;
    fixture.run("keyspace update redis1 --max-age 1d --retention 1h").await?;
    fixture.run("backup create @/backups --only redis1,redis2").await?;
    for name in ["redis1", "redis2"] {
        fixture.run(&format!("keyspace delete {name} --yes")).await?;
    }
    fixture.run("backup restore @/backups").await?;
    ensure!(fixture.run("apply @/same.yaml").await?.stdout.contains("the cluster matches the file"));
    ensure!(fixture.run("-k redis2 get key").await?.stdout.contains("value"));

    let standby = Fixture::start().await?;
    let from = fixture.cluster.endpoints().join(",");
    let run = ["replicate", "run", "--from", &from, "--only", "redis1,redis2"];
    let replication = kvctl::start(&standby.cluster.endpoints(), &run)?;
    wait::until("the standby to have both keyspaces", HANG_TIMEOUT, || async {
        standby.run("-k redis1 get key").await?;
        standby.run("-k redis2 get key").await
    })
    .await?;
    kvctl::stop(replication).await?;
    let file = fixture.directory.path().join("same.yaml");
    ensure!(standby.run(&format!("apply {}", file.display())).await?.stdout.contains("the cluster matches the file"));
    standby.cluster.discard().await?;

    // Doctor always warns about the catalog of this cluster, which has a single voter.
    let noted = fixture.expect("doctor --quick", 5).await?;
    ensure!(noted.stdout.contains("note      all commands on Redis database 1 are refused"), "{noted:?}");
    fixture.cluster.enable_redis_ports().await?;
    let found = fixture.expect("doctor --quick", 5).await?;
    ensure!(found.stdout.contains("critical  all commands on Redis database 1 are refused"), "{found:?}");
    let remedy = "keyspace update redis1 --max-age 0s";
    ensure!(found.stdout.contains(remedy), "{found:?}");
    fixture.run(remedy).await?;
    ensure!(fixture.run("redis -n 1 GET key").await?.stdout.contains("value"));
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_the_contacted_node_refuses_is_audited_unless_it_is_a_dry_run() -> Result<()> {
    let fixture = Fixture::start_with(Settings::default().secure()).await?;
    fixture.fill_database().await?;
    fixture.run("tenant create plain").await?;
    fixture.expect("keyspace update redis0 --max-age 1d", 2).await?;
    fixture.expect("keyspace create redis1 --range", 2).await?;
    fixture.expect("tenant rotate plain", 1).await?;
    std::fs::write(fixture.directory.path().join("range.yaml"), "keyspaces: {redis2: {kind: range}}")?;
    fixture.expect("apply @/range.yaml --dry-run", 2).await?;
    let refusals = fixture.audited_refusals().await?;
    ensure!(refusals == ["CreateKeyspace", "RotateTenantKey", "UpdateKeyspace"], "{refusals:?}");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_does_not_read_a_redis_database_that_its_user_may_not_read() -> Result<()> {
    let fixture = Fixture::start_with(Settings::default().secure()).await?;
    fixture.fill_database().await?;
    // With a grant for some keys the client gets the routes, so a scan would reach the node and be denied there.
    fixture.run("role create observer --grant observe --grant read:redis0:shop:").await?;
    fixture.run("user create observer --role observer --no-password").await?;
    fixture.run("api-key create observer --out @/observer.key").await?;
    let mut doctor = kvctl::command(&fixture.cluster.endpoints(), &[])?;
    doctor.env("KV_TLS_CA", fixture.cluster.secured().context("no secret")?.fingerprint.to_string());
    doctor.env("KV_TOKEN_FILE", fixture.directory.path().join("observer.key"));
    let diagnosis = CommandOutput::of(doctor.args(["doctor", "--quick", "-o", "json"])).await?;
    ensure!(diagnosis.stdout.contains("redis-values-unchecked"), "{diagnosis:?}");
    let refusals = fixture.audited_refusals().await?;
    ensure!(refusals.is_empty(), "{refusals:?}");
    fixture.cluster.finish().await
}
