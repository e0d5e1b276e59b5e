//! RocksDB configuration and tuning. All memory comes from one budget.
//!
//! Not here: the contents of the column families (`layout`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_env::FileBoundaries;
use kv_memory::Account;
use kv_proto::levels::NEWEST;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, CompactionPri, DBCompressionType, Env,
    LogLevel, Options,
};

use super::mvcc::gc::{CollectorFactory, Safepoints};
use crate::background;
use crate::flow::backlog;
use crate::limits::Limit;
use crate::timing::FLUSH_BYTES_DEFAULT;

/// The data engine's resource limits.
#[derive(Clone, Debug)]
pub struct DataOptions {
    /// The memory for cached blocks, indexes, filters and rows, in bytes.
    pub cache_bytes: usize,
    /// The memory for unflushed writes, in bytes.
    pub write_buffer_bytes: usize,
    /// Threads for flushes and compactions.
    pub background_threads: u16,
    /// Bytes per second that flushes and compactions may write together; 0 is unlimited.
    pub background_bytes_per_second: u64,
    /// The maximum number of open SST and blob files.
    pub open_files: u32,
    /// If the SST and blob files total at most this many bytes, every block is verified at startup.
    pub verify_bytes: u64,
    /// The highest feature level that this process supports; see [`kv_proto::levels`].
    pub known_level: u32,
    /// The node's memory account, for the values that replicas copy while they apply log entries.
    pub memory: Account,
}

impl Default for DataOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 128 << 20,
            write_buffer_bytes: 64 << 20,
            background_threads: 2,
            background_bytes_per_second: 0,
            open_files: 512,
            verify_bytes: 128 << 20,
            known_level: NEWEST,
            memory: Account::new(192 << 20),
        }
    }
}

/// The row cache gets 1/N of the cache memory. A hit saves a point read its search, but unlike a block it caches no
/// neighbouring rows or filters.
const ROW_CACHE_DIVISOR: usize = 4;

/// The replicas' write buffers get 1/N of the write memory.
const WRITE_BUFFER_DIVISOR: usize = 4;

/// The cap on the write buffers. A third of it is written at once while other writers wait, and more gains nothing.
const REPLICA_BUFFERS_BYTES_MAX: usize = 24 << 20;

/// While there are watchers, change buffers may use an additional 1/N of the write memory.
const CHANGE_BUFFER_DIVISOR: usize = 4;

/// The memtables that fit in their share of the write memory: one active and one being flushed.
const MEMTABLES: usize = 2;

/// The backlogs at which RocksDB delays or stops the writes of all shards. Flow control acts long before.
const MEMTABLES_STOP: i32 = 10;
const LEVEL0_FILES_DELAY: i32 = 96;
const LEVEL0_FILES_STOP: i32 = 128;
const DEBT_BYTES_DELAY: usize = 128 << 30;

const _: () = assert!(backlog::MEMTABLES.refuse_from < MEMTABLES_STOP as u64 - 1);
const _: () = assert!(backlog::LEVEL0_FILES.refuse_from < LEVEL0_FILES_DELAY as u64);
const _: () = assert!(backlog::DEBT_GIBIBYTES.refuse_from << 30 < DEBT_BYTES_DELAY as u64);

/// One thread flushes. Two can compact, so that a long compaction of a deep level does not block level 0. RocksDB uses
/// the second only while it has a backlog.
const BACKGROUND_JOBS_MIN: u16 = 3;

/// A compaction reads ahead in each of its level-0 files. Each buffer gets 1/N of a memtable, up to RocksDB's default.
const READAHEAD_DIVISOR: usize = 48;
const READAHEAD_BYTES_MAX: usize = 2 << 20;

/// The number of level-0 files that triggers a compaction. Each compaction rewrites the overlapping part of the next
/// level, so twice the default halves that cost. Point reads only check more in-memory filters.
pub(super) const FIRST_LEVEL_FILES: i32 = 8;

/// The level below level 0 holds this many flushes, which is about the size of level 0 after compression.
pub(super) const BASE_LEVEL_FLUSHES: u64 = 4;

/// The ratio of the sizes of adjacent levels. Each merge into the bottom level compresses about this multiple of its new
/// data again. At RocksDB's default of 10, that takes most of the CPU time of a load. The price is that the upper levels
/// may hold a fifth of the data instead of a tenth.
const LEVEL_MULTIPLIER: f64 = 5.0;

/// The fastest regular level of zstd. On blocks of [`BLOCK_BYTES`], the default level of 3 saves almost no more space.
const ZSTD_LEVEL: i32 = 1;
/// RocksDB's defaults for options that only zlib uses.
const ZLIB_WINDOW_BITS: i32 = -14;
const ZLIB_STRATEGY: i32 = 0;

