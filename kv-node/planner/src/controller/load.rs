//! Estimates the CPU load that each shard would bring to any node, from the nodes' moving averages. No I/O.
//!
//! A node reports a one-minute average for each replica, which lags behind every leader transfer, move and split. Two
//! readings of such an average yield the load between them, so the tracker samples each shard's leader and followers
//! in short windows. The samples belong to the shard, and stay valid when the shard moves.
//!
//! Invariants:
//! - a window in which a shard's leader or range changed yields no sample of that shard;
//! - a burst of at most two minutes is not part of the sustained load.
//!
//! Not here: choosing moves (`balance`), attributing CPU time to replicas (kv-raft).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_node_catalog::records::Records;
use kv_proto::pb::admin::v1::Shard;

use super::observed::{CpuLoad, Group, Loads, Observed, ShardLoad};
use crate::edits::merges;

/// The shortest time between two samples: three of a node's measurements.
const WINDOW: Duration = Duration::from_secs(15);

/// The time constant of the nodes' moving averages.
const AVERAGE_SECONDS: f64 = 60.0;

/// A load is sustained if it was present in each of this many windows, or in each minute of the whole history.
const SUSTAINED_WINDOWS: usize = 10;
const WINDOWS_PER_MINUTE: usize = 4;
const HISTORY_WINDOWS: usize = 2 * SUSTAINED_WINDOWS;

/// How long a steady load takes to count as sustained.
pub(super) const SUSTAINED_SECONDS: u64 = WINDOW.as_secs() * SUSTAINED_WINDOWS as u64;

/// The sustained load is the mean of the samples, but at most this multiple of the lowest.
const DIP_FACTOR: f64 = 1.5;

/// The time constant with which a sustained load is forgotten after it has ended.
const MEMORY_SECONDS: f64 = 3600.0;

/// Keeps the recent samples of every shard and node. A new controller starts with none.
#[derive(Clone, Debug, Default)]
pub struct LoadTracker {
    /// The duration of the current window so far.
    elapsed: Duration,
    shards: BTreeMap<u64, ShardHistory>,
    /// The CPU use of each node that its replicas do not explain.
    overheads: BTreeMap<u64, Series>,
    /// The averages at the start of the current window, by node, and by shard and replica.
    node_averages: BTreeMap<u64, f64>,
    replica_averages: BTreeMap<(u64, u64), f64>,
    loads: Arc<Loads>,
}

#[derive(Clone, Debug, Default)]
struct ShardHistory {
    leader: Series,
    follower: Series,
    /// The leader's replica id and the range epoch at the start of the current window.
    tenure: Option<(u64, u64)>,
}

/// Samples in cores, oldest first.
#[derive(Clone, Debug, Default)]
struct Series {
    samples: Vec<f64>,
    /// The reported average, which stands in until there is a sample.
    initial: f64,
    remembered: f64,
}

impl LoadTracker {
    /// Records a poll, `passed` after the previous one, and returns the current estimates.
    pub fn note(&mut self, records: &Records, observed: &Observed, passed: Duration) -> Arc<Loads> {
        let is_first = self.shards.is_empty();
        let has_new_shards = self.add_shards(records, observed);
        self.elapsed += passed;
        let is_due = is_first || self.elapsed >= WINDOW;
        if is_due {
            if !is_first {
                self.sample(records, observed);
            }
            self.start_window(records, observed);
        }
        if is_due || has_new_shards {
            let shards = self.shards.iter().map(|(shard, history)| (*shard, history.estimate())).collect();
            let overheads = self.overheads.iter().map(|(node, series)| (*node, series.estimate())).collect();
            self.loads = Arc::new(Loads { shards, overheads });
        }
        Arc::clone(&self.loads)
    }

