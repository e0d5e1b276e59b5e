//! Measures the cost of a bulk write to its servers, including the flush and the compactions that follow it.
//!
//! Not here: the writes themselves (nodes).

use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::measurements::footprint::{resident, watch_memory};
use crate::record::large_data::{Figure, Figures};
use crate::record::most;
use crate::storage::{QUIET_INTERVAL, compactions_finished, mean_cpu_seconds, written_mib};

/// The durations that do not depend on the size of the data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// The nodes' setting. The last writes of a phase may stay in memory for this long.
    pub(super) flush_interval: Duration,
    /// Compactions count as finished after this long without activity.
    pub(super) quiet_interval: Duration,
    /// The duration of each kind of gets.
    pub(super) get_duration: Duration,
}

impl Timing {
    /// Has the nodes' default flush interval.
    pub(super) const FULL: Self = Self {
        flush_interval: Duration::from_secs(30),
        quiet_interval: QUIET_INTERVAL,
        get_duration: Duration::from_secs(5),
    };
    pub(super) const TRIAL: Self = Self {
        flush_interval: Duration::from_millis(250),
        quiet_interval: Duration::from_millis(500),
        get_duration: Duration::from_millis(400),
    };

    /// Waits for the servers' next flush, and for the end of their compactions.
    pub(super) async fn settle(self, pids: &[u32]) -> Result<()> {
        tokio::time::sleep(self.flush_interval).await;
        compactions_finished(pids, self.quiet_interval).await
    }
}

/// Runs `write`, which sends `mib` of values to each of the processes. Only the rate excludes the later flush and
/// compactions.
pub(super) async fn write_cost(
    pids: &[u32],
    mib: f64,
    timing: Timing,
    write: impl Future<Output = Result<()>>,
) -> Result<Figures> {
    let (cpu_before, written_before) = (mean_cpu_seconds(pids)?, written_mib(pids)?);
    let peak = Mutex::new(resident(pids)?);
    let work = async {
        let began = Instant::now();
        write.await?;
        let duration = began.elapsed();
        timing.settle(pids).await?;
        anyhow::Ok(duration)
    };
    let duration = tokio::select! {
        done = work => done?,
        ended = watch_memory(pids, &peak) => return Err(ended),
    };
    Ok(Figures::from([
        (Figure::MibPerSecond, mib / duration.as_secs_f64()),
        (Figure::CpuMsPerMib, 1e3 * (mean_cpu_seconds(pids)? - cpu_before) / mib),
        (Figure::WriteAmplification, (written_mib(pids)? - written_before) / mib),
        (Figure::PeakMib, most(&peak.into_inner().unwrap_or_default())),
    ]))
}