/// Below this a flush makes files so small that compaction cannot keep up.
const MEMTABLE_BYTES_MIN: usize = 2 << 20;

/// Small enough for a point read in one disk access, and large enough to compress.
const BLOCK_BYTES: usize = 8 << 10;

/// One index entry in N has a whole key and block address, and the others only differences. With RocksDB's default of 1,
/// the indexes of small rows take as much of the block cache as their filters.
const INDEX_RESTART_INTERVAL: i32 = 16;

/// Rows of this size are stored in blob files. Each would fill a block of its own, so separating it neither worsens its
/// compression nor adds a read to a scan.
pub(crate) const BLOB_BYTES_MIN: usize = BLOCK_BYTES;

/// Bloom-equivalent filter bits per key, for a false positive rate of 1%.
const FILTER_BITS: f64 = 10.0;

/// The target size of SST and blob files, which gives 16,384 files per terabyte. Recently read files stay open.
pub(super) const TABLE_FILE_BYTES: u64 = 64 << 20;

/// Dirty pages are written back in steps of this length, so that a sync at the end has little left to wait for.
const BYTES_PER_SYNC: u64 = 1 << 20;

/// The size of each write, unless a block is larger. A kernel without full preemption copies a write without releasing
/// the CPU, so 1 MiB would delay a woken thread by a millisecond.
const WRITE_BYTES: u64 = 64 << 10;

/// The size of each direct write. It involves no copy, but the Raft log queues behind it for the disk.
const DIRECT_WRITE_BYTES: u64 = 256 << 10;

/// Refill period of the rate limiter and the share of low-priority requests in it: RocksDB's defaults.
const RATE_REFILL_MICROS: i64 = 100_000;
const RATE_FAIRNESS: i32 = 10;

/// Old versions are erased at least daily, even if they take too little space to be worth a rewrite.
const COLLECTION_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// One block in N is also compressed with zstd, to estimate what moving its file to the last level would save. The choice
/// is random, which the simulation could not replay.
const COMPRESSION_SAMPLE_BLOCKS: u32 = if cfg!(feature = "sim") { 0 } else { 64 };

/// The tables, one column family each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Table {
    Latest,
    History,
    Changes,
    Meta,
    /// The headers of the large rows of `Latest` (`headers`).
    Headers,
}

impl Table {
    pub(crate) const ALL: [Self; 5] = [Self::Latest, Self::History, Self::Changes, Self::Meta, Self::Headers];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Latest => "latest",
            Self::History => "history",
            Self::Changes => "changes",
            Self::Meta => "meta",
            // Every database has this column family. A new one would keep older builds from opening the directory.
            Self::Headers => "default",
        }
    }

    /// Returns whether the table's rows become garbage when the safepoint passes them.
    pub(crate) fn has_old_versions(self) -> bool {
        matches!(self, Self::History | Self::Changes)
    }

    pub(crate) fn of_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|table| table.name() == name)
    }
}

/// Returns the database-wide options. `direct` says whether the directory supports direct I/O.
pub(crate) fn database(options: &DataOptions, create: bool, direct: bool) -> Options {
    let mut db = Options::default();
    db.create_if_missing(create);
    db.create_missing_column_families(create);
    db.set_paranoid_checks(true);
    // The applied log id and the data it belongs to reach the disk together or not at all.
    db.set_atomic_flush(true);
    db.set_db_write_buffer_size(memtable_bytes(options));
    // When shards apply concurrently, one thread writes for all while the others sleep. One thread in a memtable is
    // faster than several (441,000 versus 214,000 puts/s on two cores), and spinning takes CPU from runnable threads.
    db.set_allow_concurrent_memtable_write(false);
    db.set_enable_write_thread_adaptive_yield(false);
    db.set_max_background_jobs(background_jobs(options));
    db.set_max_open_files(i32::try_from(options.open_files).unwrap_or(i32::MAX));
    let readahead_bytes = (table_memtable_bytes(options) / READAHEAD_DIVISOR).next_power_of_two();
    db.set_compaction_readahead_size(readahead_bytes.min(READAHEAD_BYTES_MAX));
    db.set_bytes_per_sync(BYTES_PER_SYNC);
    // Flushed and compacted data is read through our own caches. The page cache would cost up to a tenth of the CPU
    // time of a single client's batches, and would write to disk in bursts.
    db.set_use_direct_io_for_flush_and_compaction(direct);
    db.set_writable_file_max_buffer_size(if direct { DIRECT_WRITE_BYTES } else { WRITE_BYTES });
    // RocksDB's own log is not encrypted, and names keys below this level, as the log that an older build left may do.
    // The node logs the important events itself.
    db.set_log_level(LogLevel::Warn);
    db.set_keep_log_file_num(1);
    db.set_max_log_file_size(1 << 20);
    db.set_stats_dump_period_sec(0);
    if let Ok(rate @ 1..) = i64::try_from(options.background_bytes_per_second) {
        db.set_ratelimiter(rate, RATE_REFILL_MICROS, RATE_FAIRNESS);
    }
    // RocksDB would reserve 70 MiB for each new file, which a nearly full disk lacks even if the file stays small.
    // In the simulation, dropping the engine is a crash that loses unflushed data.
    let without_setters = format!("allow_fallocate=false;avoid_flush_during_shutdown={}", cfg!(feature = "sim"));
    db.get_options_from_string(without_setters).expect("RocksDB knows the options")
}

