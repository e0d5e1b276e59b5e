//! An application's keys that resemble those of locks and consumer groups are ordinary keys in every tool.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::Keyspace;

use super::{Fixture, consumer_rows};

const HOUR: Duration = Duration::from_secs(3600);

/// The last key has the prefix of the tests' consumer group.
const KEYS: [&str; 7] = [
    "consumer:{42}",
    "consumer:{42}:email",
    "consumer:{42}:order:00000000000000a7",
    "lock:{7}",
    "lock:{7}:battery",
    "lock:{7}:00000000000000a7",
    "consumer:{mails}:owner",
];

/// Has the form of a group's definition.
const ADDRESS: &str = "12 Main Street";

async fn put_all(keyspace: &Keyspace, value: &'static str) -> Result<()> {
    for key in KEYS {
        keyspace.put(key, value).ttl(HOUR).await?;
    }
    Ok(())
}

async fn keys(keyspace: &Keyspace) -> Result<Vec<Bytes>> {
    Ok(keyspace.scan().stream().map_ok(|entry| entry.key).try_collect().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_import_and_range_deletion_reach_keys_with_reserved_prefixes() -> Result<()> {
    let fixture = Fixture::start().await?;
    let keyspace = fixture.client.keyspace("default");
    fixture.run("consumer read mails --parts 1 --idle 100ms").await?;
    let lock = keyspace.lock("job").ttl(HOUR).await?;
    let positions = consumer_rows(&keyspace, "mails").await?;
    put_all(&keyspace, ADDRESS).await?;
    fixture.run("backup create @/backups").await?;
    fixture.run("export @/all.jsonl").await?;

    for line in ["backup restore @/backups --overwrite", "import @/all.jsonl"] {
        put_all(&keyspace, "1 Wrong Way").await?;
        fixture.run(line).await?;
        for key in KEYS {
            ensure!(keyspace.get(key).await?.is_some_and(|entry| entry.value == ADDRESS), "{line} skipped {key}");
        }
    }

    ensure!(keyspace.delete_all().dry_run().await?.deleted == KEYS.len() as u64);
    ensure!(keyspace.delete_prefix("consumer:{42}").await?.deleted == 3);
    ensure!(keyspace.delete_all().await?.deleted == 4);
    let left = keys(&keyspace).await?;
    ensure!(KEYS.into_iter().all(|key| !left.contains(&Bytes::from(key))), "{left:?}");
    ensure!(["consumer:{mails}", "lock:{job}"].into_iter().all(|key| left.contains(&Bytes::from(key))), "{left:?}");
    ensure!(consumer_rows(&keyspace, "mails").await? == positions, "the group's positions were written");
    ensure!(lock.guard(keyspace.batch().put("guarded", "v")).await?.applied(), "the lock is lost");
    lock.release().await?;
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_receives_keys_with_reserved_prefixes_and_its_deletion_keeps_them() -> Result<()> {
    let fixture = Fixture::start().await?;
    let keyspace = fixture.client.keyspace("default");
    fixture.run("consumer read mails --parts 1 --idle 100ms").await?;
    fixture.run("consumer read other --parts 1 --idle 100ms").await?;
    ensure!(keyspace.consumer("other").delete().await?);
    put_all(&keyspace, ADDRESS).await?;
    keyspace.delete("consumer:{42}").await?;

    let read = fixture.run("consumer read mails --limit 8 --idle 20s").await?;
    let delivered = read.stdout.lines().filter_map(|line| line.split_whitespace().nth(1));
    ensure!(delivered.eq(KEYS.into_iter().chain(["consumer:{42}"])), "{read:?}");
    ensure!(keyspace.consumer("mails").delete().await?);
    ensure!(keyspace.get("consumer:{mails}:owner").await?.is_some(), "the group's deletion took a user's key");
    fixture.cluster.finish().await
}
