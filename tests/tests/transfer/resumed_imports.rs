//! An import or a batch resumes only with the source and the keyspace with which it began.
//!
//! Not here: sorted imports (`ingestion`), imports from Redis (`tests/redis/test_import_versions.py`).

use std::fs::{self, File};
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

/// More entries than one group of writes holds.
const ENTRIES: u64 = 5200;

const HOUR: Duration = Duration::from_secs(3600);

async fn single_node() -> Result<Cluster> {
    Cluster::start(Settings::default().nodes(1).shards(1)).await
}

/// Runs a kvctl command whose arguments have no spaces, and requires this exit code. Returns its standard error.
async fn run(cluster: &Cluster, command: &str, code: i32) -> Result<String> {
    Ok(kvctl::expect(&cluster.endpoints(), &command.split_whitespace().collect::<Vec<_>>(), code).await?.stderr)
}

/// Entries with a TTL, whose expiry times differ from one run to the next.
fn lines() -> String {
    let line = |number| format!(r#"{{"key":"k{number}","value":"v","ttl":"1h"}}"#) + "\n";
    (0..ENTRIES).map(line).collect()
}

fn resume_options(stderr: &str) -> Result<&str> {
    Ok(stderr.split_once("resume with ").with_context(|| format!("no hint: {stderr}"))?.1.trim())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hint_resumes_a_corrected_file_but_no_other_file_and_no_other_keyspace() -> Result<()> {
    let cluster = single_node().await?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("a.jsonl");
    for command in ["import", "batch"] {
        let client = cluster.client().await?;
        let command = format!("{command} {}", file.display());
        fs::write(&file, lines() + "{\"key\": 7}\n")?;
        let resume = format!("{command} {}", resume_options(&run(&cluster, &command, 2).await?)?);
        let written = client.scan().count().await?;
        ensure!(written < ENTRIES, "nothing is left to write");

        for other in [lines().replacen("k0", "other", 1), String::new()] {
            fs::write(&file, other)?;
            let refusal = run(&cluster, &resume, 1).await?;
            ensure!(refusal.contains("has changed") && refusal.contains("again, without --from-line"), "{refusal}");
            ensure!(client.scan().count().await? == written, "a refused run has written");
        }
        fs::write(&file, lines())?;
        run(&cluster, &resume, 0).await?;
        ensure!(client.scan().count().await? == ENTRIES);

        // The next keyspace of this name has the same id.
        kvctl::recreate_keyspace(&cluster.endpoints(), "default").await?;
        let refusal = run(&cluster, &resume, 1).await?;
        ensure!(refusal.contains("created again") && refusal.contains("again, without --from-line"), "{refusal}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_whose_keyspace_is_recreated_neither_succeeds_nor_offers_to_resume() -> Result<()> {
    let cluster = single_node().await?;
    let endpoints = cluster.endpoints();
    for command in ["import - --format jsonl", "batch -"] {
        for last_line in ["", "{\"key\": 7}\n"] {
            let mut program = kvctl::command(&endpoints, &[])?;
            program.args(command.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut running = program.spawn()?;
            let mut input = running.stdin.take().context("the standard input of kvctl")?;
            timeout(HANG_TIMEOUT, input.write_all(lines().as_bytes())).await??;
            let client = cluster.client().await?;
            wait::until("all full groups to be written", HANG_TIMEOUT, || async {
                ensure!(client.scan().count().await? >= 4096, "some are missing");
                Ok(())
            })
            .await?;
            kvctl::recreate_keyspace(&endpoints, "default").await?;
            input.write_all(last_line.as_bytes()).await?;
            drop(input);

            let output = timeout(HANG_TIMEOUT, running.wait_with_output()).await??;
            let stderr = String::from_utf8_lossy(&output.stderr);
            ensure!(!output.status.success() && stderr.contains("again, without --from-line"), "{command}: {stderr}");
            kvctl::recreate_keyspace(&endpoints, "default").await?;
        }
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_entries_of_a_dump_do_not_depend_on_its_modification_time() -> Result<()> {
    let cluster = single_node().await?;
    let client = cluster.client().await?;
    let now = SystemTime::now();
    let mut dump = b"REDIS0003".to_vec();
    for (key, expiry) in [(b'a', Some(now - HOUR)), (b'b', None), (b'c', None), (b'd', Some(now + HOUR))] {
        if let Some(at) = expiry {
            dump.push(0xfc);
            dump.extend(u64::try_from(at.duration_since(UNIX_EPOCH)?.as_millis())?.to_le_bytes());
        }
        dump.extend([0, 1, key, 1, b'v']);
    }
    dump.push(0xff);
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), dump)?;
    for (prefix, modified) in [("earlier/", now - 2 * HOUR), ("now/", now), ("later/", now + 2 * HOUR)] {
        File::options().write(true).open(file.path())?.set_modified(modified)?;
        run(&cluster, &format!("import {} --from-line 3 --prefix {prefix}", file.path().display()), 0).await?;
        let entries: Vec<_> = client.scan().prefix(prefix).stream().try_collect().await?;
        let mut keys: Vec<_> = entries.iter().filter_map(|entry| entry.key.last().copied()).collect();
        keys.sort_unstable();
        ensure!(keys == b"cd", "{prefix} has {}", String::from_utf8_lossy(&keys));
    }
    cluster.finish().await
}
