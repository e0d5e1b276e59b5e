//! Measures the cost of a phase to its servers, and turns it into rows.
//!
//! Not here: tracking peak memory (memory).

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::steps::Measure;
use crate::results::Recorder;
use crate::storage::{compactions_finished, mean_cpu_seconds, written_mib};

/// The waits for the background work that follows a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settling {
    /// The time for which the last writes of a phase may stay in memory. Zero leaves out their flush.
    pub(super) flush_interval: Duration,
    /// Compactions count as finished after this long without activity.
    pub(super) quiet_interval: Duration,
}

/// The counters of the mean server.
#[derive(Clone, Debug)]
pub(super) struct Counters {
    pids: Vec<u32>,
    cpu_seconds: f64,
    written_mib: f64,
}

/// The measurements of a completed phase.
#[derive(Debug, Default)]
pub(super) struct Reading {
    pub(super) duration: Duration,
    /// The size of the values that the phase handled, before compression and replication.
    pub(super) handled_mib: f64,
    /// The keys of all keyspaces.
    pub(super) keys: u64,
    /// Absent if a server was restarted.
    pub(super) used: Option<Counters>,
    pub(super) peak_mib: f64,
    /// Absent for Kvrocks.
    pub(super) stored: Option<StoredData>,
}

/// The data of a cluster at the end of a phase.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredData {
    pub(super) values_mib: f64,
    /// The SST and blob files of the mean node, of the node that is replaced, and of its mean peer.
    pub(super) mean_mib: f64,
    pub(super) replaced_mib: f64,
    pub(super) peer_mib: f64,
    pub(super) shards: usize,
}

impl Settling {
    /// Waits for the servers' next flush, and for the end of their compactions.
    pub(super) async fn wait(self, pids: &[u32]) -> Result<()> {
        tokio::time::sleep(self.flush_interval).await;
        compactions_finished(pids, self.quiet_interval).await
    }
}

impl Counters {
    pub(super) fn read(pids: Vec<u32>) -> Result<Self> {
        Ok(Self { cpu_seconds: mean_cpu_seconds(&pids)?, written_mib: written_mib(&pids)?, pids })
    }

    /// Returns the growth of the counters, if they belong to the same processes.
    pub(super) fn since(self, earlier: &Self) -> Option<Self> {
        (self.pids == earlier.pids).then_some(Self {
            cpu_seconds: self.cpu_seconds - earlier.cpu_seconds,
            written_mib: self.written_mib - earlier.written_mib,
            ..self
        })
    }
}

impl Reading {
    /// Adds a round of each measure. Fails if the phase could not yield one of them.
    pub(super) fn record(&self, measures: &[Measure], mut rows: Recorder<'_>) -> Result<()> {
        let (seconds, mib) = (self.duration.as_secs_f64(), self.handled_mib);
        let (used, stored) = (self.used.as_ref(), self.stored);
        for measure in measures {
            let (name, unit, figure) = match measure {
                Measure::Time => ("time", "s", Some(seconds)),
                Measure::Rate => ("rate", "MiB/s", Some(mib / seconds)),
                Measure::KeyRate => ("keys", "/s", Some(self.keys as f64 / seconds)),
                Measure::Cpu => ("CPU", "s", used.map(|used| used.cpu_seconds * used.pids.len() as f64)),
                Measure::CpuPerReplica => ("CPU per replica", "ms/MiB", used.map(|used| 1e3 * used.cpu_seconds / mib)),
                Measure::WriteAmplification => ("write amplification", "", used.map(|used| used.written_mib / mib)),
                Measure::PeakMemory => ("peak memory", "MiB", Some(self.peak_mib)),
                Measure::Stored => ("stored", "MiB", stored.map(|data| data.mean_mib)),
                Measure::StoredPerValue => ("stored / values", "", stored.map(|data| data.mean_mib / data.values_mib)),
                Measure::StoredPerPeer => ("stored / peers", "", stored.map(|data| data.replaced_mib / data.peer_mib)),
                Measure::Shards => ("shards", "", stored.map(|data| data.shards as f64)),
            };
            let figure = figure.filter(|figure| figure.is_finite());
            rows.add(name, unit, figure.with_context(|| format!("{name:?} does not follow from {self:?}"))?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::{KV, Results};

    #[test]
    fn costs_count_each_value_once_and_need_the_same_processes() {
        let before = Counters { pids: vec![1, 2, 3], cpu_seconds: 1.0, written_mib: 50.0 };
        let record = |pids| {
            let used = Counters { pids, cpu_seconds: 3.0, written_mib: 350.0 }.since(&before);
            let reading = Reading { duration: Duration::from_secs(4), handled_mib: 100.0, used, ..Reading::default() };
            let measures = [Measure::Rate, Measure::Cpu, Measure::CpuPerReplica, Measure::WriteAmplification];
            let mut results = Results::default();
            reading.record(&measures, results.of("load", KV)).map(|()| results)
        };
        let results = record(vec![1, 2, 3]).unwrap();
        let names = ["rate", "CPU", "CPU per replica", "write amplification"];
        assert_eq!(names.map(|name| results.rounds("load", name, KV)[0]), [25.0, 6.0, 20.0, 3.0]);
        assert!(record(vec![1, 2, 4]).is_err());
    }
}
