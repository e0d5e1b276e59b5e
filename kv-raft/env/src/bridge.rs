//! The declarations that the C++ files and Rust share. cxx checks them on both sides, and turns errors into
//! exceptions and back. Paths are bytes, since they need not be UTF-8.
//!
//! Not here: the safe interface (`environment`).

#![allow(unsafe_code, unreachable_pub, clippy::panic, reason = "in the code that cxx generates")]

use std::pin::Pin;

use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, ColumnFamily, DB, Options};

use crate::blob_sizes::{BlobSizes, blob_bytes_between, blob_file_of, new_blob_sizes};
use crate::boundaries::FileBoundaries;
use crate::cipher::{FileCipher, cipher_for_new_file, cipher_of_file, header_bytes, names_manifest};
use crate::keys::StorageKeys;
use crate::manifest::read_limit;
use crate::samples::{Sampler, new_sampler};

#[cxx::bridge(namespace = "kv")]
pub(crate) mod ffi {
    /// How an iterator reads.
    #[derive(Clone, Copy, Debug, Default)]
    pub struct IteratorOptions {
        /// A move gives up after this many deleted or overwritten rows. With 0 it never does.
        pub skipped_max: u64,
        /// Whether the blocks that it reads are added to the block cache.
        pub fills_cache: bool,
        /// Whether values in blob files are left unread, and appear empty.
        pub omits_blobs: bool,
    }

    /// A file of large values.
    #[derive(Clone, Copy, Debug)]
    pub struct BlobFile {
        /// Its number, which grows with time.
        pub number: u64,
        /// The stored size of all its values.
        pub bytes: u64,
        /// The part of that size which no SST file refers to.
        pub garbage_bytes: u64,
    }

    /// An SST file.
    #[derive(Clone, Debug, Default)]
    pub struct TableFile {
        /// Its number, which grows with time.
        pub number: u64,
        /// Its level.
        pub level: i32,
        /// Its size, without its blobs.
        pub bytes: u64,
        /// Its lowest key.
        pub first_key: Vec<u8>,
        /// Its highest key, or the end of a range tombstone.
        pub last_key: Vec<u8>,
        /// RocksDB's sequence number of its oldest row.
        pub first_sequence: u64,
        /// That of its newest row. The last level resets sequence numbers to 0.
        pub last_sequence: u64,
        /// Whether a running compaction has taken it.
        pub is_being_compacted: bool,
    }

    /// The files of a column family.
    #[derive(Clone, Debug, Default)]
    pub struct FileList {
        /// The SST files from the top down: level 0 from its newest file on, and then each level in key order.
        pub tables: Vec<TableFile>,
        /// The blob files, oldest first.
        pub blobs: Vec<BlobFile>,
    }

    /// What an SST file says about itself.
    #[derive(Clone, Debug)]
    pub struct FileProperties {
        /// Names the file for `has_row`.
        pub identity: u64,
        /// The stored size of its rows.
        pub data_bytes: u64,
        /// That size with zstd. Without an estimate, it is 0 or the uncompressed size.
        pub zstd_data_bytes: u64,
        /// Whether it deletes keys or ranges.
        pub has_tombstones: bool,
        /// Whether it deletes ranges.
        pub has_range_tombstones: bool,
        /// Its encoded samples.
        pub samples: Vec<u8>,
        /// Whether an older build wrote the file, and it was not scanned for samples.
        pub lacks_samples: bool,
    }