/// A file is marked for compaction if half of this many consecutive rows are tombstones.
const DELETED_WINDOW: usize = 8192;

/// Starts RocksDB's process-wide thread pools at low priority, with their default sizes. Otherwise they would inherit
/// the priority of the thread that opens the first database.
pub(crate) fn start_threads(options: &DataOptions) -> io::Result<()> {
    let flushes = (background_jobs(options) / 4).max(1);
    let compactions = (background_jobs(options) - flushes).max(1);
    let started = background::run(move || {
        let mut env = Env::new()?;
        env.set_high_priority_background_threads(flushes);
        env.set_background_threads(compactions);
        Ok(())
    })?;
    started.map_err(|error: rocksdb::Error| io::Error::other(error))
}

fn background_jobs(options: &DataOptions) -> i32 {
    i32::from(options.background_threads.max(BACKGROUND_JOBS_MIN))
}

/// Returns the size of the pool for urgent flushes and compactions. One more thread serves compactions on demand.
pub(super) fn urgent_threads(options: &DataOptions) -> u16 {
    options.background_threads.max(BACKGROUND_JOBS_MIN) + 1
}

/// Returns the capacity of the block cache.
pub(super) fn block_cache_bytes(options: &DataOptions) -> usize {
    options.cache_bytes - row_cache_bytes(options)
}

/// The column families with their options; one block cache serves all. `boundaries` apply to the `latest` table.
pub(crate) fn tables(
    options: &DataOptions,
    cache: &Cache,
    safepoints: &Arc<Safepoints>,
    boundaries: &FileBoundaries,
) -> Vec<ColumnFamilyDescriptor> {
    let describe = |table: Table| {
        let mut out = of_table(table, options, cache, safepoints);
        if table == Table::Latest {
            kv_env::tables::partition_at(&mut out, boundaries);
        }
        ColumnFamilyDescriptor::new(table.name(), out)
    };
    Table::ALL.map(describe).into()
}

/// Returns the options for SST files that are written for ingestion, with LZ4 or the fastest regular level of zstd.
pub(crate) fn external_file(table: Table, is_zstd: bool) -> Options {
    let mut out = if is_zstd { Options::default() } else { with_compression_samples() };
    out.set_block_based_table_factory(&blocks(table));
    kv_env::tables::collect_samples(&mut out);
    out.set_compression_type(DBCompressionType::Lz4);
    if is_zstd {
        out.set_compression_type(DBCompressionType::Zstd);
        out.set_compression_options(ZLIB_WINDOW_BITS, ZSTD_LEVEL, ZLIB_STRATEGY, 0);
    }
    out
}

fn with_compression_samples() -> Options {
    let sampling = format!("sample_for_compression={COMPRESSION_SAMPLE_BLOCKS}");
    Options::default().get_options_from_string(sampling).expect("RocksDB knows the option")
}

/// Returns the options for blob files, which `Store::begin_separating` switches on. A value is compressed only once, so
/// it gets zstd at once.
fn with_blobs(mut base: Options, cache: &Cache) -> Options {
    let level = format!("blob_compression_opts={{level={ZSTD_LEVEL}}}");
    let mut out = base.get_options_from_string(level).expect("RocksDB knows the option");
    out.set_min_blob_size(BLOB_BYTES_MIN as u64);
    out.set_blob_file_size(TABLE_FILE_BYTES);
    out.set_blob_compression_type(DBCompressionType::Zstd);
    out.set_blob_cache(cache);
    kv_env::rewrite::add_filter(&mut out);
    out
}

