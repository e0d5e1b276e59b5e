//! Updates kv and its baseline at the same time with periodic compaction, and samples disk use and the longest request.

use anyhow::{Context as _, Result};
use futures::future::try_join_all;

use super::generator::LoadResult;
use super::setup::{Options, Setup, System};
use crate::results::{BASELINE, FAILED, KV, Results, WHOLE_RUN};
use crate::smoke::Size;
use crate::statistics::most;

const OBJECTS: Size<u32> = Size { full: 10_000, smoke: 100 };
const SAMPLES_PER_PERIOD: u32 = 20;

/// The samples and the result of one system.
struct Timeline {
    disk_mib: Vec<f64>,
    longest_ms: Vec<f64>,
    total: LoadResult,
}

pub(super) async fn measure(setup: &Setup<'_>) -> Result<Results> {
    let Options { compact_seconds, compact_periods, write_rate, .. } = setup.options;
    let minutes = |periods: u32| f64::from(periods * compact_seconds) / 60.0;
    let pair = setup.start_pair(2 * u64::from(compact_seconds)).await?;
    let timelines = try_join_all(pair.systems().map(|system| sample(setup, system))).await?;

    let mut results = pair.results();
    pair.stop().await?;
    results
        .set_parameter("minutes", minutes(compact_periods))
        .set_parameter("period_minutes", minutes(1))
        .set_parameter("objects", OBJECTS.get())
        .set_parameter("rate", write_rate);
    for (system, Timeline { disk_mib, longest_ms, total }) in [KV, BASELINE].into_iter().zip(timelines) {
        results
            .of("disk", system)
            .add("peak of the last third / of the middle third", "", growth(&disk_mib))
            .add("peak of a server", "MiB", most(&disk_mib))
            .add_all("peak in a period", "MiB", period_peaks(&disk_mib));
        results
            .of("update", system)
            .add("max", "ms", total.max_ms)
            .add("p99", "ms", total.p99_ms)
            .add("server CPU", "µs", total.server_us())
            .add_all("max in a period", "ms", period_peaks(&longest_ms));
        results.of(WHOLE_RUN, system).add("compactions", "", total.compactions).add(FAILED, "", total.errors);
    }
    Ok(results)
}

fn period_peaks(samples: &[f64]) -> Vec<f64> {
    samples.chunks(SAMPLES_PER_PERIOD as usize).map(most).collect()
}

/// Prints each sample at once, so that an interrupted run leaves its figures in the log.
async fn sample(setup: &Setup<'_>, system: &System) -> Result<Timeline> {
    let Options { compact_seconds, compact_periods, write_rate, .. } = setup.options;
    let interval_ms = compact_seconds * 1000 / SAMPLES_PER_PERIOD;
    let workload = format!(
        "-keys {} -value-bytes 2048 -watches 3 -rate {write_rate} -warm-up 1s -duration {}s -interval {interval_ms}ms \
        -compact-every {compact_seconds}s update",
        OBJECTS.get(),
        setup.options.churn_seconds()
    );
    let mut generator = setup.start_load(system, &workload)?;
    let (mut disk_mib, mut longest_ms) = (Vec::new(), Vec::new());
    for index in 1..=compact_periods * SAMPLES_PER_PERIOD {
        let LoadResult { rate, max_ms, errors, .. } = generator.next_result().await.context(system.name.clone())?;
        let (name, second, mib) = (&system.name, index * interval_ms / 1000, system.disk_mib());
        eprintln!("  {name} at {second} s: disk {mib:.0} MiB, longest {max_ms:.1} ms, {rate:.0}/s, {errors} failed");
        disk_mib.push(mib);
        longest_ms.push(max_ms);
    }
    Ok(Timeline { disk_mib, longest_ms, total: generator.finish().await? })
}

/// Divides the peak of the last third by that of the middle third. In the first third, the history fills.
fn growth(samples: &[f64]) -> f64 {
    let (earlier, last) = samples.split_at(samples.len() * 2 / 3);
    most(last) / most(earlier.split_at(samples.len() / 3).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sawtooth_is_flat_and_a_leak_is_not() {
        assert_eq!(growth(&[1.0, 20.0, 9.0, 5.0, 4.0, 9.0]), 1.0);
        assert_eq!(growth(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0]), 1.5);
    }
}
