//! What a backup holds: a file in JSON, for people too, with a checksum of itself.
//!
//! Not here: the files that it lists (part).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_client::Timestamp;
use kv_client::latest::access::AuditLevel;
use kv_client::latest::admin::{
    CreateKeyspaceRequest, Keyspace, KeyspaceKind, LeaderZones, SplitMode, UpdateKeyspaceRequest,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::error::{BackupError, Result};

/// Of what this version writes, and the latest that it reads.
pub(crate) const FORMAT: u32 = 1;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Of the backup's files together.
    pub format: u32,
    /// Its name in the target.
    pub id: String,
    /// Of the cluster.
    pub cluster_id: String,
    /// The moment that it shows: a commit timestamp.
    pub at: u64,
    /// When it was done, in milliseconds since 1970.
    pub ended_ms: u64,
    /// The backup that it completes; without it, it is complete by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
    /// It has all keyspaces that there were, and not only some that were asked for.
    #[serde(default)]
    pub has_all: bool,
    /// By name.
    pub keyspaces: BTreeMap<String, KeyspaceBackup>,
    /// CRC32C of the file with users, roles and tenants, if they were asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<u32>,
}

/// A keyspace as it was.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceBackup {
    /// In its cluster. Another keyspace of the same name has another one.
    pub keyspace_id: u32,
    /// How it was set up.
    pub settings: Settings,
    /// The tenant whose keys its files are sealed by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_for: Option<String>,
    /// It holds what changed since the backup before, and not all keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incremental: bool,
    /// In all parts.
    pub entries: u64,
    /// Of their keys and values.
    pub bytes: u64,
    /// Equal for equal entries, whatever the cluster. It leaves out those that expire; empty if files are sealed.
    pub digest: String,
    /// Where a watch goes on to find what changed since; none if the cluster keeps no history of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
    /// Its files.
    pub parts: Vec<PartListing>,
}

/// A file of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartListing {
    /// Below the backup's own folder.
    pub file: String,
    /// In it.
    pub entries: u64,
    /// CRC32C, as the file's end has it.
    pub checksum: u32,
}

/// What a keyspace is created with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Keys are placed in their order, not by slots.
    pub is_range: bool,
    /// Voters of each shard.
    pub replicas: u32,
    /// How long old versions are kept.
    pub retention_seconds: u64,
    /// Who does what is recorded of: 0 or 1 nothing, 2 writes, 3 all.
    pub audit: i32,
    /// How old keys get.
    pub max_age_seconds: u64,
    /// Shards are not cut by themselves.
    pub never_splits: bool,
    /// The size at which they are; 0 is the cluster's default.
    pub split_bytes: u64,
    /// Where leaders should be.
    pub leader_zones: Vec<String>,
}

impl Settings {
    /// Those of a keyspace.
    #[must_use]
    pub fn of(keyspace: &Keyspace) -> Self {
        Self {
            is_range: keyspace.kind() == KeyspaceKind::Range,
            replicas: keyspace.replicas,
            retention_seconds: keyspace.retention_seconds,
            audit: keyspace.audit,
            max_age_seconds: keyspace.max_age_seconds,
            never_splits: keyspace.split() == SplitMode::Off,
            split_bytes: keyspace.split_bytes,
            leader_zones: keyspace.leader_zones.clone(),
        }
    }

    /// Whether nobody has set anything but what a keyspace is created with.
    pub(crate) fn are_usual(&self) -> bool {
        let usual = Self { is_range: self.is_range, replicas: self.replicas, audit: self.audit, ..Self::default() };
        *self == usual && self.audit <= i32::from(AuditLevel::Off)
    }

    /// Replicas are left to the cluster, which may have fewer nodes.
    pub(crate) fn create(&self, name: &str) -> CreateKeyspaceRequest {
        CreateKeyspaceRequest {
            name: name.to_owned(),
            kind: if self.is_range { KeyspaceKind::Range } else { KeyspaceKind::Hash }.into(),
            audit: self.audit,
            ..CreateKeyspaceRequest::default()
        }
    }

    /// What is set once all keys are there: history is kept from then on, and keys keep the time that they had.
    #[must_use]
    pub fn complete(&self, name: &str) -> UpdateKeyspaceRequest {
        let split = if self.never_splits { SplitMode::Off } else { SplitMode::Auto };
        UpdateKeyspaceRequest {
            name: name.to_owned(),
            audit: if self.audit == 0 { AuditLevel::Off.into() } else { self.audit },
            max_age_seconds: Some(self.max_age_seconds),
            split: split.into(),
            split_bytes: Some(self.split_bytes),
            leader_zones: Some(LeaderZones { zones: self.leader_zones.clone() }),
            retention_seconds: Some(self.retention_seconds),
            ..UpdateKeyspaceRequest::default()
        }
    }
}

impl Manifest {
    /// The moment that it shows.
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        Timestamp(self.at)
    }

    /// In all keyspaces.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.keyspaces.values().map(|keyspace| keyspace.entries).sum()
    }

    /// Of all keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.keyspaces.values().map(|keyspace| keyspace.bytes).sum()
    }
}

/// A document with the checksum of its very bytes.
#[derive(Serialize, Deserialize)]
struct Checked {
    crc32c: u32,
    content: Box<RawValue>,
}

/// As a file.
pub(crate) fn to_file(content: &impl Serialize) -> Bytes {
    let written = serde_json::value::to_raw_value(content).and_then(|content| {
        let crc32c = crc32c::crc32c(content.get().as_bytes());
        serde_json::to_vec(&Checked { crc32c, content })
    });
    written.expect("what is ours has text for keys and no numbers that JSON lacks").into()
}

/// From a file; an error names it.
pub(crate) fn from_file<T: DeserializeOwned>(name: &str, file: &Bytes) -> Result<T> {
    let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
    let checked: Checked = serde_json::from_slice(file).map_err(|_| damaged("is cut short, or no file of a backup"))?;
    if checked.crc32c != crc32c::crc32c(checked.content.get().as_bytes()) {
        return Err(damaged("was changed: its checksum is wrong"));
    }
    let format = serde_json::from_str::<Format>(checked.content.get()).map_or(0, |format| format.format);
    if format > FORMAT {
        return Err(damaged(&format!("has format {format}, of a newer version: use that one")));
    }
    serde_json::from_str(checked.content.get()).map_err(|error| damaged(&format!("cannot be read: {error}")))
}

#[derive(Deserialize)]
struct Format {
    format: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_is_read_as_it_was_written_or_refused_by_cause() {
        let manifest = Manifest {
            format: FORMAT,
            id: "x".to_owned(),
            cluster_id: "c".to_owned(),
            at: 5,
            ended_ms: 7,
            base: None,
            has_all: true,
            keyspaces: BTreeMap::new(),
            users: None,
        };
        let file = to_file(&manifest);
        assert_eq!(from_file::<Manifest>("m", &file).unwrap(), manifest);
        for at in 0..file.len() {
            let mut changed = file.to_vec();
            changed[at] ^= 1;
            assert!(from_file::<Manifest>("m", &changed.into()).is_err(), "byte {at}");
            assert!(from_file::<Manifest>("m", &file.slice(..at)).is_err(), "cut at {at}");
        }
        let newer = to_file(&Manifest { format: 2, ..manifest });
        assert!(from_file::<Manifest>("m", &newer).unwrap_err().to_string().contains("newer version"));
    }
}
