//! Measures how far RocksDB's flushes and compactions are behind the writes.
//!
//! Not here: deriving write rates from that (`flow::backlog`); compactions that the node chooses (`rewrite`).

use std::sync::atomic::Ordering;

use rocksdb::properties::{self, PropName};

use super::DataEngine;
use super::error::DataError;
use super::options::{BASE_LEVEL_FLUSHES, Table, memtable_bytes, table_memtable_bytes, urgent_threads};
use super::store::Store;
use crate::flow::backlog::{Backlog, Urgency};

/// The property with the counts of RocksDB's write stalls, as `name: count` separated by commas.
const WRITE_STALLS: &str = "rocksdb.cf-write-stall-stats";

/// The files in one level of the LSM tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelStats {
    /// The number of files.
    pub files: u64,
    /// Their size, rounded to mebibytes.
    pub bytes: u64,
}

/// The state of flushes and compactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactionStats {
    /// The files of all column families, from level 0 down.
    pub levels: Vec<LevelStats>,
    /// The level-0 files of the column family that has the most. The limits apply to this number.
    pub level0_files: u64,
    /// The bytes that compactions must rewrite until every level is within its target size, as RocksDB estimates them.
    pub debt_bytes: u64,
    /// The memory of the writes that are not yet flushed.
    pub memtable_bytes: u64,
    /// Whether RocksDB itself delays or stops writes now.
    pub is_stalled: bool,
    /// How often RocksDB has decided to delay writes since the engine was opened.
    pub write_delays: u64,
    /// How often RocksDB has decided to stop writes since the engine was opened.
    pub write_stops: u64,
}

impl DataEngine {
    /// Returns the state of flushes and compactions. It reads no file, but takes RocksDB's mutex.
    #[must_use]
    pub fn compaction_stats(&self) -> CompactionStats {
        let store = self.store();
        let is_set = |property| store.number_property(Table::Latest, property) > 0;
        let is_stalled = is_set(properties::IS_WRITE_STOPPED) || is_set(properties::ACTUAL_DELAYED_WRITE_RATE);
        let mut stats = CompactionStats { is_stalled, ..CompactionStats::default() };
        for table in Table::ALL {
            let levels = store.lsm_levels(table);
            stats.level0_files = stats.level0_files.max(levels.first().map_or(0, |level| level.files));
            stats.levels.resize(levels.len().max(stats.levels.len()), LevelStats::default());
            for (sum, level) in stats.levels.iter_mut().zip(levels) {
                sum.files += level.files;
                sum.bytes += level.bytes;
            }
            stats.debt_bytes += store.number_property(table, properties::ESTIMATE_PENDING_COMPACTION_BYTES);
            stats.memtable_bytes += store.number_property(table, properties::CUR_SIZE_ALL_MEM_TABLES);
            let stalls = store.db().property_value_cf(store.table(table), WRITE_STALLS);
            let stalls = stalls.ok().flatten().unwrap_or_default();
            stats.write_delays += stall_count(&stalls, "total-delays").unwrap_or(0);
            stats.write_stops += stall_count(&stalls, "total-stops").unwrap_or(0);
        }
        stats
    }

    /// Returns the backlog that flow control limits. Blocking.
    pub(crate) fn backlog(&self) -> Backlog {
        // The simulation compacts inline, so it injects its backlogs.
        #[cfg(feature = "sim")]
        if let Some(level0_files) = crate::simulated::level0_files() {
            return Backlog { level0_files, ..Backlog::default() };
        }
        let store = self.store();
        Table::ALL.into_iter().fold(Backlog::default(), |most, table| {
            let level0 = store.lsm_levels(table).first().copied().unwrap_or_default();
            // RocksDB may merge files within level 0, which does not reduce the work.
            let level0_files = level0.files.max(level0.bytes / self.0.flush_bytes.load(Ordering::Relaxed));
            let number = |property| store.number_property(table, property);
            Backlog {
                memtables: most.memtables.max(number(properties::NUM_IMMUTABLE_MEM_TABLE)),
                level0_files: most.level0_files.max(level0_files),
                debt_bytes: most.debt_bytes.max(number(properties::ESTIMATE_PENDING_COMPACTION_BYTES)),
            }
        })
    }

    /// Returns the amount of writes that one flush holds. It shrinks with the free disk space.
    pub(crate) fn flush_bytes(&self) -> u64 {
        self.0.flush_bytes.load(Ordering::Relaxed).min(table_memtable_bytes(self.store().options()) as u64)
    }

