//! Counts the keys that users wrote, as opposed to all rows of a keyspace.
//!
//! The counts are the optional field `keys` of a manifest file, which earlier builds neither write nor read.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::reserved_keys::Row;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::listing::{Listed, MANIFEST, file, list_with};
use crate::manifest::{Manifest, from_file, to_file};
use crate::part::Entry;
use crate::target::Target;

/// The number of users' keys in each keyspace of a backup. Backups of earlier builds and resumed keyspaces have no
/// count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCounts {
    #[serde(default)]
    pub(crate) keys: BTreeMap<String, u64>,
}

#[derive(Serialize)]
struct ManifestFile<'a> {
    #[serde(flatten)]
    manifest: &'a Manifest,
    #[serde(flatten)]
    counts: &'a KeyCounts,
}

impl KeyCounts {
    /// Reads the counts of a backup.
    ///
    /// # Errors
    /// If the target cannot be read, or the manifest is damaged.
    pub async fn read(target: &Target, id: &str) -> Result<Self> {
        let name = file(id, MANIFEST);
        target.read_if_there(&name).await?.map_or_else(|| Ok(Self::default()), |bytes| from_file(&name, &bytes))
    }

    /// Lists the backups of a target, the oldest first, each with its counts. Reads each manifest once.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub async fn list(target: &Target) -> Result<Vec<(Listed, Self)>> {
        list_with(target, |name, bytes| from_file::<Self>(name, bytes).unwrap_or_default()).await
    }

    /// The count of one keyspace, if it was recorded.
    #[must_use]
    pub fn of_keyspace(&self, name: &str) -> Option<u64> {
        self.keys.get(name).copied()
    }

    /// The count of the whole backup, if it was recorded for every keyspace.
    #[must_use]
    pub fn total(&self, manifest: &Manifest) -> Option<u64> {
        manifest.keyspaces.keys().try_fold(0, |total: u64, name| Some(total.saturating_add(self.of_keyspace(name)?)))
    }

    /// Encodes a manifest together with these counts.
    pub(crate) fn manifest_file(&self, manifest: &Manifest) -> Bytes {
        to_file(&ManifestFile { manifest, counts: self })
    }
}

/// Whether a row is a user's key, and not a part of a Redis value, a Redis script, a lease, or the state of a lock,
/// of a consumer or of replication.
pub(crate) fn is_user_key(entry: &Entry, holds_redis_rows: bool) -> bool {
    let row = if entry.deleted { Row::named(&entry.key) } else { Row::with_value(&entry.key, &entry.value) };
    row.class(holds_redis_rows).handling().is_counted
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::LeaseId;
    use kv_proto::redis_rows::{Sort, head_key};
    use kv_proto::slot::Slot;

    use super::*;
    use crate::manifest::{FORMAT, KeyspaceBackup};

    #[test]
    fn only_keys_that_users_wrote_are_counted() {
        let counted = |key: Bytes| {
            let value = if key.ends_with(b"a7") { "shared worker" } else { "" };
            let entry = Entry { key, value: value.into(), ..Entry::default() };
            [false, true].map(|is_database| is_user_key(&entry, is_database))
        };
        for key in ["user:1", "lease:flat", "consumer:{42}:email", "lock:{door}:7", "replicate:state"] {
            assert_eq!(counted(key.into()), [true, true], "{key}");
        }
        assert_eq!(counted(head_key(&Bytes::new())), [true, true]);
        for key in [LeaseId(7).key(), "lock:{a}:00000000000000a7".into(), Sort::Page.key(Slot::of(b"a"), &[b"1"])] {
            assert_eq!(counted(key.clone()), [false, false], "{key:?}");
        }
        assert_eq!(counted("lock:{door}".into()), [false, true]);
        assert_eq!(counted("consumer:{mails}:part:0".into()), [false, true]);
        assert_eq!(counted(Sort::Script.key(Slot::of(b"a"), &[b"1"])), [true, false]);
    }

    #[test]
    fn a_manifest_is_read_with_and_without_counts() {
        let manifest = Manifest {
            format: FORMAT,
            id: "x".to_owned(),
            cluster_id: "c".to_owned(),
            at: u64::MAX,
            ended_ms: 7,
            base: None,
            has_all: true,
            keyspaces: ["a", "b"].map(|name| (name.to_owned(), KeyspaceBackup::default())).into(),
            users: None,
        };
        let mut counts = from_file::<KeyCounts>("m", &to_file(&manifest)).unwrap();
        counts.keys.insert("a".to_owned(), 2);
        assert_eq!(counts.total(&manifest), None);
        counts.keys.insert("b".to_owned(), 3);
        let file = counts.manifest_file(&manifest);
        assert_eq!(from_file::<Manifest>("m", &file).unwrap(), manifest);
        assert_eq!(from_file::<KeyCounts>("m", &file).unwrap().total(&manifest), Some(5));
    }
}
