//! Samples the memory, open files and disk space of nodes, and decides whether they stay flat.
//!
//! A restart frees memory and files, so these are judged within one process, and only if it lived for half of the run.
//! The first quarter of a series is warm-up. The median of the last quarter is compared with that of the second, so
//! that flushes, compactions and backups do not count as growth.
//!
//! Not here: keeping one process alive (schedule).

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result};

use crate::files::files_below;
use crate::servers::node::NodeProcess;

/// The fewest samples in a quarter of a series that give a median.
const QUARTER_SAMPLES_MIN: usize = 3;
/// A flat resource grows by at most this share, or by its [`Resource::noise`] if that is more.
const GROWTH_PERCENT_MAX: u64 = 10;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The resources that one node used at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    second: u64,
    node: usize,
    pid: u32,
    memory_bytes: u64,
    open_files: u64,
    disk_bytes: u64,
}

impl Sample {
    pub(super) const COLUMNS: &str = "second,node,pid,memory_bytes,open_files,disk_bytes";

    pub(super) fn of(node: &NodeProcess, second: u64) -> Result<Self> {
        let pid = node.pid().context("the node is not running")?;
        // The node may delete a file after it was listed.
        let files = files_below(&node.data_dir())?.into_iter().filter_map(|file| file.metadata().ok());
        Ok(Self {
            second,
            node: node.number(),
            pid,
            memory_bytes: node.resident_bytes()?,
            open_files: fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64,
            disk_bytes: files.map(|file| file.blocks() * BLOCK_BYTES).sum(),
        })
    }

    pub(super) fn row(&self) -> String {
        let Self { second, node, pid, memory_bytes, open_files, disk_bytes } = self;
        format!("{second},{node},{pid},{memory_bytes},{open_files},{disk_bytes}")
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [memory, disk] = [self.memory_bytes, self.disk_bytes].map(|bytes| bytes >> 20);
        write!(f, "node {}: {memory} MiB resident, {} open files, {disk} MiB on disk", self.node, self.open_files)
    }
}

pub(super) struct Resource {
    pub(super) name: &'static str,
    amount: fn(&Sample) -> u64,
    /// Growth that is too small to distinguish from noise.
    noise: u64,
    pub(super) is_freed_by_restart: bool,
}

pub(super) const RESOURCES: [Resource; 3] = [
    Resource { name: "memory", amount: |sample| sample.memory_bytes, noise: 0, is_freed_by_restart: true },
    Resource { name: "open files", amount: |sample| sample.open_files, noise: 0, is_freed_by_restart: true },
    Resource { name: "disk", amount: |sample| sample.disk_bytes, noise: 16 << 20, is_freed_by_restart: false },
];

/// How one node's use of a resource developed.
#[derive(Debug)]
pub(super) struct Trend {
    pub(super) node: usize,
    /// The length of the series, with its warm-up.
    pub(super) seconds: u64,
    /// The median of the second quarter.
    pub(super) early: u64,
    /// The median of the last quarter.
    pub(super) late: u64,
    pub(super) peak: u64,
    pub(super) is_flat: bool,
}

impl Resource {
    /// The trends of all series that are long enough. Without any, nothing is known about the resource.
    pub(super) fn trends(&self, samples: &[Sample]) -> Vec<Trend> {
        let mut all_series: BTreeMap<(usize, Option<u32>), Vec<Sample>> = BTreeMap::new();
        for sample in samples {
            all_series.entry((sample.node, self.is_freed_by_restart.then_some(sample.pid))).or_default().push(*sample);
        }
        let run_seconds = samples.last().map_or(0, |sample| sample.second);
        let trends = all_series.values().filter_map(|series| self.trend(series));
        trends.filter(|trend| trend.seconds * 2 >= run_seconds).collect()
    }

    /// Describes why the resource does not count as flat, if it does not.
    pub(super) fn missed_limit(&self, samples: &[Sample]) -> Option<String> {
        let trends = self.trends(samples);
        if trends.is_empty() {
            return Some(format!("no series of {} is long enough to show a trend", self.name));
        }
        let Trend { node, early, late, .. } = trends.into_iter().find(|trend| !trend.is_flat)?;
        Some(format!("{} of node {node} grew from {early} to {late}", self.name))
    }

    fn trend(&self, series: &[Sample]) -> Option<Trend> {
        let amounts: Vec<u64> = series.iter().map(self.amount).collect();
        let quarter = amounts.len() / 4;
        if quarter < QUARTER_SAMPLES_MIN {
            return None;
        }
        let early = median(amounts.chunks(quarter).nth(1)?)?;
        let late = median(amounts.rchunks(quarter).next()?)?;
        Some(Trend {
            node: series.first()?.node,
            seconds: series.last()?.second - series.first()?.second,
            early,
            late,
            peak: amounts.iter().copied().max()?,
            is_flat: late <= early + self.noise.max(early * GROWTH_PERCENT_MAX / 100),
        })
    }
}

fn median(amounts: &[u64]) -> Option<u64> {
    let mut sorted = amounts.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdicts on memory, files and disk of a node that restarts every `lifetime` minutes of two hours, and uses
    /// `amount(minute)` MiB or files.
    fn verdicts(lifetime: u64, amount: fn(u64) -> u64) -> [Option<bool>; 3] {
        let sample = |minute: u64| Sample {
            second: minute * 60,
            node: 1,
            pid: (minute / lifetime) as u32,
            memory_bytes: amount(minute) << 20,
            open_files: amount(minute),
            disk_bytes: amount(minute) << 20,
        };
        let samples: Vec<Sample> = (0..120).map(sample).collect();
        RESOURCES.map(|resource| {
            let is_flat = resource.trends(&samples).first().map(|trend| trend.is_flat);
            assert_eq!(resource.missed_limit(&samples).is_none(), is_flat == Some(true), "{}", resource.name);
            is_flat
        })
    }

    #[test]
    fn warm_up_cycles_and_spikes_are_flat() {
        assert_eq!(verdicts(120, |minute| 10 * minute.min(25)), [Some(true); 3]);
        assert_eq!(verdicts(120, |minute| 100 + minute % 10 * 20), [Some(true); 3]);
        assert_eq!(verdicts(120, |minute| if minute > 115 { 900 } else { 100 }), [Some(true); 3]);
    }

    #[test]
    fn steady_growth_is_found_below_cycles() {
        assert_eq!(verdicts(120, |minute| 100 + minute / 2 + minute % 10 * 20), [Some(false); 3]);
    }

    #[test]
    fn a_late_restart_does_not_hide_a_leak() {
        assert_eq!(verdicts(80, |minute| 100 + minute % 80)[..2], [Some(false); 2]);
    }

    #[test]
    fn frequent_restarts_leave_only_the_disk_to_judge() {
        assert_eq!(verdicts(30, |minute| 100 + minute % 30), [None, None, Some(true)]);
        assert_eq!(verdicts(30, |minute| 100 + minute), [None, None, Some(false)]);
    }
}
