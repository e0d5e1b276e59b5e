//! Errors from reading a Redis dump or an etcd snapshot.
//!
//! Not here: detecting compressed and encrypted files (foreign).

use std::io;

/// The record with which Valkey 9 saves an unfinished slot migration. Redis uses this number for metadata of a key.
pub(crate) const VALKEY_SLOT_IMPORT: u8 = 243;

/// Why a file, or the rest of it, cannot be read, and what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// An I/O error.
    #[error("the file cannot be read")]
    Io(#[source] io::Error),
    /// The file is empty.
    #[error("the file is empty: the store had not saved anything yet, or copying it failed")]
    Empty,
    /// The file must be decompressed first.
    #[error("the file is compressed by {by}: unpack it first")]
    Compressed {
        /// The compression program.
        by: &'static str,
    },
    /// The file has to be decrypted first.
    #[error("the file is encrypted by {by}: decrypt it first")]
    Encrypted {
        /// The program that decrypts it.
        by: &'static str,
    },
    /// The file is not an RDB file.
    #[error("this is not a Redis dump: create one with `redis-cli --rdb FILE`")]
    NotRedis,
    /// The file is not an etcd snapshot.
    #[error("this is not an etcd snapshot: create one with `etcdctl snapshot save FILE`")]
    NotEtcd,
    /// The file is the base of an AOF. Importing it without the commands that follow would import stale values.
    #[error("this is part of a Redis append-only file, not a dump: create a dump with `redis-cli --rdb FILE`")]
    AppendOnly,
    /// The format version is too new.
    #[error("the dump has format version {found}, but the newest supported version is {known}")]
    Newer {
        /// The file's format version.
        found: u32,
        /// The newest version that can be read.
        known: u32,
    },
    /// A record or value type that is undocumented or that only pre-release versions wrote. Also returned for an
    /// unfinished Valkey slot migration.
    #[error("{}", unknown_record(*.kind, *.at))]
    Unknown {
        /// The type byte.
        kind: u8,
        /// The byte offset in the file.
        at: u64,
    },
    /// The file is truncated.
    #[error("the file is truncated: copy it again")]
    CutShort,
    /// The checksum does not match.
    #[error("the file does not match its checksum, so it is damaged or truncated: copy it again")]
    Checksum,
    /// The contents are malformed. Either the file has no checksum, or the store wrote it this way.
    #[error("the file is damaged near byte {at}: {what}")]
    Damaged {
        /// The byte offset in the file.
        at: u64,
        /// A description of the problem.
        what: &'static str,
    },
}

fn unknown_record(kind: u8, at: u64) -> String {
    if kind == VALKEY_SLOT_IMPORT {
        return "Valkey saved the dump while it imported slots from another primary: save it again after the migration"
            .to_owned();
    }
    format!("the dump has a record of unknown kind {kind} near byte {at}: only the store that wrote it can read it")
}

impl From<io::Error> for DumpError {
    fn from(error: io::Error) -> Self {
        // The length was checked earlier, so the file has shrunk or contains a wrong length.
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::CutShort } else { Self::Io(error) }
    }
}
