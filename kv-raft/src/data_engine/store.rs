//! The RocksDB wrapper: opens and validates the database, writes without a write-ahead log, and latches the first
//! failure.
//!
//! Invariants: every write goes through [`Store::write`]; a replica's latest versions change only under a
//! [`CacheWriteGuard`](super::row_cache::CacheWriteGuard), or the row cache would become stale; the first failure wakes
//! all waiters, and every later write fails.
//!
//! Not here: the contents of writes (`write_buffer`, `state_machine`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use kv_env::{DAMAGED_HEADER, DAMAGED_RECORD, Environment};
use kv_memory::Account;
use parking_lot::Mutex;
use rocksdb::{
    Cache, ColumnFamily, DB, ErrorKind, FlushOptions, IteratorMode, ReadOptions, Snapshot, WriteBatch, WriteOptions,
};

use super::absences::AbsenceTable;
use super::base_level::BaseLevel;
use super::blobs::Separation;
use super::changes::buffer::ChangeBufferBudget;
use super::error::{DataError, OpenError, check_readable, denial_in};
use super::keys;
use super::layout::migrate::{FORMAT, migrate, put_format};
use super::levels::Levels;
use super::mvcc::gc::Safepoints;
use super::options::{self, DataOptions, Table};
use super::read_ahead::Readers;
use super::row_cache::RowCache;
use super::sorted_run::Ingestion;
use super::write_buffer::WriteBufferBudget;
use crate::disk_space::account::DiskAccount;
use crate::failure::Failure;
use crate::storage::Storage;
use crate::{direct, failpoint};

/// The directory of a database in memory, which has a file system to itself. It must be a directory that exists on
/// every machine, because the `rocksdb` crate would otherwise create it on the real disk.
const MEMORY_DIR: &str = "/dev";

/// More than the length of `CURRENT`, which holds the name of the manifest.
const CURRENT_BYTES_MAX: usize = 256;

/// The database, with its caches, memory budgets and failure state.
pub(crate) struct Store {
    db: DB,
    environment: Environment,
    dir: PathBuf,
    options: DataOptions,
    failure: Failure,
    blocks: Cache,
    rows: RowCache,
    readers: OnceLock<Readers>,
    absences: AbsenceTable,
    write_buffer: WriteBufferBudget,
    change_buffer_budget: Arc<ChangeBufferBudget>,
    levels: Levels,
    separation: Separation,
    ingestion: Ingestion,
    base_level: Mutex<BaseLevel>,
    flushed_sequence: AtomicU64,
    disk: DiskAccount,
    is_in_memory: bool,
}

self_cell::self_cell! {
    /// A RocksDB snapshot that keeps the database open.
    pub(crate) struct DbSnapshot {
        owner: Arc<Store>,
        #[covariant]
        dependent: Snapshot,
    }
}

impl DbSnapshot {
    pub(crate) fn take(store: &Arc<Store>) -> Self {
        Self::new(Arc::clone(store), |store| store.db.snapshot())
    }
}

