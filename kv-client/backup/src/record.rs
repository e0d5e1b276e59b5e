//! The archive's metadata for a keyspace (its name, its last gap and its deletion), in
//! `archive/CLUSTER/keyspaces/ID.json`.
//!
//! Archives of earlier builds have no records, and earlier builds ignore them. A record that is missing or damaged
//! never keeps a keyspace from being restored.

use std::collections::BTreeMap;

use kv_client::Timestamp;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::manifest::{FORMAT, from_file, to_file};
use crate::target::Target;

/// The directory of a target that holds the archive.
pub(crate) const ARCHIVE: &str = "archive";

/// Identifies the archive of one keyspace in a target.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArchiveId<'a> {
    pub(crate) cluster_id: &'a str,
    pub(crate) keyspace_id: u32,
}

/// The record of one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) format: u32,
    pub(crate) name: String,
    /// A version of the catalog that contains the keyspace. Only a later version can show that it was deleted.
    pub(crate) catalog_version: u64,
    /// The end of the last gap. The changes after it can only be restored on top of a backup that is no older.
    pub(crate) continuous_since: u64,
    /// The keyspace was deleted at or before this timestamp.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deleted_by: Option<u64>,
}

fn directory(cluster_id: &str) -> String {
    format!("{ARCHIVE}/{cluster_id}/keyspaces")
}

fn file(ArchiveId { cluster_id, keyspace_id }: ArchiveId<'_>) -> String {
    format!("{}/{keyspace_id}.json", directory(cluster_id))
}

impl Record {
    pub(crate) fn new(name: &str, catalog_version: u64) -> Self {
        Self { format: FORMAT, name: name.to_owned(), catalog_version, ..Self::default() }
    }

    /// Whether the keyspace is known to have been deleted at or before a timestamp.
    pub(crate) fn is_deleted_by(&self, limit: Timestamp) -> bool {
        self.deleted_by.is_some_and(|deleted| deleted <= limit.0)
    }

    pub(crate) async fn read(target: &Target, archive: ArchiveId<'_>) -> Result<Option<Self>> {
        let name = file(archive);
        Ok(target.read_if_there(&name).await?.and_then(|bytes| from_file(&name, &bytes).ok()))
    }

    /// Reads the records of a cluster, by keyspace ID.
    pub(crate) async fn read_all(target: &Target, cluster_id: &str) -> Result<BTreeMap<u32, Self>> {
        let mut records = BTreeMap::new();
        for listed in target.files(&directory(cluster_id)).await? {
            let id = listed.name.rsplit('/').next().and_then(|name| name.strip_suffix(".json")?.parse::<u32>().ok());
            let Some(id) = id else { continue };
            records.extend(
                Self::read(target, ArchiveId { cluster_id, keyspace_id: id }).await?.map(|record| (id, record)),
            );
        }
        Ok(records)
    }

    pub(crate) async fn write(&self, target: &Target, archive: ArchiveId<'_>) -> Result<()> {
        target.write(&file(archive), to_file(self)).await
    }
}
