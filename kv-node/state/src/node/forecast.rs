//! Predicts when the disk will be full, by extrapolating hourly samples of its use.
//!
//! Invariants: the history file is advisory. Unreadable lines are skipped, and the node runs without the file.
//!
//! Not here: a disk that is nearly full now (`disk`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::data_path::DataPath;
use kv_node_base::time::now_ms;
use kv_node_base::{atomic_file, log};
use kv_proto::pb::admin::v1::DiskForecast;
use kv_raft::disk_space::Space;
use tokio_util::sync::CancellationToken;

use super::disk::node_space;
use super::shared::NodeShared;

/// The history file in the data directory. Each line has the hours since the Unix epoch and the bytes in use.
const FILE: &str = "disk-history";
/// Four full weeks, so that all weekdays have equal weight.
const HOURS_KEPT: u64 = 28 * 24;
/// Samples of less than a day reflect the daily cycle rather than growth.
const SAMPLES_MIN: usize = 24;
const POLL_INTERVAL: Duration = Duration::from_secs(600);

/// Samples the disk and updates the forecast until cancelled.
pub async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    // Skip the first sample: disk use just after a start is not typical.
    let mut should_record = false;
    loop {
        let node = Arc::clone(&shared);
        match kv_raft::blocking::spawn_blocking(move || {
            let file = node.directory.join(FILE);
            sample_and_forecast(&file, node_space(&node)?, node.disk_free_min(), now_ms() / 3_600_000, should_record)
        })
        .await
        {
            Ok(Ok(found)) => *shared.forecast.lock() = found,
            failed => log::debug!(?failed, "cannot record the disk usage"),
        }
        should_record = true;
        if cancel.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_none() {
            return;
        }
    }
}

fn sample_and_forecast(
    file: &DataPath,
    space: Space,
    free_min: u64,
    now: u64,
    should_record: bool,
) -> io::Result<Option<DiskForecast>> {
    let history = file.read().ok().flatten().unwrap_or_default();
    let sample = |line: &str| line.split_once(' ').and_then(|(hour, used)| hour.parse().ok().zip(used.parse().ok()));
    let mut samples: Vec<(u64, u64)> = String::from_utf8_lossy(&history).lines().filter_map(sample).collect();
    samples.retain(|(hour, _)| now.checked_sub(*hour).is_some_and(|age| age < HOURS_KEPT));
    if should_record && samples.last().is_none_or(|(hour, _)| *hour < now) {
        samples.push((now, space.total.saturating_sub(space.free)));
        let lines: String = samples.iter().map(|(hour, used)| format!("{hour} {used}\n")).collect();
        file.replace(lines.as_bytes(), atomic_file::DEFAULT_MODE)?;
    }
    Ok(forecast(&samples, space.free.saturating_sub(free_min)))
}

/// Estimates growth from the quartiles of the slopes between samples that are a fifth of the history apart. A single
/// import or compaction affects less than a quarter of these slopes.
fn forecast(samples: &[(u64, u64)], room: u64) -> Option<DiskForecast> {
    if samples.len() < SAMPLES_MIN {
        return None;
    }
    let pairs = samples.iter().zip(samples.iter().skip((samples.len() - 1) / 5)).filter(|(old, new)| old.0 < new.0);
    let mut slopes: Vec<f64> =
        pairs.map(|(old, new)| 24.0 * (new.1 as f64 - old.1 as f64) / (new.0 - old.0) as f64).collect();
    slopes.sort_by(f64::total_cmp);
    let quartile = |which: usize| slopes.get(slopes.len().checked_sub(1)? * which / 4).copied();
    let median = quartile(2)?;
    let days = |slope: f64| (slope > 0.0 && median > 0.0).then(|| (room as f64 / slope) as u32);
    Some(DiskForecast { bytes_per_day: median as i64, days_min: days(quartile(3)?), days_max: days(quartile(1)?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn days(hours: u64, used: impl Fn(u64) -> u64) -> Option<(Option<u32>, Option<u32>)> {
        let samples: Vec<_> = (0..hours).map(|hour| (hour, used(hour))).collect();
        forecast(&samples, 240_000).map(|found| (found.days_min, found.days_max))
    }

    #[test]
    fn the_forecast_extrapolates_steady_growth_but_not_a_single_import() {
        assert_eq!(days(23, |hour| hour * 100), None);
        assert_eq!(days(200, |hour| hour * 100), Some((Some(100), Some(100))));
        assert_eq!(days(200, |hour| hour * 100 + hour / 120 * 900_000), Some((Some(100), Some(100))));
        assert_eq!(days(200, |hour| 50_000 - hour), Some((None, None)));
        assert_eq!(days(200, |hour| hour * 100 + hour % 2 * 1300), Some((Some(75), Some(150))));
    }

    #[test]
    fn a_day_of_samples_is_gathered_over_restarts_and_damage() {
        let folder = tempfile::tempdir().unwrap();
        let file = DataPath::from(folder.path()).join(FILE);
        let space = Space { free: 1, total: 2, files: None };
        std::fs::write(file.name(), "torn\n99999 1\n").unwrap();
        assert!((0..46).all(|half| sample_and_forecast(&file, space, 0, half / 2, true).unwrap().is_none()));
        assert!(sample_and_forecast(&file, space, 0, 23, true).unwrap().is_some());
    }
}