impl Store {
    /// Opens a directory and returns its format, without modifying existing data.
    pub(crate) fn open(
        storage: &Storage,
        dir: &Path,
        options: &DataOptions,
        safepoints: &Arc<Safepoints>,
    ) -> Result<(Self, u32), OpenError> {
        let io = |source| OpenError::Io { dir: dir.to_owned(), source };
        let (environment, dir, mut database) = match storage {
            Storage::Disk(keys) => {
                std::fs::create_dir_all(dir).map_err(io)?;
                check_readable(dir).map_err(io)?;
                let is_new = is_new(dir)?;
                // In the simulation, buffered I/O is faster.
                let direct = !cfg!(feature = "sim") && direct::takes_direct_writes(dir);
                (Environment::disk(keys), dir, options::database(options, is_new, direct))
            }
            Storage::Memory => (Environment::memory(), Path::new(MEMORY_DIR), options::database(options, true, false)),
        };
        database.set_env(environment.rocksdb());
        // Read the manifest's name first: RocksDB may start a new manifest before it notices missing files.
        let manifest = manifest_name(&environment, dir).unwrap_or_default();
        options::start_threads(options).map_err(io)?;
        let ingestion = Ingestion::default();
        let blocks = Cache::new_lru_cache(options::block_cache_bytes(options));
        let tables = options::tables(options, &blocks, safepoints, &ingestion.load_ends);
        let db = DB::open_cf_descriptors(&database, dir, tables)
            .map_err(|error| opening(dir, &error).in_manifest(&manifest))?;
        let rows = RowCache::new(options::row_cache_bytes(options));
        let write_buffer = WriteBufferBudget::new(options::replica_buffers_bytes(options));
        let change_buffer_budget = ChangeBufferBudget::new(options::change_buffer_bytes(options));
        let levels = Levels::new(options.known_level);
        let store = Self {
            flushed_sequence: AtomicU64::new(db.latest_sequence_number()),
            db,
            environment,
            dir: dir.to_owned(),
            options: options.clone(),
            failure: Failure::default(),
            blocks,
            rows,
            readers: OnceLock::new(),
            absences: AbsenceTable::default(),
            write_buffer,
            change_buffer_budget,
            levels,
            separation: Separation::new(storage),
            ingestion,
            base_level: Mutex::default(),
            disk: DiskAccount::default(),
            is_in_memory: matches!(storage, Storage::Memory),
        };
        let format = store.check_format()?;
        store.check_level()?;
        store.check_blob_files()?;
        store.verify(options.verify_bytes).map_err(|error| opening(dir, &error))?;
        Ok((store, format))
    }

    /// Migrates a validated directory from `format` and enables compactions.
    pub(crate) fn begin(&self, format: u32) -> Result<(), OpenError> {
        self.delete_unreferenced_files().map_err(|source| OpenError::Io { dir: self.dir.clone(), source })?;
        migrate(self, format).map_err(|error| self.unchanged(&error))?;
        self.begin_separating().map_err(|error| self.unchanged(&error))?;
        #[cfg(not(feature = "sim"))]
        self.begin_compactions().map_err(|error| opening(&self.dir, &error))?;
        Ok(())
    }

    /// Classifies an error during opening: an undecodable row is corruption, and a failed write is an I/O error.
    fn unchanged(&self, error: &DataError) -> OpenError {
        match self.check_healthy() {
            Ok(()) => self.damaged(error.to_string()),
            Err(why) => OpenError::Io { dir: self.dir.clone(), source: io::Error::other(why) },
        }
    }

    pub(super) fn damaged(&self, what: String) -> OpenError {
        OpenError::Damaged { dir: self.dir.clone(), what }
    }

    /// Returns the directory's format. A new directory gets the current format.
    fn check_format(&self) -> Result<u32, OpenError> {
        match self.number(keys::META_FORMAT, "format")? {
            Some(found) if (1..=FORMAT).contains(&found) => Ok(found),
            Some(found) => Err(OpenError::Format { dir: self.dir.clone(), found, known: FORMAT }),
            None if self.live_bytes() > 0 => Err(self.damaged("it contains data but no format version".to_owned())),
            None => {
                let mut batch = WriteBatch::default();
                put_format(self, &mut batch);
                let written = self.write(batch).and_then(|()| self.flush());
                written.map(|()| FORMAT).map_err(|error| self.unchanged(&error))
            }
        }
    }

    /// Reads a database-wide number from the meta table.
    pub(super) fn number(&self, key: &[u8], what: &str) -> Result<Option<u32>, OpenError> {
        let found = self.db.get_cf(self.table(Table::Meta), key).map_err(|error| opening(&self.dir, &error))?;
        let decode = |bytes: Vec<u8>| bytes.as_slice().try_into().map(u32::from_be_bytes);
        found.map(decode).transpose().map_err(|_| self.damaged(format!("cannot decode its {what}")))
    }

