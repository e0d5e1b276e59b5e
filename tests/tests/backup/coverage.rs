//! Backups cover what their status claims, and every message names what they leave out.
//!
//! The tests restore and repair only with commands that the product prints.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::datetime::format_unix_millis;
use kv_proto::timestamp::now_ms;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::{http, wait};
use serde_json::{Value, json};

/// Longer than the minute after which a schedule updates its progress in any case.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a command line, and returns its standard output followed by its standard error.
async fn expect(cluster: &Cluster, line: &str, code: i32) -> Result<String> {
    let words: Vec<&str> = line.split_whitespace().skip(1).collect();
    let output = kvctl::expect(&cluster.endpoints(), &words, code).await?;
    Ok([output.stdout, output.stderr].concat())
}

async fn run(cluster: &Cluster, line: &str) -> Result<String> {
    expect(cluster, line, 0).await
}

/// Returns the first command in a text or an HTML page that begins with `start`.
fn printed<'t>(text: &'t str, start: &str) -> Result<&'t str> {
    let mut parts = text.split(['\n', '<', '>', '"']).map(str::trim);
    parts.find(|part| part.starts_with(start)).with_context(|| format!("no {start} in {text}"))
}

async fn page(cluster: &Cluster, path: &str) -> Result<String> {
    Ok(http::get(&cluster.node(1).http_address(), path).await?.1)
}

async fn schedule(cluster: &Cluster) -> Result<Value> {
    let listed: Value = serde_json::from_str(&page(cluster, "/v1/backup-schedules").await?)?;
    listed.pointer("/schedules/0").cloned().context("no schedule")
}

/// Waits until the schedule shows that it has archived everything up to `at_ms`, and returns the time that it shows.
async fn await_archived(cluster: &Cluster, at_ms: u64) -> Result<u64> {
    wait::until("the schedule to show the time", WAIT_TIMEOUT, || async {
        let schedule = schedule(cluster).await?;
        schedule.get("archived_ms").and_then(Value::as_u64).filter(|ms| *ms >= at_ms).context(schedule.to_string())
    })
    .await
}

/// Calls etcd's JSON gateway. Any four letters are a valid key or value in base64.
async fn etcd(cluster: &Cluster, method: &str, request: Value) -> Result<String> {
    let path = format!("/v3/kv/{method}");
    let response = http::send(&cluster.etcd_address(1, "store"), "POST", &path, &request.to_string()).await?;
    ensure!(response.status == 200, "{}", response.body);
    Ok(response.body)
}