    /// Sizes the levels for flushes of this many bytes of log. Compactions adapt the files gradually. Blocking.
    pub(crate) fn set_flush_bytes(&self, bytes: u64) {
        if self.0.flush_bytes.swap(bytes, Ordering::Relaxed) == bytes {
            return;
        }
        let base_bytes = bytes * BASE_LEVEL_FLUSHES;
        self.store().set_base_level_bytes(base_bytes);
        for table in Table::ALL.into_iter().filter(|table| *table != Table::Latest) {
            self.store().set_option(table, "max_bytes_for_level_base", &base_bytes.to_string());
        }
    }

    /// Sets which new flushes and compactions run at the priority of the calling thread instead of a low one.
    pub(crate) fn set_urgent(&self, urgency: Urgency) {
        let store = self.store();
        let threads = (urgency != Urgency::None && !cfg!(feature = "sim")).then(|| urgent_threads(store.options()));
        if let Err(error) = store.environment().set_urgent(threads, urgency == Urgency::All) {
            tracing::debug!(%error, "cannot raise the priority of flushes and compactions");
        }
    }
}

impl Store {
    /// Flushes if the memtables have twice their share of the memory. Flow control prevents that for ordinary writes,
    /// but cannot pace the copies that committed entries make. Blocking.
    pub(crate) fn flush_if_behind(&self) -> Result<(), DataError> {
        let of_table = |table| self.number_property(table, properties::CUR_SIZE_ALL_MEM_TABLES);
        // The progress of a background flush depends on real time, which the simulation could not replay.
        let is_behind = !cfg!(feature = "sim")
            && Table::ALL.map(of_table).iter().sum::<u64>() / 2 > memtable_bytes(self.options()) as u64;
        if is_behind { self.flush() } else { Ok(()) }
    }

    /// Changes an option of a table. Blocking.
    pub(super) fn set_option(&self, table: Table, name: &str, value: &str) {
        self.set_options(table, &[(name, value)]);
    }

    pub(super) fn set_options(&self, table: Table, options: &[(&str, &str)]) {
        // RocksDB applies options before it saves them in a file that is never read. A full disk may refuse that file.
        if let Err(error) = self.db().set_options_cf(self.table(table), options) {
            tracing::debug!(%error, ?options, "RocksDB's options were not saved");
        }
    }

    /// Reads a property that RocksDB always has.
    fn number_property(&self, table: Table, property: &PropName) -> u64 {
        self.db().property_int_value_cf(self.table(table), property).ok().flatten().unwrap_or(0)
    }

    pub(super) fn lsm_levels(&self, table: Table) -> Vec<LevelStats> {
        let text = self.db().property_value_cf(self.table(table), properties::LEVELSTATS);
        text.ok().flatten().unwrap_or_default().lines().filter_map(parse_level).collect()
    }
}

/// Parses a row of the table `Level Files Size(MB)`.
fn parse_level(row: &str) -> Option<LevelStats> {
    let mut numbers = row.split_whitespace().skip(1).map(|number| number.parse::<u64>().ok());
    Some(LevelStats { files: numbers.next()??, bytes: numbers.next()?? << 20 })
}

fn stall_count(stalls: &str, name: &str) -> Option<u64> {
    stalls.split(',').find_map(|count| count.trim().strip_prefix(name)?.strip_prefix(": ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use rocksdb::WriteBatch;

    use super::*;
    use crate::data_engine::DataOptions;
    use crate::storage::Storage;

    #[test]
    fn the_statistics_follow_flushes_and_stalls_of_rocksdb() {
        let (store, _) =
            Store::open(&Storage::Memory, "/".as_ref(), &DataOptions::default(), &Default::default()).unwrap();
        let table = store.table(Table::Latest);
        for _ in 0..9 {
            let mut batch = WriteBatch::default();
            batch.put_cf(table, b"key", std::iter::repeat_with(rand::random).take(1 << 20).collect::<Vec<u8>>());
            store.write(batch).unwrap();
            store.flush().unwrap();
        }
        let levels = store.lsm_levels(Table::Latest);
        assert_eq!((levels.len(), levels[0]), (7, LevelStats { files: 9, bytes: 9 << 20 }));

        let stalls = || {
            let text = store.db().property_value_cf(table, WRITE_STALLS).unwrap().unwrap();
            ["total-delays", "total-stops"].map(|name| stall_count(&text, name).unwrap().min(1))
        };
        assert_eq!(stalls(), [0, 0]);
        let limits = ["level0_slowdown_writes_trigger", "level0_stop_writes_trigger"].map(|limit| (limit, "9"));
        store.db().set_options_cf(table, &[limits[0], limits[1], ("disable_auto_compactions", "false")]).unwrap();
        assert_eq!(stalls(), [0, 1]);
    }
}