    /// A compaction of chosen files.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Compaction {
        /// The numbers of the SST files. RocksDB adds the files without which the result would be wrong.
        pub files: Vec<u64>,
        /// The level of the output.
        pub level: i32,
        /// The blob files out of which the values of these SST files are moved.
        pub blob_files: Vec<u64>,
        /// Unless it is 0, the rows of the only file are removed if their keys are deleted at this sequence number. All
        /// writes up to it must be flushed, and no snapshot may be older.
        pub purges_through: u64,
    }

    struct ExternalFile {
        table: *const RawTable,
        path: Vec<u8>,
    }

    extern "Rust" {
        type BlobSizes;

        fn new_blob_sizes() -> Box<BlobSizes>;
        fn add(self: &mut BlobSizes, key: &[u8], reference: &[u8]);
        fn finish(self: &mut BlobSizes) -> &[u8];
        fn is_large(self: &BlobSizes) -> bool;
        fn blob_bytes_between(property: &[u8], start: &[u8], end: &[u8]) -> u64;
        fn blob_file_of(reference: &[u8]) -> u64;
    }

    extern "Rust" {
        type FileBoundaries;

        fn first_above(self: &FileBoundaries, key: &[u8]) -> Vec<u8>;
    }

    extern "Rust" {
        type Sampler;
        type DiskGuard;

        fn new_sampler() -> Box<Sampler>;
        fn add_row(self: &mut Sampler, offset: u64, key: &[u8], value: &[u8], is_blob: bool, is_tombstone: bool);
        fn encode(self: &mut Sampler) -> Vec<u8>;
        fn may_write(self: &mut DiskGuard, bytes: usize) -> bool;
        fn copy_bytes(bytes: &[u8]) -> Vec<u8>;
    }

    extern "Rust" {
        type StorageKeys;
        type FileCipher;

        fn cipher_for_new_file(keys: &StorageKeys, path: &[u8]) -> Result<Box<FileCipher>>;
        fn cipher_of_file(keys: &StorageKeys, path: &[u8]) -> Result<Box<FileCipher>>;
        fn header_bytes(keys: &StorageKeys, path: &[u8]) -> Result<usize>;
        fn names_manifest(path: &[u8]) -> bool;
        fn read_limit(cipher: &FileCipher, path: &[u8]) -> Result<u64>;
        fn header(self: &FileCipher) -> Vec<u8>;
        fn apply(self: &FileCipher, offset: u64, data: &mut [u8]) -> Result<()>;
    }

    unsafe extern "C++" {
        include!("kv-env/src/file_system.h");

        #[namespace = ""]
        #[cxx_name = "rocksdb_env_t"]
        type RawEnv;
        type Files;
        type Reader;
        type Writer;

        fn disk_files(keys: Box<StorageKeys>) -> SharedPtr<Files>;
        fn memory_files() -> SharedPtr<Files>;

        fn new_env(self: &Files) -> *mut RawEnv;
        fn new_env_without_syncs(self: &Files) -> *mut RawEnv;
        fn set_urgent(self: &Files, threads: u16, has_compactions: bool) -> Result<()>;
        fn wait_for_new_files(self: &Files);
        fn create(self: &Files, path: &[u8]) -> Result<UniquePtr<Writer>>;
        fn open(self: &Files, path: &[u8]) -> Result<UniquePtr<Reader>>;
        fn remove(self: &Files, path: &[u8]) -> Result<()>;
        fn size(self: &Files, path: &[u8]) -> Result<u64>;
        fn exists(self: &Files, path: &[u8]) -> Result<bool>;
        fn create_directory(self: &Files, path: &[u8]) -> Result<()>;
        fn remove_directory(self: &Files, path: &[u8]) -> Result<()>;
        fn list(self: &Files, path: &[u8]) -> Result<Vec<String>>;

        fn read_at(self: &Reader, offset: u64, buffer: &mut [u8]) -> Result<usize>;
        fn append(self: Pin<&mut Writer>, data: &[u8]) -> Result<()>;
        fn start_writeback(self: Pin<&mut Writer>) -> Result<()>;
        fn close(self: Pin<&mut Writer>) -> Result<()>;
    }

    unsafe extern "C++" {
        include!("kv-env/src/iterator.h");
        include!("kv-env/src/rewrite.h");
        include!("kv-env/src/tables.h");

        #[namespace = ""]
        #[cxx_name = "rocksdb_t"]
        type RawDb;
        #[namespace = ""]
        #[cxx_name = "rocksdb_column_family_handle_t"]
        type RawTable;
        #[namespace = ""]
        #[cxx_name = "rocksdb_options_t"]
        type RawOptions;
        type Rows;

        /// # Safety
        /// The database, the table and the snapshot with this sequence number, if any, outlive the result.
        unsafe fn new_rows(
            db: &RawDb,
            table: &RawTable,
            start: &[u8],
            end: &[u8],
            sequence: *const u64,
            options: &IteratorOptions,
        ) -> UniquePtr<Rows>;
        fn is_at_row(self: &Rows) -> bool;
        fn key(self: &Rows) -> &[u8];
        fn value(self: &Rows) -> &[u8];
        fn next(self: Pin<&mut Rows>);
        fn previous(self: Pin<&mut Rows>);
        fn seek(self: Pin<&mut Rows>, key: &[u8]);
        fn seek_for_previous(self: Pin<&mut Rows>, key: &[u8]);
        fn stop_key(self: &Rows) -> Result<UniquePtr<CxxString>>;

        fn add_blob_collector(options: Pin<&mut RawOptions>);
        fn blob_bytes(db: &RawDb, table: &RawTable, start: &[u8], end: &[u8]) -> Result<u64>;
        fn add_sample_collector(options: Pin<&mut RawOptions>);
        fn add_partitioner(options: Pin<&mut RawOptions>, boundaries: Box<FileBoundaries>);
        fn list_files(db: &RawDb, table: &RawTable) -> FileList;
        fn file_properties(db: &RawDb, table: &RawTable, file: &TableFile, may_scan: bool) -> Result<FileProperties>;
        fn has_row(db: &RawDb, table: &RawTable, key: &[u8], sequence: u64, ignored_files: &[u64]) -> Result<bool>;
        fn ingest(db: &RawDb, files: &[ExternalFile]) -> Result<bool>;

        fn add_rewrite_filter(options: Pin<&mut RawOptions>);
        fn compact(
            db: &RawDb,
            table: &RawTable,
            compaction: &Compaction,
            file_bytes: u64,
            guard: &mut DiskGuard,
        ) -> Result<bool>;
    }
}

