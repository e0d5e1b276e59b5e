//! The manifest of a backup: a checksummed JSON file that lists its keyspaces, their settings and their data files.
//!
//! Not here: the format of the data files (`part`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_client::Timestamp;
use kv_client::latest::access::AuditLevel;
use kv_client::latest::admin::{
    CreateKeyspaceRequest, Keyspace, KeyspaceKind, LeaderZones, SplitMode, UpdateKeyspaceRequest,
};
use kv_proto::etcd::DEFAULT_RETENTION_SECONDS;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::error::{BackupError, Result};
use crate::standby::StandbyState;

/// The format version that this build writes, and the newest that it reads.
pub(crate) const FORMAT: u32 = 1;

/// The description of a finished backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The format version of the backup as a whole.
    pub format: u32,
    /// The backup's ID, which is also the name of its directory.
    pub id: String,
    /// The ID of the cluster that was backed up.
    pub cluster_id: String,
    /// The commit timestamp of the backup's snapshot.
    pub at: u64,
    /// When the backup finished, in milliseconds since the Unix epoch.
    pub ended_ms: u64,
    /// The ID of the backup on which this incremental backup builds; `None` for a full backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
    /// Whether the backup covers all keyspaces, rather than a named subset.
    #[serde(default)]
    pub has_all: bool,
    /// The keyspaces by name.
    pub keyspaces: BTreeMap<String, KeyspaceBackup>,
    /// The CRC32C of the file with users, roles and tenants, if the backup includes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<u32>,
}

/// One keyspace in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceBackup {
    /// The keyspace's ID in its cluster. A recreated keyspace of the same name has a different ID.
    pub keyspace_id: u32,
    /// For an etcd keyspace that has replaced others, the ID of the first of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_id: Option<u32>,
    /// The keyspace's settings.
    pub settings: Settings,
    /// The tenant whose keys encrypt the files, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_for: Option<String>,
    /// The cluster's backup key if `encrypt_at_rest` was on. It encrypts the files unless a tenant's keys do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_key_id: Option<u32>,
    /// Whether the files hold only the changes since the base backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incremental: bool,
    /// Whether all keys are known to have etcd's `version` and `create_revision`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_etcd_versions: bool,
    /// The keyspace's state at the snapshot, if it was a standby. Earlier releases record none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyState>,
    /// The number of entries in all files.
    pub entries: u64,
    /// The total size of their keys and values.
    pub bytes: u64,
    /// A hash of the entries that do not expire, comparable across clusters. Empty if the files are encrypted.
    pub digest: String,
    /// The watch position from which the next incremental backup finds changes; `None` without a retention period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
    /// The data files.
    pub parts: Vec<PartListing>,
}

impl KeyspaceBackup {
    /// Returns the [`Keyspace::store_id`], which a replacement keeps together with the tenant and the grants.
    pub(crate) fn store_id(&self) -> u32 {
        self.original_id.unwrap_or(self.keyspace_id)
    }

    /// Returns whether the keyspace with these IDs is this one, or one of them has replaced the other. The store IDs
    /// alone do not tell, because an earlier build recorded no original ID.
    pub(crate) fn is_same_keyspace(&self, keyspace_id: u32, store_id: u32) -> bool {
        self.keyspace_id == keyspace_id || self.store_id() == store_id
    }

    /// Returns whether the files are encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.sealed_for.is_some() || self.backup_key_id.is_some()
    }
}

/// A file of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartListing {
    /// The path relative to the backup's directory.
    pub file: String,
    /// The number of entries in the file.
    pub entries: u64,
    /// The CRC32C from the file's footer.
    pub checksum: u32,
}

/// The settings with which a keyspace is recreated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Whether keys are sharded by range rather than by hash slot.
    pub is_range: bool,
    /// Voters of each shard.
    pub replicas: u32,
    /// How long old versions are kept.
    pub retention_seconds: u64,
    /// The audit level: 0 or 1 for off, 2 for writes, 3 for all requests.
    pub audit: i32,
    /// The maximum age of a key.
    pub max_age_seconds: u64,
    /// Whether automatic splits are disabled.
    pub never_splits: bool,
    /// The size at which a shard is split; 0 means the cluster's default.
    pub split_bytes: u64,
    /// The preferred zones for leaders.
    pub leader_zones: Vec<String>,
    /// Whether the keyspace serves the etcd API. Earlier releases restore it as an ordinary range keyspace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_etcd: bool,
    /// Whether the keyspace holds the rows of a Redis database under another name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_redis_copy: bool,
    /// Whether fast failover is off. Otherwise a copy gets its cluster's default, which is on unless the feature level
    /// is too low.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_fast_failover: bool,
}

