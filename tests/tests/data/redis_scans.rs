//! On the Redis cluster port, the primaries of any slot map that was current return every key, while shards move.
//!
//! Not here: how long a replaced map is covered (kv-redis, `tests/slot_maps`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, bail, ensure};
use kv_proto::slot::Slot;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use redis::{Cmd, FromRedisValue, Value, cmd};

const KEYS: usize = 300;

/// The slots of each primary, by its address.
type SlotMap = BTreeMap<String, Vec<RangeInclusive<i64>>>;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("key{number}"))
}

/// Uses a new connection, as a pool may.
async fn query<T: FromRedisValue>(address: &str, command: &Cmd) -> Result<T> {
    let attempt = || -> Result<T> {
        let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        Ok(command.query(&mut connection)?)
    };
    wait::until("a Redis command to be served", HANG_TIMEOUT, || async { tokio::task::block_in_place(attempt) }).await
}

async fn slot_map(address: &str) -> Result<SlotMap> {
    let mut map = SlotMap::new();
    for range in query::<Vec<Vec<Value>>>(address, cmd("CLUSTER").arg("SLOTS")).await? {
        let [Value::Int(first), Value::Int(last), Value::Array(primary), ..] = range.as_slice() else {
            bail!("{range:?} is no slot range");
        };
        let Some(Value::Int(port)) = primary.get(1) else { bail!("{primary:?} has no port") };
        map.entry(format!("127.0.0.1:{port}")).or_default().push(*first..=*last);
    }
    Ok(map)
}

async fn page(address: &str, cursor: u64) -> Result<(u64, Vec<String>)> {
    query(address, cmd("SCAN").arg(cursor).arg("COUNT").arg(50)).await
}

/// Returns the keys of a page and of all later ones.
async fn finish_scan(address: &str, (mut cursor, mut found): (u64, Vec<String>)) -> Result<Vec<String>> {
    while cursor != 0 {
        let (next, keys) = page(address, cursor).await?;
        found.extend(keys);
        cursor = next;
    }
    Ok(found)
}

/// Checks that each primary of a map lists at least the keys of its slots.
async fn check(map: &SlotMap) -> Result<()> {
    for (address, slots) in map {
        let is_own =
            |key: &String| slots.iter().any(|slots| slots.contains(&i64::from(Slot::of(key.as_bytes()).get())));
        let own: BTreeSet<String> = keys().filter(is_own).collect();
        let scanned = finish_scan(address, page(address, 0).await?).await?;
        let listed: Vec<String> = query(address, cmd("KEYS").arg("*")).await?;
        for (command, found) in [("SCAN", scanned), ("KEYS", listed)] {
            let missing = own.difference(&found.into_iter().collect()).count();
            ensure!(missing == 0, "{command} on {address} omits {missing} keys of {slots:?}");
        }
    }
    Ok(())
}

async fn run(cluster: &Cluster, command: &str) -> Result<()> {
    let arguments: Vec<&str> = command.split(' ').collect();
    wait::until(command, HANG_TIMEOUT, || async { expect(&cluster.endpoints(), &arguments, 0).await.map(drop) }).await
}

/// Transfers a shard's leadership, and waits until all replicas know the new leader.
async fn lead(cluster: &Cluster, shard: u64, node: u64) -> Result<()> {
    wait::until("a leader transfer", HANG_TIMEOUT, || async {
        if cluster.admin().await?.leader(shard).await? != node {
            run(cluster, &format!("shard transfer-leader {shard} --to {node}")).await?;
        }
        let replicas = cluster.admin().await?.shard(shard).await?.replicas;
        let leader = replicas.iter().find(|replica| replica.node_id == node).context("the node has no replica")?;
        ensure!(replicas.iter().all(|replica| replica.leader_replica_id == leader.replica_id), "{replicas:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primaries_of_any_slot_map_return_every_key_through_transfers_splits_merges_and_restarts() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let ports = cluster.enable_redis_cluster_ports().await?;
    let [first, second, third] = ports.as_slice() else { bail!("the cluster has not three nodes") };
    run(&cluster, "balance pause").await?;
    run(&cluster, "keyspace create redis0 --shards 1").await?;
    cluster.voters(3).await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard("redis0").await?;
    lead(&cluster, shard, 1).await?;
    let words = keys().flat_map(|key| [key, "v".to_owned()]);
    cluster.client().await?.redis(0).execute(["MSET".to_owned()].into_iter().chain(words)).await?;

    let mut maps = vec![slot_map(third).await?];
    check(&maps[0]).await?;
    let begun = page(first, 0).await?;

    lead(&cluster, shard, 2).await?;
    let counted: usize = query(first, &cmd("DBSIZE")).await?;
    ensure!(counted == KEYS, "the former leader counts {counted} keys");
    check(&maps[0]).await?;
    let scanned: BTreeSet<_> = finish_scan(first, begun.clone()).await?.into_iter().collect();
    ensure!(scanned.len() == KEYS, "a scan across a leader transfer returns {} keys", scanned.len());
    maps.push(slot_map(first).await?);

    let child = admin.split_and_wait(shard, "key1").await?.new_shard_id;
    lead(&cluster, child, 3).await?;
    maps.push(slot_map(second).await?);
    admin.merge_and_wait(shard).await?;
    for map in &maps {
        check(map).await?;
    }

    // No node remembers a map.
    cluster.kill_all().await?;
    cluster.start_all().await?;
    lead(&cluster, shard, 2).await?;
    let scanned: BTreeSet<_> = finish_scan(first, begun).await?.into_iter().collect();
    ensure!(scanned.len() == KEYS, "a scan across a restart returns {} keys", scanned.len());
    for map in &maps {
        check(map).await?;
    }
    cluster.finish().await
}
