//! Updates kv and its baseline at the same time with periodic compaction, and samples disk use and the longest request.

use anyhow::{Context as _, Result};
use futures::future::try_join_all;

use super::generator::LoadResult;
use super::setup::{Options, Setup, System};
use super::table::Goal::AtMost;
use crate::markdown::{header, line, number};
use crate::record::{SavedTable, most};
use crate::smoke::Size;

const OBJECTS: Size<u32> = Size { full: 10_000, smoke: 100 };
const SAMPLES_PER_PERIOD: u32 = 20;
/// Disk use counts as flat up to this [`growth`].
const GROWTH_MAX: f64 = 1.1;
/// A longer request counts as a pause.
const REQUEST_MS_MAX: f64 = 500.0;

/// The samples and the result of one system.
struct Timeline {
    disk_mib: Vec<f64>,
    longest_ms: Vec<f64>,
    total: LoadResult,
}

pub(super) async fn measure(setup: &Setup<'_>) -> Result<SavedTable> {
    let Options { compact_seconds, compact_periods, write_rate, .. } = setup.options;
    let minutes = |periods: u32| number(f64::from(periods * compact_seconds) / 60.0);
    let pair = setup.start_pair(2 * u64::from(compact_seconds)).await?;
    let timelines = try_join_all(pair.systems().map(|system| sample(setup, system))).await?;

    let (subject, baseline) = timelines.split_first().context("no system was measured")?;
    let mut table = pair.table();
    let mut row = |title, figure: fn(&Timeline) -> f64, goal| {
        table.row(title, &[figure(subject)], baseline.first().map(figure).as_slice(), goal);
    };
    row("peak disk use: last third / middle third", |run| growth(&run.disk_mib), Some(AtMost(GROWTH_MAX)));
    row("peak disk use of a server, MiB", |run| most(&run.disk_mib), None);
    row("longest update, ms", |run| run.total.max_ms, Some(AtMost(REQUEST_MS_MAX)));
    row("update: p99, ms", |run| run.total.p99_ms, None);
    row("update: server CPU, µs", |run| run.total.server_us(), None);
    row("compactions", |run| run.total.compactions, None);
    row("failed requests", |run| run.total.errors, Some(AtMost(0.0)));
    let mut by_period = |title, samples: fn(&Timeline) -> &Vec<f64>| {
        let baseline = baseline.first().map(|run| period_peaks(samples(run))).unwrap_or_default();
        table.row(title, &period_peaks(samples(subject)), &baseline, None);
    };
    by_period("peak disk use in a period, MiB", |run| &run.disk_mib);
    by_period("longest update in a period, ms", |run| &run.longest_ms);

    let ends: Vec<String> = (1..=compact_periods).map(minutes).collect();
    let titles: Vec<&str> = ["period ending at minute"].into_iter().chain(ends.iter().map(String::as_str)).collect();
    let mut periods = header(1, &titles);
    for (system, timeline) in pair.systems().zip(&timelines) {
        for (title, samples) in [("peak disk, MiB", &timeline.disk_mib), ("longest update, ms", &timeline.longest_ms)] {
            let mut cells = vec![format!("{}: {title}", system.name)];
            cells.extend(period_peaks(samples).into_iter().map(number));
            line(&mut periods, &cells);
        }
    }
    pair.stop().await?;
    let [duration, period, retention] = [compact_periods, 1, 2].map(minutes);
    let description = format!(
        "{duration} minutes of {write_rate} updates per second on {} objects of 2 KiB, with a Compact every {period} \
        minutes. kv's retention is {retention} minutes. The ranges are over the periods of this one run.",
        number(OBJECTS.get().into()),
    );
    let table = table.finish(OBJECTS.get().into(), &description);
    Ok(SavedTable { text: format!("{}\n{periods}", table.text), ..table })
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
