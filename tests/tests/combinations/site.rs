//! The fixture of the scenarios: a cluster with a client, kvctl, users and a temporary directory, and shared
//! assertions.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::connection::Credentials;
use kv_client::{Client, Entry, Event, Keyspace, Redis, Reply, WatchStream};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;

/// A TTL or lease duration that does not expire during a test.
pub(crate) const HOUR: Duration = Duration::from_secs(3600);

/// Part of every value that no file of an encrypted keyspace may hold.
pub(crate) const SECRET: &str = "plaintext-that-must-not-be-found";

/// Part of the error for a merge that would make a snapshot unreadable.
pub(crate) const SNAPSHOT_PREVENTS_MERGE: &str = "a snapshot is still pinned";

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    /// The operator's client.
    pub(crate) client: Client,
    directory: TempDir,
}

/// A user with one role and an API key.
pub(crate) struct User {
    pub(crate) client: Client,
    pub(crate) key_file: String,
}

impl Site {
    pub(crate) async fn start(settings: Settings) -> Result<Self> {
        let cluster = Cluster::start(settings).await?;
        Ok(Self { client: cluster.client().await?, cluster, directory: tempfile::tempdir()? })
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// The fingerprint by which clients trust a secure cluster.
    pub(crate) fn authority(&self) -> Result<String> {
        Ok(self.cluster.secured().context("the cluster has no secret")?.fingerprint.to_string())
    }

    /// Builds a kvctl command from the space-separated arguments in `line`. It runs as `user`, or else as the operator.
    pub(crate) fn command(&self, user: Option<&User>, line: &str) -> Result<Command> {
        let arguments: Vec<&str> = line.split(' ').collect();
        let mut command = kvctl::command(&self.cluster.endpoints(), &arguments)?;
        if let Some(user) = user {
            command.env("KV_TOKEN_FILE", &user.key_file).env("KV_TLS_CA", self.authority()?);
        } else if let Some(secured) = self.cluster.secured() {
            command.arg("--cluster-secret").arg(secured.file);
        }
        command.args(arguments);
        Ok(command)
    }

    /// Runs kvctl as the operator, which must succeed. Returns its standard output.
    pub(crate) async fn run(&self, line: &str) -> Result<String> {
        self.run_as(None, line).await
    }

    pub(crate) async fn run_as(&self, user: Option<&User>, line: &str) -> Result<String> {
        let ran = CommandOutput::of(&mut self.command(user, line)?).await?;
        ensure!(ran.code == Some(0), "kvctl {line}: {ran:?}");
        Ok(ran.stdout)
    }

    /// Runs kvctl, which must fail with an error that contains `reason`.
    pub(crate) async fn refuses(&self, user: Option<&User>, line: &str, reason: &str) -> Result<()> {
        let mut command = self.command(user, line)?;
        let ran =
            timeout(HANG_TIMEOUT, CommandOutput::of(&mut command)).await.with_context(|| format!("kvctl {line}"))??;
        ensure!(ran.code != Some(0) && ran.stderr.contains(reason), "kvctl {line} lacks {reason:?}: {ran:?}");
        Ok(())
    }

    /// Creates a keyspace with these options of kvctl.
    pub(crate) async fn keyspace(&self, name: &str, options: &str) -> Result<Keyspace> {
        self.run(&format!("keyspace create {name} {options}")).await?;
        self.cluster.ready().await?;
        Ok(self.client.keyspace(name))
    }

    /// Creates a user whose role has these grants, and waits until every node lets it use `keyspace`.
    pub(crate) async fn user(&self, name: &str, keyspace: &str, grants: &[&str]) -> Result<User> {
        let key_file = self.path(&format!("{name}.key"));
        self.run(&format!("role create {name} --grant {}", grants.join(" --grant "))).await?;
        self.run(&format!("user create {name} --role {name} --no-password")).await?;
        self.run(&format!("key create {name} --out {key_file}")).await?;
        let key = fs::read_to_string(&key_file)?;
        let tls = self.cluster.secured().context("the cluster has no secret")?.anonymous_connector()?;
        let connect = |endpoints: Vec<String>| {
            let client = Client::builder().endpoints(endpoints).timeout(HANG_TIMEOUT).tls(tls.clone());
            client.credentials(Credentials::bearer(&key)).build_lazy()
        };
        for endpoint in self.cluster.endpoints() {
            let keyspace = connect(vec![endpoint])?.keyspace(keyspace);
            wait::until("a node to know the user", HANG_TIMEOUT, || async { Ok(keyspace.routes().await?) }).await?;
        }
        Ok(User { client: connect(self.cluster.endpoints())?, key_file })
    }

    /// Splits every shard of a keyspace.
    pub(crate) async fn split_all(&self, keyspace: &str) -> Result<()> {
        let mut admin = self.cluster.admin().await?;
        for shard in admin.shard_ids(keyspace).await? {
            admin.split_and_wait(shard, "").await.with_context(|| format!("splitting shard {shard}"))?;
        }
        Ok(())
    }

    /// Merges all shards of a keyspace into one.
    pub(crate) async fn merge_all(&self, keyspace: &str) -> Result<()> {
        let mut admin = self.cluster.admin().await?;
        while let [first, _, ..] = *admin.shard_ids(keyspace).await?.as_slice() {
            // Replication takes brief snapshots all the time.
            let attempt = || async {
                match self.cluster.admin().await?.merge_and_wait(first).await {
                    Err(error) if error.to_string().contains(SNAPSHOT_PREVENTS_MERGE) => Err(error),
                    merged => Ok(merged),
                }
            };
            wait::until(&format!("a merge into shard {first}"), HANG_TIMEOUT, attempt).await??;
        }
        Ok(())
    }

    /// Fails if a node's file holds [`SECRET`]. A value of an unencrypted keyspace shows that the search works.
    pub(crate) async fn has_no_plaintext(&self) -> Result<()> {
        const CONTROL: &str = "plaintext-of-no-tenant";
        self.client.put("control", CONTROL).await?;
        let mut has_control = false;
        for node in self.cluster.nodes() {
            for file in files_below(&node.data_dir())? {
                // A running node may delete a file after it was listed.
                let Ok(bytes) = fs::read(&file) else { continue };
                let text = String::from_utf8_lossy(&bytes);
                ensure!(!text.contains(SECRET), "{} holds plaintext", file.display());
                has_control |= text.contains(CONTROL);
            }
        }
        ensure!(has_control, "no file holds the unencrypted value");
        Ok(())
    }
}

/// Fails with the errors of all scenarios that failed.
pub(crate) fn report(scenarios: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let failures: Vec<String> = scenarios.into_iter().filter_map(Result::err).map(|why| format!("{why:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

/// Enough keys below a prefix that each of a few shards has several.
pub(crate) fn keys(prefix: &str) -> Vec<String> {
    (0..choose(24, 240)).map(|number| format!("{prefix}{number:03}")).collect()
}

/// The keys below a prefix with their values.
pub(crate) async fn content(keyspace: &Keyspace, prefix: &str) -> Result<BTreeMap<Bytes, Bytes>> {
    let entries: Vec<Entry> = keyspace.scan().prefix(prefix).stream().try_collect().await?;
    Ok(entries.into_iter().map(|entry| (entry.key, entry.value)).collect())
}

pub(crate) async fn await_deleted(keyspace: &Keyspace, prefix: &str) -> Result<()> {
    wait::until(&format!("the keys below {prefix} to be deleted"), HANG_TIMEOUT, || async {
        let left = content(keyspace, prefix).await?.len();
        ensure!(left == 0, "{left} are left");
        Ok(())
    })
    .await
}

/// The next `count` events of a watch.
pub(crate) async fn events(watch: &mut WatchStream, count: usize) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    while events.len() < count {
        let next = timeout(HANG_TIMEOUT, watch.try_next()).await;
        let commit = next.with_context(|| format!("only {} of {count} events came", events.len()))??;
        events.extend(commit.context("the watch has ended")?.events);
    }
    ensure!(events.len() == count, "more than {count} events came: {events:?}");
    Ok(events)
}

/// Fails unless the next events of a watch are one for each key, with this value or, for None, a deletion.
pub(crate) async fn expect_events(watch: &mut WatchStream, keys: &[String], value: Option<&str>) -> Result<()> {
    let events = events(watch, keys.len()).await?;
    let is_expected = |key: &String| {
        events.iter().any(|event| event.key() == key && event.value().map(|value| &**value) == value.map(str::as_bytes))
    };
    ensure!(keys.iter().all(is_expected), "expected {value:?} for {keys:?}: {events:?}");
    Ok(())
}

/// The message of an error that must occur.
pub(crate) fn refusal<T, E: Into<anyhow::Error>>(result: Result<T, E>) -> Result<String> {
    Ok(format!("{:#}", result.err().context("the request was not refused")?.into()))
}

/// Runs a Redis command whose words are separated by spaces.
pub(crate) async fn execute(redis: &Redis, line: &str) -> Result<Reply> {
    redis.execute(line.split(' ')).await.with_context(|| format!("{line:.40}"))
}

/// Creates a Redis list of many pages whose elements contain [`SECRET`]. Returns the elements.
pub(crate) async fn large_list(redis: &Redis, key: &str) -> Result<Vec<Reply>> {
    let elements: Vec<String> = (0..choose(400, 4000)).map(|number| format!("{SECRET}{number:068}")).collect();
    execute(redis, &format!("RPUSH {key} {}", elements.join(" "))).await?;
    Ok(elements.into_iter().map(|element| Reply::Bulk(element.into())).collect())
}

pub(crate) async fn expect_list(redis: &Redis, key: &str, elements: &[Reply]) -> Result<()> {
    let found = execute(redis, &format!("LRANGE {key} 0 -1")).await?;
    ensure!(matches!(found, Reply::Array(found) if found == elements), "list {key} has other elements");
    Ok(())
}
