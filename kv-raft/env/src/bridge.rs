//! The declarations that the C++ files and Rust share. cxx checks them on both sides, and turns errors into
//! exceptions and back. Paths are bytes, since they need not be UTF-8.
//!
//! Not here: the safe interface (`environment`).

#![allow(unsafe_code, unreachable_pub, clippy::panic, reason = "in the code that cxx generates")]

use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, ColumnFamily, DB};

use crate::blob_sizes::{BlobSizes, blob_bytes_between, new_blob_sizes};
use crate::cipher::{FileCipher, cipher_for_new_file, cipher_of_file, header_bytes, names_manifest};
use crate::keys::StorageKeys;
use crate::manifest::read_limit;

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

    /// An SST file that refers to blobs.
    #[derive(Clone, Copy, Debug)]
    pub struct Referrer {
        /// Its number.
        pub number: u64,
        /// Its level.
        pub level: i32,
        /// Its own size.
        pub bytes: u64,
        /// The number of the oldest blob file that it refers to.
        pub oldest_blob_file: u64,
        /// Whether a running compaction has taken it.
        pub is_being_compacted: bool,
    }

    /// The blobs of a column family.
    #[derive(Clone, Debug, Default)]
    pub struct BlobFiles {
        /// The blob files, oldest first.
        pub blobs: Vec<BlobFile>,
        /// The SST files that refer to them.
        pub referrers: Vec<Referrer>,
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
        fn blob_files(db: &RawDb, table: &RawTable) -> BlobFiles;
        fn ingest(db: &RawDb, files: &[ExternalFile]) -> Result<bool>;
    }
}

// RocksDB's threads share the Rust types, which the compiler cannot see.
const _: () = {
    const fn is_shareable<T: Send + Sync>() {}
    is_shareable::<(StorageKeys, FileCipher)>();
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