fn of_table(table: Table, options: &DataOptions, cache: &Cache, safepoints: &Arc<Safepoints>) -> Options {
    let mut blocks = blocks(table);
    blocks.set_block_cache(cache);
    let base = with_compression_samples();
    // Old versions stay in their SST files: the filter that collects them would read every blob in every compaction.
    let mut out = if table == Table::Latest { with_blobs(base, cache) } else { base };
    kv_env::tables::collect_samples(&mut out);
    if matches!(table, Table::Latest | Table::Headers) {
        kv_env::tables::collect_blob_sizes(&mut out);
    }
    out.set_block_based_table_factory(&blocks);
    out.set_write_buffer_size(table_memtable_bytes(options));
    out.set_max_write_buffer_number(MEMTABLES_STOP);
    // lz4 is nearly free in the levels that are rewritten often. The bottom level holds most of the data, and
    // zstd halves it again.
    out.set_compression_type(DBCompressionType::Lz4);
    out.set_bottommost_compression_type(DBCompressionType::Zstd);
    out.set_bottommost_compression_options(ZLIB_WINDOW_BITS, ZSTD_LEVEL, ZLIB_STRATEGY, 0, true);
    out.set_target_file_size_base(TABLE_FILE_BYTES);
    out.set_max_bytes_for_level_base(FLUSH_BYTES_DEFAULT * BASE_LEVEL_FLUSHES);
    out.set_max_bytes_for_level_multiplier(LEVEL_MULTIPLIER);
    out.set_level_zero_file_num_compaction_trigger(FIRST_LEVEL_FILES);
    out.set_level_zero_slowdown_writes_trigger(LEVEL0_FILES_DELAY);
    out.set_level_zero_stop_writes_trigger(LEVEL0_FILES_STOP);
    out.set_soft_pending_compaction_bytes_limit(DEBT_BYTES_DELAY);
    // Compact the files with the least overlap first, to minimize write amplification.
    out.set_compaction_pri(CompactionPri::MinOverlappingRatio);
    out.set_level_compaction_dynamic_level_bytes(true);
    // Frees the space of a queue's finished jobs, whose tombstones a scan must pass until it knows them (`empty_ranges`).
    out.add_compact_on_deletion_collector_factory(DELETED_WINDOW, DELETED_WINDOW / 2, 0.5);
    // Enabled by `Store::begin`, after the directory is validated.
    out.set_disable_auto_compactions(true);
    if table.has_old_versions() {
        out.set_periodic_compaction_seconds(COLLECTION_PERIOD.as_secs());
        out.set_compaction_filter_factory(CollectorFactory { safepoints: Arc::clone(safepoints), table });
    }
    out
}

fn blocks(table: Table) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_format_version(5);
    blocks.set_block_size(BLOCK_BYTES);
    // With more data than memory, indexes and filters do not fit either. Partition them, cache them like data, and pin
    // their top level.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_index_block_restart_interval(INDEX_RESTART_INTERVAL);
    blocks.set_partition_filters(true);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_top_level_index_and_filter(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    match table {
        // These tables serve point reads. Ribbon filters are a third smaller than Bloom filters, but short-lived new
        // files get Bloom filters, which are cheaper to build.
        Table::Latest | Table::Meta | Table::Headers => {
            blocks.set_hybrid_ribbon_filter(FILTER_BITS, 1);
            blocks.set_whole_key_filtering(true);
        }
        // These tables are read only by seeks, which use no filter.
        Table::History | Table::Changes => {}
    }
    blocks
}

/// Returns the capacity of the row cache.
pub(super) fn row_cache_bytes(options: &DataOptions) -> usize {
    options.cache_bytes / ROW_CACHE_DIVISOR
}

/// Returns the total capacity of the replicas' write buffers.
pub(super) fn replica_buffers_bytes(options: &DataOptions) -> usize {
    // The simulation uses a tiny buffer, so that it fills often.
    let bytes_max = if cfg!(feature = "sim") { 8 << 10 } else { REPLICA_BUFFERS_BYTES_MAX };
    (options.write_buffer_bytes / WRITE_BUFFER_DIVISOR).min(bytes_max)
}

/// Returns the total capacity of the change buffers.
pub(super) fn change_buffer_bytes(options: &DataOptions) -> usize {
    Limit::ChangeBufferBytes.of_count(options.write_buffer_bytes / CHANGE_BUFFER_DIVISOR)
}

/// Returns the memory for all memtables.
pub(super) fn memtable_bytes(options: &DataOptions) -> usize {
    let left = options.write_buffer_bytes - replica_buffers_bytes(options);
    left.max(MEMTABLE_BYTES_MIN * MEMTABLES)
}

/// Returns the size at which a memtable is flushed.
pub(super) fn table_memtable_bytes(options: &DataOptions) -> usize {
    memtable_bytes(options) / MEMTABLES
}
