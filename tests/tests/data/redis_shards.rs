//! Redis clients that know nothing of shards get Redis's order, and share rounds as they do on one shard.
//!
//! The hash tags `{a}` and `{b}` belong to different shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kv_proto::limits::TRANSACTION_SHARDS_MAX;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{self, Rule};
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use redis::{Commands as _, Connection};
use tokio::task::{JoinSet, block_in_place};

fn connect(address: &str) -> Result<Connection> {
    let connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    connection.set_read_timeout(Some(HANG_TIMEOUT))?;
    Ok(connection)
}

async fn start(settings: Settings) -> Result<(Cluster, Vec<String>)> {
    let mut cluster = Cluster::start(settings).await?;
    let addresses = cluster.enable_redis_ports().await?;
    cluster.create_database(0).await?;
    for address in &addresses {
        let write = || async { block_in_place(|| Ok(connect(address)?.del::<_, ()>(&["{a}", "{b}"])?)) };
        wait::until("the database", HANG_TIMEOUT, write).await?;
    }
    Ok((cluster, addresses))
}

/// Runs clients side by side, on the nodes in turn.
fn run_clients(
    addresses: &[String],
    count: usize,
    client: impl Fn(usize, &mut Connection) -> Result<()> + Sync,
) -> Result<()> {
    let client = &client;
    block_in_place(|| {
        thread::scope(|scope| {
            let start = |(number, address): (usize, &String)| {
                let connection = connect(address);
                scope.spawn(move || client(number, &mut connection?))
            };
            let clients: Vec<_> = addresses.iter().cycle().take(count).enumerate().map(start).collect();
            clients.into_iter().try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
        })
    })
}

/// Raises `{a}` and then `{b}`, and in between creates and deletes a marker in the shard of `{b}`.
fn write_in_order(connection: &mut Connection, steps: u64) -> Result<()> {
    for step in 1..=steps {
        connection.set::<_, _, ()>("{b}writing", step)?;
        connection.set::<_, _, ()>("{a}", step)?;
        connection.del::<_, ()>("{b}writing")?;
        connection.set::<_, _, ()>("{b}", step)?;
        connection.mset::<_, _, ()>(&[("{a}pair", step), ("{b}pair", step)])?;
    }
    Ok(())
}