impl Settings {
    /// Returns the settings of a keyspace.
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
            is_etcd: keyspace.etcd.is_some(),
            is_redis_copy: keyspace.is_redis_copy,
            without_fast_failover: !keyspace.fast_failover,
        }
    }

    /// Returns whether the keyspace, which had this name, is a Redis database or a copy of one.
    pub(crate) fn holds_redis_rows(&self, name: &str) -> bool {
        self.is_redis_copy || kv_proto::redis_rows::database(name).is_some()
    }

    /// Returns whether all settings except the kind and the replica count have their defaults. Fast failover does not
    /// count, because its default depends on the feature level at the keyspace's creation.
    pub(crate) fn are_default(&self) -> bool {
        let usual = Self {
            is_range: self.is_range,
            replicas: self.replicas,
            audit: self.audit,
            is_etcd: self.is_etcd,
            is_redis_copy: self.is_redis_copy,
            without_fast_failover: self.without_fast_failover,
            never_splits: self.is_etcd,
            retention_seconds: if self.is_etcd { DEFAULT_RETENTION_SECONDS } else { 0 },
            ..Self::default()
        };
        *self == usual && self.audit <= i32::from(AuditLevel::Off)
    }

    /// Returns the request that creates the keyspace. The cluster chooses the replica count, since it may have fewer
    /// nodes.
    pub(crate) fn create(&self, name: &str) -> CreateKeyspaceRequest {
        CreateKeyspaceRequest {
            name: name.to_owned(),
            kind: if self.is_range { KeyspaceKind::Range } else { KeyspaceKind::Hash }.into(),
            audit: self.audit,
            etcd: self.is_etcd,
            is_redis_copy: self.is_redis_copy,
            fast_failover: self.without_fast_failover.then_some(false),
            ..CreateKeyspaceRequest::default()
        }
    }

    /// Returns the request that applies the remaining settings. Send it after all keys are written, so that history
    /// starts then and the keys keep their expiry times.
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
            fast_failover: self.without_fast_failover.then_some(false),
            ..UpdateKeyspaceRequest::default()
        }
    }
}

impl Manifest {
    /// Returns the timestamp of the backup's snapshot.
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        Timestamp(self.at)
    }

    /// Returns the backup keys that a restore needs. An encrypted tenant's files need none.
    #[must_use]
    pub fn backup_key_ids(&self) -> BTreeSet<u32> {
        let others = self.keyspaces.values().filter(|keyspace| keyspace.sealed_for.is_none());
        others.filter_map(|keyspace| keyspace.backup_key_id).collect()
    }

    /// Returns the tenants whose keys a restore needs.
    #[must_use]
    pub fn encrypted_tenants(&self) -> BTreeSet<&str> {
        self.keyspaces.values().filter_map(|keyspace| keyspace.sealed_for.as_deref()).collect()
    }

    /// Returns a warning for each keyspace that was an inconsistent standby.
    #[must_use]
    pub fn standby_warnings(&self) -> Vec<String> {
        let copy = format!("backup {}", self.id);
        self.keyspaces.iter().filter_map(|(name, keyspace)| keyspace.standby?.warning(name, &copy)).collect()
    }

    /// Returns the number of entries in all keyspaces.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.keyspaces.values().map(|keyspace| keyspace.entries).fold(0, u64::saturating_add)
    }

    /// Returns the total size of all keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.keyspaces.values().map(|keyspace| keyspace.bytes).fold(0, u64::saturating_add)
    }
}

/// A JSON document with the checksum of its exact bytes.
#[derive(Serialize, Deserialize)]
struct ChecksummedDocument {
    crc32c: u32,
    content: Box<RawValue>,
}

/// Encodes a document as checksummed JSON.
pub(crate) fn to_file(content: &impl Serialize) -> Bytes {
    let written = serde_json::value::to_raw_value(content).and_then(|content| {
        let crc32c = crc32c::crc32c(content.get().as_bytes());
        serde_json::to_vec(&ChecksummedDocument { crc32c, content })
    });
    written.expect("backup documents have only string keys and finite numbers").into()
}

/// Verifies and decodes checksummed JSON. An error names the file.
pub(crate) fn from_file<T: DeserializeOwned>(name: &str, file: &Bytes) -> Result<T> {
    let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
    let checked: ChecksummedDocument =
        serde_json::from_slice(file).map_err(|_| damaged("is truncated, or is not a backup file"))?;
    if checked.crc32c != crc32c::crc32c(checked.content.get().as_bytes()) {
        return Err(damaged("is corrupt: its checksum is wrong"));
    }
    let format = serde_json::from_str::<Format>(checked.content.get()).map_or(0, |format| format.format);
    if format > FORMAT {
        return Err(damaged(&format!("has format {format}, which needs a newer version: upgrade to read it")));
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
    fn a_manifest_round_trips_or_is_refused_with_the_cause() {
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
