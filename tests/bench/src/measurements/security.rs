//! Compares an insecure cluster with secure and encrypted clusters of the same build, in alternating rounds.
//!
//! Not here: setting up users and tenants (ours), comparing two builds (against).

use anyhow::Result;
use kv_tests::cluster::settings::Settings;

use crate::measurements::scaling::{GET, PUT, shape};
use crate::measurements::versus;
use crate::ours::{Guard, KvCluster};
use crate::results::Results;
use crate::rounds::Rounds;
use crate::shapes::Keyspace;

const LOADS: [&str; 3] = [PUT, GET, "batch-1"];

/// Each cluster's title, security mode and `encrypt_at_rest`. The first is the baseline.
const CLUSTERS: [(&str, Guard, bool); 4] = [
    ("insecure", Guard::Insecure, false),
    ("secure", Guard::Secure, false),
    ("secure, encryption at rest", Guard::Secure, true),
    ("secure, encrypted tenant", Guard::Encrypted, false),
];

/// Runs the benchmark. Each cluster is a system.
pub(crate) async fn measure(lines: &[String], rounds: Rounds) -> Result<Results> {
    let mut clusters = Vec::new();
    for (title, guard, is_encrypted) in CLUSTERS {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(1) };
        let settings = if is_encrypted { settings.line("encrypt_at_rest = true") } else { settings };
        let kv = KvCluster::start(settings, guard).await?;
        versus::load(&kv, Keyspace::Default, &shape(PUT)?.plan(rounds.warm_up, rounds.duration, 0)).await?;
        clusters.push((title, kv));
    }
    let mut results = Results::default();
    for round in 0..rounds.count {
        eprintln!("round {} of {}", round + 1, rounds.count);
        for load in LOADS {
            let shape = shape(load)?;
            for (title, kv) in versus::turns(&clusters, round) {
                let plan = shape.plan(rounds.warm_up, rounds.duration, round);
                let sample = versus::measure_kv(&format!("{title:<26}"), kv, &shape, plan).await?;
                sample.record(results.of(load, title));
            }
        }
    }
    for (_, kv) in clusters {
        kv.cluster.discard().await?;
    }
    Ok(results)
}