    /// Verifies block checksums: of all tables in a small database, otherwise of the meta table only. Other corruption
    /// is detected when it is read, and is fatal.
    fn verify(&self, whole_up_to: u64) -> Result<(), rocksdb::Error> {
        let whole = self.live_bytes() <= whole_up_to;
        for table in Table::ALL {
            if whole || table == Table::Meta {
                let mut options = ReadOptions::default();
                options.fill_cache(false);
                options.set_verify_checksums(true);
                for row in self.db.iterator_cf_opt(self.table(table), options, IteratorMode::Start) {
                    row?;
                }
            }
        }
        Ok(())
    }

    /// Enables compactions. They are off until validation, so that a corrupt directory is not rewritten.
    #[cfg(not(feature = "sim"))]
    fn begin_compactions(&self) -> Result<(), rocksdb::Error> {
        let mut tables = Table::ALL.into_iter();
        tables.try_for_each(|table| self.db.set_options_cf(self.table(table), &[("disable_auto_compactions", "false")]))
    }

    fn live_bytes(&self) -> u64 {
        let files = self.db.live_files().unwrap_or_default();
        let blobs = self.files(Table::Latest).blobs.into_iter().map(|file| file.bytes);
        files.iter().map(|file| u64::try_from(file.size).unwrap_or(u64::MAX)).chain(blobs).sum()
    }