    /// Starts the histories of new shards, and returns whether there were any. A split halves its shard's history.
    fn add_shards(&mut self, records: &Records, observed: &Observed) -> bool {
        let known = self.shards.len();
        for shard in records.shards.values() {
            if self.shards.contains_key(&shard.shard_id) {
                continue;
            }
            let is_child = known > 0 && shard.range_changed_ms != 0;
            let parent = is_child.then(|| merges::before(records, shard)).flatten();
            let history = match parent.and_then(|parent| self.shards.get_mut(&parent.shard_id)) {
                Some(parent) => parent.halve(),
                None => ShardHistory::new(shard, observed),
            };
            self.shards.insert(shard.shard_id, history);
        }
        self.shards.len() > known
    }

    fn start_window(&mut self, records: &Records, observed: &Observed) {
        self.elapsed = Duration::ZERO;
        self.shards.retain(|shard, _| records.shards.contains_key(shard));
        self.overheads.retain(|node, _| records.nodes.contains_key(node));
        for (shard, history) in &mut self.shards {
            history.tenure = observed.groups.get(shard).map(tenure);
        }
        self.node_averages = observed.machines.iter().map(|(node, machine)| (*node, machine.cores_used)).collect();
        self.replica_averages = observed.costs.iter().map(|(replica, [minute, _])| (*replica, *minute)).collect();
    }

    /// Adds the samples of the window that has just ended.
    fn sample(&mut self, records: &Records, observed: &Observed) {
        let seconds = self.elapsed.as_secs_f64();
        let kept = (-seconds / AVERAGE_SECONDS).exp();
        let between = |before: f64, after: f64| ((after - before * kept) / (1.0 - kept)).max(0.0);
        // A restart resets a node's averages.
        let running = observed.machines.iter().filter(|(_, machine)| machine.uptime_seconds >= self.elapsed.as_secs());
        let mut unexplained: BTreeMap<u64, f64> = running
            .filter_map(|(node, machine)| Some((*node, between(*self.node_averages.get(node)?, machine.cores_used))))
            .collect();
        for shard in records.shards.values() {
            let measured = shard.replicas.iter().filter(|replica| unexplained.contains_key(&replica.node_id));
            let mut cores: Vec<(u64, u64, f64)> = measured
                .map(|replica| {
                    let key = (shard.shard_id, replica.replica_id);
                    let before = self.replica_averages.get(&key).copied().unwrap_or(0.0);
                    let after = observed.costs.get(&key).map_or(0.0, |[minute, _]| *minute);
                    (replica.node_id, replica.replica_id, between(before, after))
                })
                .collect();
            if let Some((history, group)) =
                self.shards.get_mut(&shard.shard_id).zip(observed.groups.get(&shard.shard_id))
            {
                history.sample(group, &mut cores, seconds);
            }
            for (node, _, cores) in cores {
                unexplained.entry(node).and_modify(|rest| *rest -= cores);
            }
        }
        for (node, rest) in unexplained {
            self.overheads.entry(node).or_default().push(rest.max(0.0), seconds);
        }
    }
}

fn tenure(group: &Group) -> (u64, u64) {
    (group.leader, group.range_epoch)
}

impl ShardHistory {
    fn new(shard: &Shard, observed: &Observed) -> Self {
        let costs =
            shard.replicas.iter().filter_map(|replica| observed.costs.get(&(shard.shard_id, replica.replica_id)));
        let mut costs: Vec<_> = costs.collect();
        costs.sort_by(|[one, _], [other, _]| one.total_cmp(other));
        let mut next = || {
            let [minute, ten] = costs.pop().copied().unwrap_or_default();
            Series { samples: Vec::new(), initial: minute, remembered: minute.min(ten) }
        };
        Self { leader: next(), follower: next(), tenure: None }
    }

    /// Halves the history, and returns the other half.
    fn halve(&mut self) -> Self {
        for series in [&mut self.leader, &mut self.follower] {
            for cores in series.samples.iter_mut().chain([&mut series.initial, &mut series.remembered]) {
                *cores /= 2.0;
            }
        }
        self.tenure = None;
        self.clone()
    }

