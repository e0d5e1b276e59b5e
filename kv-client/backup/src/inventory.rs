//! Reads what a target holds for a point-in-time restore: backups, baselines, archive records and segment lists.
//!
//! Not here: what is restored from them (selection).

use std::collections::BTreeMap;

use kv_client::Timestamp;

use crate::archive::{begins_after, directory};
use crate::error::Result;
use crate::forward::SegmentIndex;
use crate::listing::of_cluster;
use crate::record::{ARCHIVE, ArchiveId, Record};
use crate::selection::{Inventory, Request};
use crate::target::Target;

/// Reads everything that [`Inventory::select`] needs for a request.
pub(crate) async fn read(target: &Target, request: &Request<'_>) -> Result<Inventory> {
    let cluster_id = request.start.cluster_id.as_str();
    let mut inventory = Inventory {
        backups: of_cluster(target, cluster_id).await?,
        records: Record::read_all(target, cluster_id).await?,
        indexes: BTreeMap::new(),
        others: BTreeMap::new(),
    };
    let archive = |keyspace_id| ArchiveId { cluster_id, keyspace_id };
    for (id, since) in inventory.archives_needed(request) {
        inventory.indexes.insert(id, SegmentIndex::read(target, archive(id), since).await?);
    }
    for name in target.directories(&format!("{ARCHIVE}/{cluster_id}")).await? {
        let Some(id) = name.parse::<u32>().ok().filter(|id| !inventory.indexes.contains_key(id)) else { continue };
        let files = target.files(&directory(archive(id))).await?;
        let begins: Vec<Timestamp> = files.iter().filter_map(|file| begins_after(&file.name)).collect();
        if let (Some(first), Some(last)) = (begins.first(), begins.last()) {
            inventory.others.insert(id, *first..=*last);
        }
    }
    Ok(inventory)
}
