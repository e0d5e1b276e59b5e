//! Stores the function libraries of a Redis database: one registry row that lists all libraries with their functions,
//! and one row for each library's source, named by its SHA-1. All are in one slot.
//!
//! Invariants:
//! - A round that calls functions reads the current registry once, so a change applies to all shards immediately.
//! - A linearizable read of the registry adds no condition, which would make every call a cross-shard transaction.
//! - Only a caller who may write all keys changes libraries, because other users run them with their own permissions.
//!
//! Not here: parsing and running libraries (`commands::scripts`).

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;
use prost::Message;

use super::Db;
use super::scripts::key;
use crate::errors::{CommandError, Result, error};
use crate::rows::{Edit, below};

/// The name of the registry row, and the prefix of the names of sources.
const REGISTRY: &str = "{functions}";
const DAMAGED: CommandError =
    error("ERR the function libraries are damaged or still being copied: use FUNCTION FLUSH and load them again");

/// The value of the registry row.
#[derive(Clone, PartialEq, Message)]
struct Registry {
    #[prost(message, repeated, tag = "1")]
    libraries: Vec<LibraryEntry>,
}

/// A library in the registry.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LibraryEntry {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The SHA-1 of the source, in hexadecimal.
    #[prost(string, tag = "2")]
    pub(crate) sha1: String,
    #[prost(message, repeated, tag = "3")]
    pub(crate) functions: Vec<FunctionEntry>,
}

/// A function, as its library registered it.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct FunctionEntry {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) description: Option<Bytes>,
    #[prost(string, repeated, tag = "3")]
    pub(crate) flags: Vec<String>,
}

/// The registry during one round.
pub(super) struct RegistryState {
    /// `None` if the row cannot be decoded.
    libraries: Option<Rc<[LibraryEntry]>>,
    version: Option<u64>,
    needs_condition: bool,
}

impl RegistryState {
    pub(super) fn condition(&self) -> Option<(Bytes, Option<u64>)> {
        self.needs_condition.then(|| (key(REGISTRY), self.version))
    }
}

fn source_key(sha1: &str) -> Bytes {
    key(&format!("{REGISTRY}{sha1}"))
}

impl Db {
    /// Returns the function libraries of the database.
    pub(crate) fn libraries(&mut self) -> Result<Rc<[LibraryEntry]>> {
        self.registry()?.libraries.clone().ok_or(DAMAGED)
    }

    /// Returns the source of one of [`Self::libraries`].
    pub(crate) fn library_source(&mut self, library: &LibraryEntry) -> Result<Bytes> {
        if let Some((source, _)) = self.stored_script(&source_key(&library.sha1))? {
            self.hold(source.len())?;
            return Ok(source);
        }
        // If the library was replaced after the registry was read, the condition fails and the round is repeated.
        self.registry()?.needs_condition = true;
        Err(DAMAGED)
    }

    /// Replaces the registry. `sources` has the SHA-1 and the source of each library that is being loaded.
    pub(crate) fn set_libraries(&mut self, libraries: Vec<LibraryEntry>, sources: &[(String, Bytes)]) -> Result<()> {
        let before = self.libraries()?;
        if *before == *libraries {
            return Ok(());
        }
        self.require_new_formats("loading functions")?;
        let registry = Registry { libraries };
        if registry.encoded_len() > VALUE_BYTES_MAX {
            return Err(format!(
                "ERR the names and descriptions of all functions are limited to {VALUE_BYTES_MAX} bytes"
            )
            .into());
        }
        self.permit_all()?;
        let kept: BTreeSet<&str> = registry.libraries.iter().map(|library| library.sha1.as_str()).collect();
        let removed = before.iter().filter(|library| !kept.contains(library.sha1.as_str()));
        let mut edits: Vec<_> = removed.map(|library| Edit::delete(source_key(&library.sha1))).collect();
        edits.extend(sources.iter().map(|(sha1, source)| Edit::put(source_key(sha1), source.clone())));
        edits.push(Edit::put(key(REGISTRY), registry.encode_to_vec()));
        self.hold(edits.iter().map(Edit::bytes).sum())?;
        let rows: BTreeSet<&[u8]> = edits.iter().map(|edit| &edit.key[..]).collect();
        self.edits.retain(|earlier| !rows.contains(&earlier.key[..]));
        self.edits.extend(edits);
        self.record_change(registry.libraries)
    }

    /// Deletes all libraries, even if the registry is damaged.
    pub(crate) fn flush_libraries(&mut self) -> Result<()> {
        self.permit_all()?;
        self.record_change(Vec::new())?;
        self.delete_rows(&below(key(REGISTRY)))
    }

    fn record_change(&mut self, libraries: Vec<LibraryEntry>) -> Result<()> {
        let state = self.registry()?;
        state.libraries = Some(libraries.into());
        state.needs_condition = true;
        Ok(())
    }

    fn registry(&mut self) -> Result<&mut RegistryState> {
        let state = self.functions.take().map_or_else(|| self.read_registry(), Ok)?;
        Ok(self.functions.insert(state))
    }

    fn read_registry(&self) -> Result<RegistryState> {
        let key = key(REGISTRY);
        let row = self.source.rows.get(&key)?;
        let version = row.as_ref().map(|row| row.version);
        let registry = Registry::decode(row.map(|row| row.value).unwrap_or_default()).ok();
        let libraries = registry.map(|registry| registry.libraries.into());
        Ok(RegistryState { libraries, version, needs_condition: self.source.rows.may_be_stale(&key) })
    }
}