    /// Takes a sample from the replicas' CPU use, given as (node, replica, cores). Replaces each follower's figure by
    /// their mean, so that the difference counts as its node's overhead.
    fn sample(&mut self, group: &Group, cores: &mut [(u64, u64, f64)], seconds: f64) {
        let Some((_, _, leader)) = cores.iter().find(|(_, replica, _)| *replica == group.leader) else { return };
        if self.tenure != Some(tenure(group)) {
            return;
        }
        self.leader.push(*leader, seconds);
        let follows = |replica: u64| replica != group.leader && group.voters.contains(&replica);
        let followers = cores.iter().filter(|(_, replica, _)| follows(*replica));
        let followers: Vec<f64> = followers.map(|(_, _, cores)| *cores).collect();
        let follower = mean(&followers);
        self.follower.push(follower, seconds);
        for (_, _, cores) in cores.iter_mut().filter(|(_, replica, _)| follows(*replica)) {
            *cores = follower;
        }
    }

    fn estimate(&self) -> ShardLoad {
        ShardLoad { leader: self.leader.estimate(), follower: self.follower.estimate() }
    }
}

impl Series {
    fn push(&mut self, cores: f64, seconds: f64) {
        if self.samples.len() == HISTORY_WINDOWS {
            self.samples.remove(0);
        }
        self.samples.push(cores);
        self.remembered = self.sustained().max(self.remembered * (-seconds / MEMORY_SECONDS).exp());
    }

    /// Returns the steady load of the last windows, and the mean of any load that pauses for less than a minute.
    fn sustained(&self) -> f64 {
        let mut halves = self.samples.rchunks_exact(SUSTAINED_WINDOWS);
        let steady = halves.next().map_or(0.0, |samples| level(samples, 1));
        let Some(earlier) = halves.next() else { return steady };
        let overall = level(&self.samples, WINDOWS_PER_MINUTE);
        // Subtracting the earlier steady load keeps a load that has just ended from counting as a pause.
        let intermittent = overall - level(earlier, 1);
        (steady + intermittent).min(overall).max(steady)
    }

    fn estimate(&self) -> CpuLoad {
        let recent = self.samples.rchunks(WINDOWS_PER_MINUTE).map(mean).reduce(f64::max).unwrap_or(self.initial);
        CpuLoad { sustained: self.sustained(), remembered: self.remembered, peak: recent.max(self.remembered) }
    }
}

/// Returns the load that was present in each group of `group_size` samples.
fn level(samples: &[f64], group_size: usize) -> f64 {
    let lowest = samples.chunks(group_size).map(mean).fold(f64::INFINITY, f64::min);
    mean(samples).min(lowest * DIP_FACTOR)
}

fn mean(samples: &[f64]) -> f64 {
    samples.iter().sum::<f64>() / samples.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sustained load after each window of a pattern, in which `#` is one core and `.` none.
    fn sustained(pattern: &str) -> Vec<f64> {
        let mut series = Series::default();
        let add = |window| {
            series.push(f64::from(window == '#'), WINDOW.as_secs_f64());
            series.sustained()
        };
        pattern.chars().map(add).collect()
    }

    #[test]
    fn a_steady_load_counts_after_ten_windows_and_until_it_ends() {
        let levels = sustained(&format!("{}{}.", ".".repeat(20), "#".repeat(30)));
        let counted: Vec<usize> = (0..levels.len()).filter(|window| levels[*window] > 0.0).collect();
        assert_eq!(counted, (29..50).collect::<Vec<_>>());
        assert!(levels.iter().all(|level| *level <= 1.0), "{levels:?}");
    }

    #[test]
    fn a_load_with_short_pauses_counts_with_its_mean_and_one_with_long_pauses_does_not() {
        assert!(sustained(&"##..".repeat(20))[20..].iter().all(|level| (level - 0.5).abs() < 0.01));
        assert!(sustained(&"#########.......".repeat(5)).iter().all(|level| *level <= 0.0));
    }
}