    /// Returns the data directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn options(&self) -> &DataOptions {
        &self.options
    }

    /// Returns the node's memory account.
    pub(crate) fn memory(&self) -> &Account {
        &self.options.memory
    }

    /// Returns the node's account of disk space.
    pub(crate) fn disk(&self) -> &DiskAccount {
        &self.disk
    }

    pub(super) fn is_in_memory(&self) -> bool {
        self.is_in_memory
    }

    /// Returns the size of the values whose expiry one command may change while this node leads. By default it is a
    /// quarter of the memory budget, because watchers read the whole command from memory.
    pub(super) fn rewrite_bytes_max(&self) -> usize {
        const BYTES_MIN: usize = 32 << 20;
        (self.options.write_buffer_bytes >> 20).saturating_mul(2 << 20).max(BYTES_MIN)
    }

    pub(super) fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Returns the path of the current manifest.
    pub(super) fn manifest(&self) -> io::Result<PathBuf> {
        Ok(self.dir.join(manifest_name(&self.environment, &self.dir)?))
    }

    /// The database, for tests that inspect or damage rows.
    #[cfg(test)]
    pub(crate) fn raw_db(&self) -> &DB {
        &self.db
    }

    #[cfg(test)]
    pub(crate) fn raw_table(&self, table: Table) -> &ColumnFamily {
        self.table(table)
    }

    /// The database, for reading.
    pub(super) fn db(&self) -> &DB {
        &self.db
    }

    /// Limits both caches to a percentage of their configured sizes, and evicts the rest. Blocking.
    pub(super) fn limit_caches(&self, percent: u8) {
        let part = |bytes: usize| bytes.saturating_mul(percent.into()) / 100;
        self.blocks.clone().set_capacity(part(options::block_cache_bytes(&self.options)));
        self.rows.set_capacity(part(options::row_cache_bytes(&self.options)));
    }

    /// Returns the row cache.
    pub(crate) fn rows(&self) -> &RowCache {
        &self.rows
    }

    /// Returns the state of read-ahead, which is off until this is set.
    pub(super) fn readers(&self) -> &OnceLock<Readers> {
        &self.readers
    }

    pub(super) fn levels(&self) -> &Levels {
        &self.levels
    }

    pub(super) fn separation(&self) -> &Separation {
        &self.separation
    }

    pub(super) fn ingestion(&self) -> &Ingestion {
        &self.ingestion
    }

    pub(super) fn base_level(&self) -> &Mutex<BaseLevel> {
        &self.base_level
    }

    /// Returns the memory budget of the write buffers.
    pub(crate) fn write_buffer(&self) -> &WriteBufferBudget {
        &self.write_buffer
    }

    /// Returns the versions of the absent keys that are watched on this node.
    pub(crate) fn absences(&self) -> &AbsenceTable {
        &self.absences
    }

    /// Returns the memory budget of the change buffers.
    pub(crate) fn change_buffer_budget(&self) -> &Arc<ChangeBufferBudget> {
        &self.change_buffer_budget
    }

    pub(super) fn table(&self, table: Table) -> &ColumnFamily {
        self.db.cf_handle(table.name()).expect("opened with all tables")
    }

    /// Converts a RocksDB result. An error fails the store permanently.
    pub(super) fn checked<T>(&self, result: Result<T, impl std::fmt::Display>) -> Result<T, DataError> {
        result.map_err(|error| self.fail(format!("{}: {error}", self.dir.display())))
    }

    /// Fails the store permanently, so that it rejects all further writes.
    pub(crate) fn fail(&self, why: String) -> DataError {
        self.failure.set(&why);
        DataError::Failed(why)
    }

    /// Returns an error if the store has failed.
    pub(crate) fn check_healthy(&self) -> Result<(), DataError> {
        self.failure.reason().map_or(Ok(()), |why| Err(DataError::Failed(why)))
    }

    /// Applies a batch atomically. It is durable after the next flush.
    pub(crate) fn write(&self, batch: WriteBatch) -> Result<(), DataError> {
        self.check_healthy()?;
        failpoint!("data.write", self.fail("a failpoint".to_owned()));
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.checked(self.db.write_opt(batch, &options))
    }

    /// Flushes all tables atomically. It refuses after any failure, because a disk that has failed may report lost
    /// writes as successful. Blocking.
    pub(crate) fn flush(&self) -> Result<(), DataError> {
        self.check_healthy()?;
        failpoint!("data.flush", self.fail("a failpoint".to_owned()));
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let sequence = self.db.latest_sequence_number();
        self.checked(self.db.flush_cfs_opt(&Table::ALL.map(|table| self.table(table)), &options))?;
        self.flushed_sequence.fetch_max(sequence, Ordering::Release);
        self.notice_blobs();
        #[cfg(feature = "sim")]
        self.compact_in_line()?;
        #[cfg(feature = "sim")]
        assert!(self.caches_are_half_empty()?, "a cache may evict, which breaks replay: raise data_cache");
        Ok(())
    }

    /// Starts a flush in the background, so that the next one has less to wait for. The simulation could not replay that.
    pub(super) fn begin_flush(&self) -> Result<(), DataError> {
        if cfg!(feature = "sim") {
            return Ok(());
        }
        let mut options = FlushOptions::default();
        options.set_wait(false);
        self.checked(self.db.flush_cfs_opt(&Table::ALL.map(|table| self.table(table)), &options))
    }

    /// Returns a sequence number of RocksDB up to which all writes are durable.
    pub(super) fn flushed_sequence(&self) -> u64 {
        self.flushed_sequence.load(Ordering::Acquire)
    }

    /// Returns the sequence number of RocksDB's oldest snapshot, or the highest number if it has none.
    pub(super) fn oldest_snapshot_sequence(&self) -> u64 {
        match self.db.property_int_value("rocksdb.oldest-snapshot-sequence") {
            Ok(Some(0)) => u64::MAX,
            sequence => sequence.ok().flatten().unwrap_or(0),
        }
    }

    /// Returns whether both caches are far from evicting, although their partitions fill unevenly. The simulation needs
    /// that, because the victim of an eviction depends on addresses and on RocksDB's random ids.
    #[cfg(feature = "sim")]
    fn caches_are_half_empty(&self) -> Result<bool, DataError> {
        // All tables share one block cache.
        let table = self.table(Table::Latest);
        let used = self.checked(self.db.property_int_value_cf(table, rocksdb::properties::BLOCK_CACHE_USAGE))?;
        let capacity = self.checked(self.db.property_int_value_cf(table, rocksdb::properties::BLOCK_CACHE_CAPACITY))?;
        Ok(used.zip(capacity).is_some_and(|(used, capacity)| used <= capacity / 2) && self.rows.is_half_empty())
    }

    /// Replaces background compaction in the simulation. Its timing, and thus cache hits, would depend on real time.
    #[cfg(feature = "sim")]
    fn compact_in_line(&self) -> Result<(), DataError> {
        let first_level = rocksdb::properties::num_files_at_level(0);
        for table in Table::ALL.map(|table| self.table(table)) {
            let files = self.checked(self.db.property_int_value_cf(table, &first_level))?.unwrap_or(0);
            if files >= u64::from(options::FIRST_LEVEL_FILES.unsigned_abs()) {
                self.db.compact_range_cf(table, None::<&[u8]>, None::<&[u8]>);
            }
        }
        // The threads delete obsolete files after their work is reported as done, and re-encryption counts those files.
        self.checked(self.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()))
    }

    pub(crate) async fn failed(&self) -> String {
        self.failure.wait().await
    }
}

