//! Decides how long a file with old versions may go without a compaction, which is what collects its garbage.
//!
//! RocksDB's own triggers do not suffice: files with ascending keys, as the journal's are, move down the levels without
//! being read. A file that is older than the retention is mostly garbage, so its compaction writes little.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::data_engine::DataEngine;
use crate::data_engine::options::{COLLECTION_PERIOD_MAX, Table};

/// Limits how often the versions of a pinned snapshot are rewritten.
const COLLECTION_PERIOD_MIN: Duration = Duration::from_secs(600);

/// All replicas share the files, so the longest retention applies.
fn collection_period(retentions: impl Iterator<Item = Duration>) -> Duration {
    let longest = retentions.max().filter(|longest| !longest.is_zero());
    longest.map_or(COLLECTION_PERIOD_MAX, |longest| longest.clamp(COLLECTION_PERIOD_MIN, COLLECTION_PERIOD_MAX))
}

impl DataEngine {
    /// Adapts the period to the retentions of the replicas. RocksDB checks it after each flush. Blocking.
    pub(in crate::data_engine) fn update_collection_period(&self) {
        let seconds = collection_period(self.replica_states().iter().map(|replica| replica.retention())).as_secs();
        if self.0.collection_seconds.swap(seconds, Ordering::Relaxed) != seconds {
            for table in [Table::History, Table::Changes] {
                self.store().set_option(table, "periodic_compaction_seconds", &seconds.to_string());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_follows_the_longest_retention_within_its_limits() {
        let period = |seconds: [u64; 2]| collection_period(seconds.map(Duration::from_secs).into_iter()).as_secs();
        assert_eq!([[0, 0], [0, 1], [3600, 60], [3600, 604_800]].map(period), [86_400, 600, 3600, 86_400]);
    }
}
