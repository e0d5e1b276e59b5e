//! Benchmarks the return of a quorum: two of three nodes that know each other by DNS names are killed, and start again
//! at new IP addresses, as replaced pods do.
//!
//! Invariants: the time runs from the start of the two processes until the third node has acknowledged a write.
//!
//! Not here: the failure of one node (failover).

use std::time::{Duration, Instant};

use anyhow::Result;
use kv_tests::cluster::named::NamedCluster;
use kv_tests::wait;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::results::{KV, Results};

/// Lets the remaining node notice that it has lost its quorum, as it does while pods are replaced.
const DOWN_TIME: Duration = Duration::from_secs(3);
/// A longer outage indicates a bug, and fails the benchmark.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of DNS when the nodes return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Names {
    Current,
    Stale,
    /// Stale, and nothing answers at the old addresses, so that calls to them time out.
    StaleAndSilent,
    Hanging,
}

const LOADS: [(&str, Names); 4] = [
    ("current", Names::Current),
    ("stale", Names::Stale),
    ("stale and silent", Names::StaleAndSilent),
    ("hanging", Names::Hanging),
];

/// Runs one round on a new cluster.
pub(crate) async fn measure(lines: &[String]) -> Result<Results> {
    let mut cluster = NamedCluster::start(lines.to_vec()).await?;
    let mut results = Results::default();
    for (load, names) in LOADS {
        let outage = replace_two(&mut cluster, names).await?;
        results.of(load, KV).add("time to the first write", "ms", outage.as_secs_f64() * 1e3);
        cluster.publish()?;
        cluster.settled().await?;
    }
    Ok(results)
}

async fn replace_two(cluster: &mut NamedCluster, names: Names) -> Result<Duration> {
    let mut silent_ports = Vec::new();
    for number in [2, 3] {
        cluster.node_mut(number).kill().await?;
        if names == Names::StaleAndSilent {
            silent_ports.push(TcpListener::bind(cluster.node(number).address()).await?);
        }
        cluster.move_to_new_host(number)?;
    }
    match names {
        Names::Current => cluster.publish()?,
        Names::Stale | Names::StaleAndSilent => {}
        Names::Hanging => cluster.dns.hang()?,
    }
    sleep(DOWN_TIME).await;
    let started = Instant::now();
    cluster.start_missing().await?;
    wait::until("writes to resume", RECOVERY_TIMEOUT, || cluster.write(1)).await?;
    let outage = started.elapsed();
    drop(silent_ports);
    Ok(outage)
}
