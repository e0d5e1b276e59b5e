//! Benchmarks data much larger than memory: 10 GiB on nodes with a 512 MiB budget.
//!
//! Not here: small data sets (footprint), the cost of each operation on such data (`on_disk`).

use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kv_client::Consistency;
use kv_load::{Chooser, ClusterTarget, Distribution, Mix, Plan, Workload};
use kv_tests::cluster::Cluster;
use kv_tests::settings::Settings;
use tokio::time::{MissedTickBehavior, interval};

use crate::footprint::{pids, raise, resident};
use crate::record::{Large, Sample, rounded};
use crate::shapes::KEY_BYTES;
use crate::smoke::Size;
use crate::storage::check_disk_space;

/// Long values, so that the time goes into data rather than requests.
const VALUE_BYTES: usize = 4096;
const GIBIBYTE: u64 = 1 << 30;
/// Replicas, compactions in progress and logs, as a multiple of the data.
pub(crate) const DISK_FACTOR: u64 = 5;
pub(crate) const LOAD_BATCH: u64 = 64;
/// Duration of the mixed workload after loading.
const AFTERWARDS: Size<Duration> = Size { full: Duration::from_secs(60), smoke: Duration::from_secs(1) };
const CLIENTS: usize = 64;

/// Loads `gib`, then puts and gets at random; watches the memory all the time.
pub(crate) async fn measure(lines: &[String], gib: u64) -> Result<Large> {
    let data_bytes = Size { full: gib * GIBIBYTE, smoke: 8 << 20 }.get();
    let gib = data_bytes / GIBIBYTE;
    check_disk_space(DISK_FACTOR * data_bytes)?;
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(0) };
    let cluster = Cluster::start(settings).await?;
    let client = cluster.client().await?;
    let target = ClusterTarget::new(client.keyspace("default"), Consistency::Linearizable);
    let plan = plan(data_bytes);
    let pids = pids(&cluster);
    let peak = Mutex::new(resident(&pids)?);
    let work = async {
        let began = Instant::now();
        let mut reported = 0;
        let progress = |keys: u64| {
            let done = keys * 20 / plan.keys;
            if done > reported {
                reported = done;
                eprintln!("  {} % after {:.0} s", done * 5, began.elapsed().as_secs_f64());
            }
        };
        kv_load::load_keys(&plan, &target, LOAD_BATCH, progress).await.context("loading")?;
        let load_seconds = rounded(began.elapsed().as_secs_f64());
        let report = kv_load::run(plan.clone(), std::slice::from_ref(&target), &[], |_, _| ()).await?;
        anyhow::Ok((load_seconds, Sample::from(&report)))
    };
    let (load_seconds, afterwards) = tokio::select! {
        done = work => done?,
        ended = watch(&pids, &peak) => return Err(ended),
    };
    client.close().await;
    cluster.discard().await?;
    Ok(Large { gib, load_seconds, afterwards, peak_mib: peak.into_inner().unwrap_or_default() })
}

/// Tracks peak memory. Returns only on failure, such as a node's exit.
pub(crate) async fn watch(pids: &[u32], peak: &Mutex<Vec<f64>>) -> anyhow::Error {
    let mut look = interval(Duration::from_millis(250));
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        match (resident(pids), peak.lock()) {
            (Ok(now), Ok(mut peak)) => raise(&mut peak, now),
            (Err(error), _) => return error.context("a node ended under the load"),
            (Ok(_), Err(_)) => return anyhow::anyhow!("the peak memory lock is poisoned"),
        }
    }
}

/// Returns uniform puts and gets over keys whose values total `data_bytes`.
pub(crate) fn plan(data_bytes: u64) -> Plan {
    let keys = data_bytes / VALUE_BYTES as u64;
    Plan {
        mix: Mix::of(Workload::YcsbA, 50),
        chooser: Chooser::new(Distribution::Uniform, keys),
        latest: false,
        clients: CLIENTS,
        keys,
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        batch: 1,
        page: 1,
        rate: None,
        warm_up: Duration::from_secs(2),
        duration: AFTERWARDS.get(),
        seed: 1,
    }
}