fn manifest_name(environment: &Environment, dir: &Path) -> io::Result<String> {
    let current = environment.open(&dir.join("CURRENT"))?.read_at(0, CURRENT_BYTES_MAX)?;
    Ok(String::from_utf8_lossy(&current).trim_end().to_owned())
}

/// Returns whether the directory has no SST files, and so never stored data.
///
/// The format row is flushed before the engine opens, so any other files come from an interrupted first start, which
/// may have left a `CURRENT` file without all column families. If SST files were lost instead, the manifest lists them
/// and RocksDB fails to open.
fn is_new(dir: &Path) -> Result<bool, OpenError> {
    let io = |source| OpenError::Io { dir: dir.to_owned(), source };
    for entry in std::fs::read_dir(dir).map_err(io)? {
        let path = entry.map_err(io)?.path();
        if path.extension().is_some_and(|extension| extension == "sst") {
            let current = dir.join("CURRENT");
            if current.try_exists().map_err(io)? {
                return Ok(false);
            }
            let what = format!("{} is missing, but SST files exist", current.display());
            return Err(OpenError::Damaged { dir: dir.to_owned(), what });
        }
    }
    Ok(true)
}

impl OpenError {
    /// RocksDB does not name the manifest when its contents are damaged.
    fn in_manifest(self, manifest: &str) -> Self {
        match self {
            Self::Damaged { dir, what } if ![".sst", ".blob", "MANIFEST"].iter().any(|name| what.contains(name)) => {
                let what = format!("{what} (in the manifest, {manifest:?})");
                Self::Damaged { dir, what }
            }
            other @ (Self::Damaged { .. }
            | Self::Locked { .. }
            | Self::Format { .. }
            | Self::Level { .. }
            | Self::Io { .. }) => other,
        }
    }
}

/// Classifies a RocksDB error by its kind and text, which is all that RocksDB provides.
fn opening(dir: &Path, error: &rocksdb::Error) -> OpenError {
    let dir = dir.to_owned();
    let what = error.to_string();
    let says = |part: &str| what.contains(part);
    if let Some(denial) = denial_in(&what) {
        OpenError::Io { dir, source: denial }
    } else if error.kind() == ErrorKind::IOError && (says("/LOCK") || says("lock hold")) {
        OpenError::Locked { dir }
    } else if error.kind() == ErrorKind::IOError
        && !["No such file", DAMAGED_HEADER, DAMAGED_RECORD].into_iter().any(says)
    {
        OpenError::Io { dir, source: io::Error::other(what) }
    } else {
        OpenError::Damaged { dir, what }
    }
}