async fn write_everywhere(cluster: &Cluster, key: &str) -> Result<()> {
    let client = cluster.client().await?;
    client.put(key, "kept").await?;
    client.keyspace("orders").put(key, "kept").await?;
    run(cluster, &format!("kvctl redis HSET hash {key} kept")).await?;
    etcd(cluster, "put", json!({ "key": key, "value": "kept" })).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_up_to_the_time_that_a_schedule_shows_survives_the_loss_of_the_cluster() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("nightly").display().to_string();
    let settings = || Settings::default().nodes(1).etcd_port("store");
    let mut old = Cluster::start(settings().line(format!("backup_folder = {:?}", directory.path()))).await?;
    let created = run(&old, &format!("kvctl backup schedule create nightly {target} --archive")).await?;
    ensure!(created.contains("the retention of default is now 10 minutes"), "{created}");
    await_archived(&old, 1).await?;

    run(&old, "kvctl keyspace create orders").await?;
    run(&old, "kvctl keyspace create store --etcd").await?;
    write_everywhere(&old, "base").await?;
    wait::until("the baselines", WAIT_TIMEOUT, || async {
        let schedule = schedule(&old).await?;
        ensure!(schedule["restorable"].as_array().map(Vec::len) == Some(4), "{schedule}");
        Ok(())
    })
    .await?;
    // Only the archive has these writes.
    write_everywhere(&old, "late").await?;
    let written_ms = now_ms();
    // A new keyspace makes the schedule update its time before the minute is over.
    run(&old, "kvctl keyspace create last").await?;
    let shown = format_unix_millis(await_archived(&old, written_ms).await?);
    let console = page(&old, "/console/backups").await?;
    old.node_mut(1).kill().await?;
    old.discard().await?;

    let new = Cluster::start(settings()).await?;
    let listed = run(&new, &format!("kvctl backup list {target}")).await?;
    let command = printed(&created, "kvctl backup restore")?;
    for text in [&console, &listed] {
        ensure!(printed(text, "kvctl backup restore")? == command && text.contains("redis0"), "{text}");
    }
    let plain = run(&new, &format!("kvctl backup restore {target} --dry-run")).await?;
    ensure!(plain.contains("later writes to default") && plain.contains("redis0 is not in this backup"), "{plain}");
    run(&new, &format!("kvctl backup restore {target} --dry-run --at {shown}")).await?;
    run(&new, command).await?;
    for key in ["base", "late"] {
        for read in ["get", "-k orders get", "redis HGET hash"] {
            ensure!(run(&new, &format!("kvctl {read} {key}")).await?.contains("kept"), "{read} {key}");
        }
        ensure!(etcd(&new, "range", json!({ "key": key })).await?.contains("kept"), "etcd lacks {key}");
    }

    let verify = format!("kvctl backup verify {target}");
    ensure!(run(&new, &verify).await?.contains("intact with its archive"));
    for file in files_below(&directory.path().join("nightly/archive"))? {
        if file.display().to_string().ends_with("-0001") {
            let mut bytes = std::fs::read(&file)?;
            bytes[20] ^= 1;
            std::fs::write(&file, bytes)?;
        }
    }
    ensure!(expect(&new, &verify, 5).await?.contains("-0001"));
    new.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_loses_its_retention_is_reported_until_the_command_of_doctor_repairs_it() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("nightly").display().to_string();
    let settings = Settings::default().nodes(1).shards(1).line(format!("backup_folder = {:?}", directory.path()));
    let cluster = Cluster::start(settings).await?;
    run(&cluster, "kvctl keyspace create kept --retention 1h").await?;
    run(&cluster, &format!("kvctl backup schedule create nightly {target} --archive")).await?;
    run(&cluster, "kvctl backup schedule run nightly").await?;
    let updated = run(&cluster, "kvctl keyspace update default --retention 0s").await?;
    ensure!(updated.contains("ends its point-in-time recovery"), "{updated}");
    let file = directory.path().join("cluster.yaml");
    std::fs::write(&file, "keyspaces: {cache: {retention: 0}}")?;
    let applied = run(&cluster, &format!("kvctl apply {}", file.display())).await?;
    ensure!(applied.contains("keyspace cache is not archived"), "{applied}");

    for text in [run(&cluster, "kvctl backup schedule list").await?, page(&cluster, "/console/backups").await?] {
        ensure!(text.contains("the archive leaves out default and cache"), "{text}");
    }
    ensure!(schedule(&cluster).await?["unarchived"] == json!(["default", "cache"]));
    ensure!(page(&cluster, "/metrics").await?.contains("kv_backup_unarchived_keyspaces{schedule=\"nightly\"} 2"));
    let dry_run = format!("kvctl backup restore {target} --dry-run --overwrite");
    wait::until("a restore to name the new keyspace", WAIT_TIMEOUT, || async {
        // A restore is too costly to be polled without a pause.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let report = run(&cluster, &dry_run).await?;
        ensure!(report.contains("warning: keyspace cache"), "{report}");
        Ok(())
    })
    .await?;

    let client = cluster.client().await?;
    client.keyspace("cache").put("unarchived", "1").await?;
    let written = client.put("unarchived", "1").await?;
    let findings = expect(&cluster, "kvctl -o json doctor --quick", 5).await?;
    for name in ["default", "cache"] {
        run(&cluster, printed(&findings, &format!("kvctl keyspace update {name}"))?).await?;
    }
    await_archived(&cluster, written.millis()).await?;
    run(&cluster, &format!("kvctl backup restore {target} --at latest --rename default=a --rename cache=b")).await?;
    for name in ["a", "b"] {
        ensure!(client.keyspace(name).get("unarchived").await?.is_some(), "{name} lacks the write");
    }
    ensure!(schedule(&cluster).await?["unarchived"] == json!([]));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_backup_names_the_cause_of_its_wait() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let settings = Settings::default().nodes(1).shards(1).line(format!("backup_folder = {:?}", directory.path()));
    let cluster = Cluster::start(settings).await?;
    let create = format!("kvctl backup schedule create nightly {}/nightly --archive", directory.path().display());
    run(&cluster, &create).await?;
    // The archive of an idle cluster writes its first segment after ten seconds. Waiting requests share one run.
    wait::until("the cause", WAIT_TIMEOUT, || async {
        let run =
            http::send(&cluster.node(1).http_address(), "POST", "/v1/backup-schedules/nightly/runs", "{}").await?;
        ensure!(run.body.contains(r#""waiting_for":"the archive to write its first files"#), "{}", run.body);
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_without_a_quorum_names_that_cause() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    run(&cluster, "kvctl keyspace update default --retention 1h").await?;
    for number in [2, 3] {
        cluster.node_mut(number).kill().await?;
    }
    let create = format!("kvctl --timeout 1s backup create {}", directory.path().display());
    wait::until("the survivor to notice the loss", WAIT_TIMEOUT, || async {
        let (backup, watch) =
            tokio::try_join!(expect(&cluster, &create, 3), expect(&cluster, "kvctl --timeout 1s watch a", 3))?;
        ensure!(backup.contains("has no quorum") && !backup.contains("cannot connect"), "{backup}");
        ensure!(!watch.contains("cannot connect"), "{watch}");
        Ok(())
    })
    .await?;
    cluster.discard().await
}