/// Checks one scattered pipeline of reads against the order of [`write_in_order`].
fn read_in_order(connection: &mut Connection) -> Result<()> {
    const REPEATS: usize = 40;
    let mut reads = redis::pipe();
    for _ in 0..REPEATS {
        reads.get("{b}").get("{a}").get("{b}writing").get("{a}");
    }
    let replies: Vec<Option<u64>> = reads.query(connection)?;
    ensure!(replies.len() == 4 * REPEATS, "{} replies", replies.len());
    // The position in the writer's history that the reads so far have shown, as the least values of `{a}` and `{b}`.
    let (mut a_min, mut b_min) = (0, 0);
    let mut last_marker = 0;
    for &[b, a, writing, next_a] in replies.as_chunks().0 {
        let [b, a, next_a] = [b, a, next_a].map(Option::unwrap_or_default);
        let fits_marker = writing.map_or(next_a >= last_marker, |step| step >= a && next_a + 1 >= step);
        last_marker = writing.unwrap_or(last_marker);
        let is_ordered = b >= b_min && a >= a_min.max(b) && fits_marker;
        ensure!(is_ordered && next_a >= a, "a read returned an older state than an earlier one: {replies:?}");
        (a_min, b_min) = (next_a, b.max(next_a.saturating_sub(1)));
    }
    let (a, b): (Option<u64>, Option<u64>) = connection.mget(&["{a}pair", "{b}pair"])?;
    ensure!(a == b && a.unwrap_or(0) + 1 >= a_min, "MGET returned {a:?} and {b:?} after step {a_min}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_of_several_shards_keep_their_order_beside_writes() -> Result<()> {
    let (cluster, addresses) = start(Settings::default().shards(2)).await?;
    let is_written = AtomicBool::new(false);
    run_clients(&addresses, 4, |number, connection| {
        if number == 0 {
            let written = write_in_order(connection, choose(200, 5000));
            is_written.store(true, Ordering::Relaxed);
            return written;
        }
        while !is_written.load(Ordering::Relaxed) {
            read_in_order(connection)?;
        }
        read_in_order(connection)
    })?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_follower_reads_the_acknowledged_writes_of_several_shards() -> Result<()> {
    const LEADER: usize = 1;
    const FOLLOWER: usize = 3;
    let settings = Settings::default().shards(2).breakable().production_timeouts().expect("WARN");
    let (cluster, addresses) = start(settings).await?;
    cluster.voters(3).await?;
    kvctl::expect(&cluster.endpoints(), &["balance", "pause"], 0).await?;
    wait::until("one node to lead the database", HANG_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        admin.lead_all(LEADER as u64).await;
        for shard in admin.shard_ids("redis0").await? {
            ensure!(admin.leader(shard).await? == LEADER as u64);
        }
        Ok(())
    })
    .await?;
    let delay = Rule { delay: Duration::from_millis(100), ..Rule::default() };
    let network = cluster.network().context("the cluster has no proxies")?.rules().clone();
    network.begin(rules::inbound(FOLLOWER, 3, delay));
    let connect_to = |node: usize| connect(addresses.get(node - 1).context("no such node")?);
    block_in_place(|| {
        let mut writer = connect_to(LEADER)?;
        let mut reader = connect_to(FOLLOWER)?;
        for step in 1..=20_u64 {
            writer.set::<_, _, ()>("{a}", step)?;
            writer.set::<_, _, ()>("{b}", step)?;
            let read: (Option<u64>, Option<u64>) = reader.mget(&["{a}", "{b}"])?;
            ensure!(read == (Some(step), Some(step)), "MGET returned {read:?} after step {step}");
        }
        anyhow::Ok(())
    })?;
    network.heal();
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_share_a_counter_share_an_executor() -> Result<()> {
    const CLIENTS: usize = 12;
    const TRANSACTIONS: usize = 60;
    let (cluster, addresses) = start(Settings::default().shards(3)).await?;
    run_clients(&addresses, CLIENTS, |number, connection| {
        for file in 0..TRANSACTIONS {
            let mut create = redis::pipe();
            create.atomic().set(format!("file{number}.{file}"), "").incr("{a}bytes", 4096).incr("{b}files", 1);
            create.exec(connection)?;
        }
        Ok(())
    })?;
    let files = CLIENTS * TRANSACTIONS;
    run_clients(&addresses, 1, |_, connection| {
        let counted: usize = connection.get("{b}files")?;
        ensure!(counted == files, "the counter is {counted}");
        Ok(())
    })?;
    let repeated = cluster.counter_total("kv_redis_rounds_repeated_total").await?;
    ensure!(repeated * 10 < files as u64, "{files} transactions needed {repeated} repeated rounds");
    cluster.finish().await
}

/// The primary shard keeps the record of each transaction until a later entry removes it, and a split waits for that.
#[tokio::test(flavor = "multi_thread")]
async fn a_steady_stream_of_transactions_does_not_hold_up_a_split() -> Result<()> {
    let (cluster, addresses) = start(Settings::default().shards(2)).await?;
    let keys: Vec<_> = (0..100).map(|number| (number, "")).collect();
    run_clients(&addresses, 1, |_, connection| Ok(connection.mset(&keys)?))?;
    let (mut admin, is_split) = (cluster.admin().await?, Arc::new(AtomicBool::new(false)));
    let shards = admin.shard_ids("redis0").await?;
    let mut splits = JoinSet::new();
    splits.spawn({
        let is_split = Arc::clone(&is_split);
        async move {
            let mut result = Ok(());
            for shard in shards {
                result = result.and(admin.split_and_wait(shard, "").await.map(drop));
            }
            is_split.store(true, Ordering::Relaxed);
            result
        }
    });
    run_clients(&addresses, 3, |_, connection| {
        while !is_split.load(Ordering::Relaxed) {
            let (a, b): (u64, u64) = redis::pipe().atomic().incr("{a}", 1).incr("{b}", 1).query(connection)?;
            ensure!(a == b, "the counters are {a} and {b}");
        }
        Ok(())
    })?;
    splits.join_all().await.into_iter().collect::<Result<()>>()?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_shares_rounds_in_more_shards_than_a_transaction_may_span() -> Result<()> {
    const KEYS: u64 = 1000;
    let (cluster, addresses) = start(Settings::default().nodes(1).shards(TRANSACTION_SHARDS_MAX as u32 + 8)).await?;
    let (mut writes, mut reads) = (redis::pipe(), redis::pipe());
    for key in 0..KEYS {
        writes.set(key, key);
        reads.get(key);
    }
    run_clients(&addresses, 1, |_, connection| {
        writes.exec(connection)?;
        ensure!(reads.query::<Vec<u64>>(connection)?.into_iter().eq(0..KEYS), "a value is wrong");
        Ok(())
    })?;
    let rounds = cluster.counter_total("kv_redis_rounds_total").await?;
    ensure!(rounds * 10 < KEYS, "{KEYS} writes and reads needed {rounds} rounds");
    cluster.finish().await
}
