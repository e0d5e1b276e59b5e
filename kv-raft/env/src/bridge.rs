//! The declarations that the C++ files and Rust share. cxx checks them on both sides, and turns errors into
//! exceptions and back. Paths are bytes, since they need not be UTF-8.
//!
//! Not here: the safe interface (`environment`).

#![allow(unsafe_code, unreachable_pub, clippy::panic, reason = "in the code that cxx generates")]

use crate::cipher::{FileCipher, cipher_for_new_file, cipher_of_file, header_bytes, names_manifest};
use crate::keys::StorageKeys;
use crate::manifest::read_limit;

#[cxx::bridge(namespace = "kv")]
pub(crate) mod ffi {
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
        fn set_urgent(self: &Files, threads: u16) -> Result<()>;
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

        #[namespace = ""]
        #[cxx_name = "rocksdb_iterator_t"]
        type RawIterator;

        fn stop_key(iterator: &RawIterator) -> Result<UniquePtr<CxxString>>;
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
