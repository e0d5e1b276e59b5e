//! Reads what a target holds of one cluster: backups, baselines, archive records and segments.
//!
//! Not here: what can be restored from them (`timeline`, `selection`).

use std::collections::BTreeMap;

use kv_client::Timestamp;

use crate::error::Result;
use crate::listing::{Backup, of_cluster};
use crate::record::{ARCHIVE, ArchiveId, Record};
use crate::segment::{Listing, directory};
use crate::segment_ends::{self, Window};
use crate::selection::{Inventory, Request};
use crate::target::Target;
use crate::timeline::{Start, Timeline};

/// Returns the IDs of the keyspaces that have archive files.
pub(crate) async fn archived(target: &Target, cluster_id: &str) -> Result<Vec<u32>> {
    let names = target.directories(&format!("{ARCHIVE}/{cluster_id}")).await?;
    Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
}

/// The backups and records of a cluster, arranged for building the timeline of each keyspace.
pub(crate) struct Timelines<'a> {
    cluster_id: &'a str,
    /// By keyspace ID.
    starts: BTreeMap<u32, Vec<Start>>,
    records: &'a BTreeMap<u32, Record>,
}

impl<'a> Timelines<'a> {
    pub(crate) fn new(cluster_id: &'a str, backups: &[Backup], records: &'a BTreeMap<u32, Record>) -> Self {
        let mut starts = BTreeMap::<u32, Vec<Start>>::new();
        for backup in backups {
            for keyspace in backup.manifest.keyspaces.values() {
                starts.entry(keyspace.keyspace_id).or_default().push(backup.start(keyspace));
            }
        }
        Self { cluster_id, starts, records }
    }

    /// Returns the directory of a keyspace's archive.
    pub(crate) fn directory(&self, keyspace_id: u32) -> String {
        directory(ArchiveId { cluster_id: self.cluster_id, keyspace_id })
    }

    /// Returns the timestamps of the backups and baselines that can restore a keyspace, the oldest first.
    pub(crate) fn intact(&self, keyspace_id: u32) -> Vec<Timestamp> {
        let starts = self.starts.get(&keyspace_id).into_iter().flatten();
        starts.filter(|start| start.is_intact).map(|start| start.at).collect()
    }

    /// Returns the timeline of segments whose ends are known.
    pub(crate) fn of(&self, keyspace_id: u32, listing: Listing) -> Timeline {
        let continuous_since = Timestamp(self.records.get(&keyspace_id).map_or(0, |record| record.continuous_since));
        let starts = self.starts.get(&keyspace_id).cloned().unwrap_or_default();
        Timeline::of(self.directory(keyspace_id), listing, starts, continuous_since)
    }

    /// Reads the ends of listed segments, and returns their timeline.
    pub(crate) async fn read(
        &self,
        target: &Target,
        keyspace_id: u32,
        mut listing: Listing,
        window: Window,
    ) -> Result<Timeline> {
        segment_ends::read(target, &self.directory(keyspace_id), &mut listing, window).await?;
        Ok(self.of(keyspace_id, listing))
    }
}

/// Reads everything that [`Inventory::select`] needs for a request.
pub(crate) async fn read(target: &Target, request: &Request<'_>) -> Result<Inventory> {
    let cluster_id = request.start.cluster_id.as_str();
    let mut inventory = Inventory {
        backups: of_cluster(target, cluster_id).await?,
        records: Record::read_all(target, cluster_id).await?,
        timelines: BTreeMap::new(),
        others: BTreeMap::new(),
    };
    let needed = inventory.archives_needed(request);
    let timelines = Timelines::new(cluster_id, &inventory.backups, &inventory.records);
    for keyspace_id in archived(target, cluster_id).await? {
        let listing = segment_ends::list(target, &timelines.directory(keyspace_id)).await?;
        if let Some(&since) = needed.get(&keyspace_id) {
            let window = Window { since, until: request.limit(), checks_footers: true };
            let timeline = timelines.read(target, keyspace_id, listing, window).await?;
            inventory.timelines.insert(keyspace_id, timeline.starting_at(since));
        } else if let (Some(first), Some(last)) = (listing.segments.first(), listing.segments.last()) {
            inventory.others.insert(keyspace_id, first.name.after..=last.name.after);
        }
    }
    Ok(inventory)
}
