//! FLUSHDB deletes a large database in bulk, unless an audit or a retention needs each key to be deleted by name.
//!
//! Not here: FLUSHDB in a transaction (`redis_atomicity`).

use anyhow::{Context as _, Result, ensure};
use kv_resp::Reply;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::resp;
use tokio::net::TcpStream;
use tokio::time::timeout;

const KEYS: u64 = 12_000;

/// A deletion by name takes a log entry for every 256 keys, which makes 47. A bulk deletion takes eight for its first
/// page, and few for the rest.
const BULK_ENTRIES_MAX: u64 = 35;

/// Runs a command in a database, on a new connection.
async fn run(address: &str, database: usize, command: Vec<&str>) -> Result<Reply> {
    let mut stream = TcpStream::connect(address).await?;
    let database = database.to_string();
    let commands = [vec!["SELECT", database.as_str()], command];
    let reply = timeout(HANG_TIMEOUT, resp::exchange(&mut stream, &commands, |_| ())).await??;
    ensure!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    Ok(reply)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_deletes_in_bulk_only_without_an_audit_and_a_retention() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let address = cluster.enable_redis_ports().await?.pop().context("the node has no Redis port")?;
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key{number}")).collect();
    let cases = [("", true), ("--audit writes", false), ("--retention 1h", false)];
    for (database, (options, is_bulk)) in cases.into_iter().enumerate() {
        let create = format!("keyspace create redis{database} --shards 1 {options}");
        kvctl::expect(&cluster.endpoints(), &create.split_whitespace().collect::<Vec<_>>(), 0).await?;
        for chunk in keys.chunks(500) {
            let pairs = chunk.iter().flat_map(|key| [key.as_str(), "v"]);
            let write: Vec<&str> = ["MSET"].into_iter().chain(pairs).collect();
            wait::until("a write", HANG_TIMEOUT, || run(&address, database, write.clone())).await?;
        }

        let before = cluster.counter_total("kv_proposals_total").await?;
        run(&address, database, vec!["FLUSHDB"]).await?;
        let entries = cluster.counter_total("kv_proposals_total").await? - before;
        ensure!((entries <= BULK_ENTRIES_MAX) == is_bulk, "with {options:?}, the flush took {entries} log entries");
        let left = run(&address, database, vec!["DBSIZE"]).await?;
        ensure!(left == Reply::Integer(0), "{left:?} keys are left");
    }
    cluster.finish().await
}
