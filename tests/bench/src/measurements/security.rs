//! Compares an insecure cluster with secure and encrypted clusters of the same build, in alternating rounds.
//!
//! Not here: setting up users and tenants (ours), comparing two builds (against).

use anyhow::Result;
use kv_tests::cluster::settings::Settings;

use crate::measurements::scaling::{GET, PUT, shape};
use crate::measurements::versus;
use crate::ours::{Guard, KvCluster};
use crate::record::LoadSamples;
use crate::rounds::Rounds;
use crate::shapes::Keyspace;

/// The workloads, each with its column title.
pub(crate) const LOADS: [(&str, &str); 3] = [(PUT, "puts/s"), (GET, "gets/s"), ("batch-1", "batched puts/s")];

/// Each cluster's title, security mode and `encrypt_at_rest`. The first is the baseline.
const CLUSTERS: [(&str, Guard, bool); 4] = [
    ("insecure", Guard::Insecure, false),
    ("secure", Guard::Secure, false),
    ("secure, encryption at rest", Guard::Secure, true),
    ("secure, encrypted tenant", Guard::Encrypted, false),
];

/// Returns each cluster's title and samples.
pub(crate) async fn measure(lines: &[String], rounds: Rounds) -> Result<Vec<(String, LoadSamples)>> {
    let mut clusters = Vec::new();
    for (title, guard, is_encrypted) in CLUSTERS {
        let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(1) };
        let settings = if is_encrypted { settings.line("encrypt_at_rest = true") } else { settings };
        let kv = KvCluster::start(settings, guard).await?;
        versus::load(&kv, Keyspace::Default, &shape(PUT)?.plan(rounds.warm_up, rounds.duration, 0)).await?;
        clusters.push((title, kv, LoadSamples::new()));
    }
    for round in 0..rounds.count {
        eprintln!("round {} of {}", round + 1, rounds.count);
        for (load, _) in LOADS {
            let shape = shape(load)?;
            for (title, kv, samples) in versus::turns(&mut clusters, round) {
                let plan = shape.plan(rounds.warm_up, rounds.duration, round);
                let sample = versus::measure_kv(&format!("{title:<26}"), kv, &shape, plan).await?;
                samples.entry(load.to_owned()).or_default().push(sample);
            }
        }
    }
    let mut results = Vec::new();
    for (title, kv, samples) in clusters {
        kv.cluster.discard().await?;
        results.push((title.to_owned(), samples));
    }
    Ok(results)
}
