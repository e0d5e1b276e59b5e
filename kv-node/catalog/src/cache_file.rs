//! Reads and writes the file that caches the catalog. The catalog contains the key names at which shards begin, so
//! encryption at rest covers the file.
//!
//! Not here: the file's content (`current`); the cipher (`security::storage_encryption`).

use std::io;
use std::sync::Arc;

use kv_node_base::data_path::DataPath;
use kv_node_base::identity::{IdentityError, read_if_there, write_atomically};
use kv_proto::pb::admin::v1::Catalog;

/// Encrypts the cache file.
pub trait CatalogCipher: Send + Sync {
    /// Switches to the storage key that a new catalog asks for, before the catalog is stored or used.
    fn prepare(&self, catalog: &Catalog) -> io::Result<()>;
    /// Returns the bytes to store, which are plaintext while encryption is off.
    fn encrypt(&self, content: Vec<u8>) -> io::Result<Vec<u8>>;
    /// Returns a plaintext or damaged file unchanged. Fails if the file's key is missing.
    fn decrypt(&self, file: Vec<u8>) -> io::Result<Vec<u8>>;
}

/// The cache file. All methods block.
#[derive(Clone)]
pub(super) struct CacheFile {
    pub(super) path: DataPath,
    pub(super) cipher: Arc<dyn CatalogCipher>,
}

impl CacheFile {
    pub(super) fn read(&self) -> Result<Option<Vec<u8>>, IdentityError> {
        let content = read_if_there(&self.path)?.map(|file| self.cipher.decrypt(file));
        content.transpose().map_err(self.failed("decrypt"))
    }

    /// Stores `content`, the encoded form of `catalog`.
    pub(super) fn write(&self, catalog: &Catalog, content: Vec<u8>) -> Result<(), IdentityError> {
        self.cipher.prepare(catalog).map_err(self.failed("encrypt"))?;
        self.replace(content)
    }

    pub(super) fn reencrypt(&self) -> Result<(), IdentityError> {
        self.read()?.map_or(Ok(()), |content| self.replace(content))
    }

    fn replace(&self, content: Vec<u8>) -> Result<(), IdentityError> {
        write_atomically(&self.path, &self.cipher.encrypt(content).map_err(self.failed("encrypt"))?)
    }

    fn failed(&self, what: &'static str) -> impl FnOnce(io::Error) -> IdentityError {
        move |source| IdentityError::Io { path: self.path.name().to_owned(), what, source }
    }
}

pub(super) struct Plaintext;

impl CatalogCipher for Plaintext {
    fn prepare(&self, _: &Catalog) -> io::Result<()> {
        Ok(())
    }

    fn encrypt(&self, content: Vec<u8>) -> io::Result<Vec<u8>> {
        Ok(content)
    }

    fn decrypt(&self, file: Vec<u8>) -> io::Result<Vec<u8>> {
        Ok(file)
    }
}
