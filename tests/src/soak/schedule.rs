//! The steps of a soak and their times.
//!
//! A run consists of cycles of ten minutes, each with a kill. A short run has shorter cycles, so that it has every
//! step. On spare nodes, [`changes`] fill the time between the steps.
//!
//! Invariants: node 1 is restarted only in the first and the last cycle, so that a leak has time to show; a merge
//! undoes each split, so that the number of shards does not grow.
//!
//! Not here: carrying out a step (steps).

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{grpc, redis};

const CYCLE_INTERVAL: Duration = Duration::from_secs(600);
const CYCLES_MIN: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Upgrade,
    RollingRestart,
    /// SIGKILL, and a start after the downtime.
    Kill {
        node: usize,
        downtime: Duration,
    },
    /// Splits the first shard of this keyspace.
    Split(&'static str),
    /// Merges the first two shards of this keyspace.
    Merge(&'static str),
    /// Moves a replica of any shard, also of the catalog. The number chooses among all possible moves.
    Move(usize),
    Backup,
}

impl Step {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Upgrade => "upgrade",
            Self::RollingRestart => "rolling restart",
            Self::Kill { .. } => "kill",
            Self::Split(_) => "split",
            Self::Merge(_) => "merge",
            Self::Move(_) => "replica move",
            Self::Backup => "backup",
        }
    }
}

/// The steps of a run, in the order of the times at which they are due.
pub(super) fn of_length(length: Duration) -> Vec<(Duration, Step)> {
    let cycles = (length.div_duration_f64(CYCLE_INTERVAL).ceil() as u32).max(CYCLES_MIN);
    let percent = length / cycles / 100;
    let mut steps = Vec::new();
    for cycle in 0..cycles {
        let mut add = |offset: u32, step| steps.push((percent * (cycle * 100 + offset), step));
        let node = if cycle == 0 { 1 } else { 2 + cycle as usize % 2 };
        let keyspace = if cycle.is_multiple_of(2) { grpc::KEYSPACE } else { redis::KEYSPACE };
        if cycle == 0 {
            add(10, Step::Upgrade);
        }
        add(30, Step::Split(keyspace));
        add(40, Step::Kill { node, downtime: percent * 5 });
        add(60, Step::Merge(keyspace));
        add(70, Step::Backup);
        if cycle == 0 || cycle == cycles - 1 {
            add(80, Step::RollingRestart);
        }
    }
    steps
}

/// The steps of a run whose shards keep moving. It leaves the splits and merges to [`changes`].
pub(super) fn beside_changes(length: Duration) -> Vec<(Duration, Step)> {
    of_length(length).into_iter().filter(|(_, step)| !matches!(step, Step::Split(_) | Step::Merge(_))).collect()
}

/// An endless series of changes to the shards. Moves follow each split, so the halves may part before they merge.
pub(super) fn changes(seed: u64) -> impl Iterator<Item = Step> {
    let mut random = StdRng::seed_from_u64(seed);
    [grpc::KEYSPACE, redis::KEYSPACE].into_iter().cycle().flat_map(move |keyspace| {
        let mut any_move = || Step::Move(random.random::<u32>() as usize);
        [Step::Split(keyspace), any_move(), any_move(), Step::Merge(keyspace), any_move()]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(length: Duration, is_wanted: impl Fn(Step) -> bool) -> Vec<Duration> {
        of_length(length).into_iter().filter(|(_, step)| is_wanted(*step)).map(|(due, _)| due).collect()
    }

    #[test]
    fn two_hours_have_a_kill_every_ten_minutes() {
        let kills = times(Duration::from_secs(7200), |step| step.name() == "kill");
        assert_eq!(kills.len(), 12);
        assert!(kills.windows(2).all(|pair| pair[1] - pair[0] == CYCLE_INTERVAL), "{kills:?}");
    }

    #[test]
    fn while_shards_keep_moving_a_merge_undoes_each_split_before_the_next() {
        let is_resize = |step: &Step| matches!(step, Step::Split(_) | Step::Merge(_));
        let resizes: Vec<Step> = changes(1).filter(is_resize).take(8).collect();
        let round = [grpc::KEYSPACE, redis::KEYSPACE].map(|keyspace| [Step::Split(keyspace), Step::Merge(keyspace)]);
        assert_eq!(resizes, round.concat().repeat(2));
        let steps = beside_changes(Duration::from_secs(1800));
        assert!(!steps.iter().any(|(_, step)| is_resize(step)), "{steps:?}");
        assert_eq!(steps.iter().filter(|(_, step)| step.name() == "kill").count(), 3);
    }

    #[test]
    fn every_run_upgrades_first_and_leaves_one_process_alone_for_most_of_the_time() {
        for length in [60, 1000, 7200, 86_400].map(Duration::from_secs) {
            let all = times(length, |_| true);
            assert!(all.is_sorted() && all.iter().all(|due| *due < length), "{all:?}");
            assert_eq!(times(length, |step| step == Step::Upgrade), [all[0]]);
            let restarts = times(length, |step| matches!(step, Step::RollingRestart | Step::Kill { node: 1, .. }));
            assert!(restarts.windows(2).any(|pair| pair[1] - pair[0] > length * 3 / 5), "{restarts:?}");
        }
    }
}