/// Decides before each write of a compaction whether the compaction may continue.
pub(crate) struct DiskGuard {
    pub(crate) has_space: Box<dyn FnMut(u64) -> bool>,
    pub(crate) has_refused: bool,
}

impl DiskGuard {
    fn may_write(&mut self, bytes: usize) -> bool {
        self.has_refused = self.has_refused || !(self.has_space)(bytes as u64);
        !self.has_refused
    }
}

/// C++ could fill a vector only byte by byte.
fn copy_bytes(bytes: &[u8]) -> Vec<u8> {
    bytes.to_vec()
}

// RocksDB's threads share the Rust types, which the compiler cannot see.
const _: () = {
    const fn is_shareable<T: Send + Sync>() {}
    is_shareable::<(StorageKeys, FileCipher, FileBoundaries)>();
};

// SAFETY: RocksDB requires every `FileSystem` to be safe for concurrent use.
unsafe impl Send for ffi::Files {}
// SAFETY: as above.
unsafe impl Sync for ffi::Files {}
// SAFETY: RocksDB requires `FSRandomAccessFile::Read` to be safe for concurrent use.
unsafe impl Send for ffi::Reader {}
// SAFETY: as above.
unsafe impl Sync for ffi::Reader {}
// SAFETY: an `FSWritableFile` is not tied to a thread, and every call needs exclusive access.
unsafe impl Send for ffi::Writer {}

pub(crate) fn raw_db(db: &DB) -> &ffi::RawDb {
    // SAFETY: both names denote the same C type, which lives as long as `db`.
    unsafe { &*db.as_raw_ptr().cast() }
}

pub(crate) fn raw_table(table: &ColumnFamily) -> &ffi::RawTable {
    // SAFETY: both names denote the same C type, which lives as long as `table`.
    unsafe { &*table.inner().cast() }
}

pub(crate) fn raw_options(options: &mut Options) -> Pin<&mut ffi::RawOptions> {
    // SAFETY: both names denote the same C type, which is on the heap and borrowed exclusively.
    unsafe { Pin::new_unchecked(&mut *options.as_raw_ptr().cast()) }
}

/// Returns a RocksDB environment that uses `files` and keeps them alive.
pub(crate) fn rocksdb_env(files: &ffi::Files) -> rocksdb::Env {
    // SAFETY: `new_env` returns a new handle that `rocksdb_env_destroy` frees, and nothing else refers to it.
    unsafe { rocksdb::Env::from_raw(files.new_env().cast()) }
}

/// Like [`rocksdb_env`], but new files are neither synced nor evicted from the page cache.
pub(crate) fn rocksdb_env_without_syncs(files: &ffi::Files) -> rocksdb::Env {
    // SAFETY: as in `rocksdb_env`.
    unsafe { rocksdb::Env::from_raw(files.new_env_without_syncs().cast()) }
}
