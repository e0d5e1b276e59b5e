//! The plan of a backup in progress: its snapshot timestamp and the key ranges to copy. It is stored in the target so
//! that another process can resume the backup.
//!
//! Not here: finding the files that are already written (`copy`).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kv_client::{Timestamp, WatchPosition};
use kv_proto::datetime;
use kv_proto::key_range::KeyRange;
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Result};
use crate::key_names::KeyNameCipher;
use crate::manifest::Settings;

/// The content of `plan.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) format: u32,
    pub(crate) id: String,
    pub(crate) cluster_id: String,
    pub(crate) at: u64,
    /// The time by which the snapshot has expired if the backup has stopped, in milliseconds since the Unix epoch.
    pub(crate) until_ms: u64,
    /// The id that releases the snapshot. Older builds omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pin_id: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) base: Option<String>,
    pub(crate) has_all: bool,
    /// Whether the backup includes users, roles and tenants.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_users: bool,
    /// The cluster's backup key if `encrypt_at_rest` was on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) backup_key_id: Option<u32>,
    pub(crate) keyspaces: Vec<PlannedKeyspace>,
}

/// One keyspace of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlannedKeyspace {
    pub(crate) name: String,
    pub(crate) keyspace_id: u32,
    /// The generation that identifies the keyspace's history. Builds up to 0.1.1 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) generation: Option<u64>,
    /// See [`crate::manifest::KeyspaceBackup::original_id`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) original_id: Option<u32>,
    pub(crate) settings: Settings,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sealed_for: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) position: Option<String>,
    /// For an incremental backup, the watch position after which changes are copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<String>,
    /// See [`crate::manifest::KeyspaceBackup::has_etcd_versions`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_etcd_versions: bool,
    /// Ranges of encoded keys, which are copied independently.
    pub(crate) ranges: Vec<Range>,
    /// The estimated size, for progress reports.
    pub(crate) bytes: u64,
}

/// Start and end, as base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Range(String, String);

impl Range {
    pub(crate) fn new(range: &KeyRange, key_names: &KeyNameCipher) -> Self {
        Self(to_text(&key_names.encrypt(range.start())), to_text(&key_names.encrypt(range.end())))
    }

    pub(crate) fn restore(&self, key_names: &KeyNameCipher) -> Result<KeyRange> {
        let invalid = || BackupError::damaged("the backup plan has an invalid key range");
        let key = |text: &str| key_names.decrypt(&from_text(text).ok_or_else(invalid)?);
        KeyRange::new(key(&self.0)?, key(&self.1)?).ok_or_else(invalid)
    }
}

impl Plan {
    pub(crate) fn at(&self) -> Timestamp {
        Timestamp(self.at)
    }
}

pub(crate) fn to_text(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

fn from_text(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

/// Decodes a stored watch position; `None` if there is no valid one.
pub(crate) fn position(text: Option<&str>, key_names: &KeyNameCipher) -> Result<Option<WatchPosition>> {
    let Some(stored) = text.and_then(from_text) else { return Ok(None) };
    Ok(WatchPosition::from_bytes(key_names.decrypt(&stored)?))
}

/// Formats the millisecond of a timestamp as `--at` reads it.
pub(crate) fn format_time(at: Timestamp) -> String {
    datetime::format_unix_millis(at.millis())
}

/// The end of the millisecond before that of `at`. `--at` includes its whole millisecond, so an archive that ends at
/// `at` covers no later one.
pub(crate) fn last_complete_millisecond(at: Timestamp) -> Timestamp {
    Timestamp(Timestamp::from_millis(at.millis()).0.saturating_sub(1))
}

/// Returns the ID of a backup that starts now. IDs sort by time and are valid names in every store.
pub(crate) fn id(now_ms: u64) -> String {
    datetime::format_unix_millis(now_ms).replace([':', '.'], "-")
}

/// Returns whether a name has the form of a backup ID.
pub(crate) fn is_id(name: &str) -> bool {
    let shape = name.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    shape.eq(*b"0000-00-00T00-00-00-000Z")
}

#[cfg(test)]
impl Plan {
    /// A plan of cluster `c` without keyspaces.
    pub(crate) fn empty(id: &str, until_ms: u64) -> Self {
        Self {
            format: crate::manifest::FORMAT,
            id: id.to_owned(),
            cluster_id: "c".to_owned(),
            at: 0,
            until_ms,
            pin_id: None,
            base: None,
            has_all: true,
            has_users: false,
            backup_key_id: None,
            keyspaces: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::timestamp::now_ms;

    use super::*;

    #[test]
    fn backups_are_recognised_by_their_names() {
        assert!(is_id(&id(now_ms())) && is_id(&id(0)));
        assert!(!["", "mysql", "2026-01-01", "2026-01-01T00-00-00-000Z.old"].into_iter().any(is_id));
    }
}
