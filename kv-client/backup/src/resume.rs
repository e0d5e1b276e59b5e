//! The markers by which an interrupted restore is recognised and continued.
//!
//! Before a restore writes to empty keyspaces, it puts a marker row in each. The marker names the state that is being
//! restored. It records no position: a resumed restore writes the keys that are missing, so it is correct whatever was
//! written or deleted in between.
//!
//! A keyspace loses its marker when it is complete. The marker of the last keyspace stays until the restore ends, and
//! lists the complete ones.
//!
//! Invariants: markers change only by compare-and-set, so a restore stops if another one has taken its keyspace over.
//!
//! Not here: deciding what a restore may do with a keyspace (`destinations`); skipping existing keys (`write`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kv_client::latest::pause_for_disk_space;
use kv_client::{CasResult, Client, Timestamp};
use kv_proto::bookmark::{MAGIC, RESTORE_MARKER_KEY};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::error::{BackupError, ErrorContext as _, Result};

/// The timeout of a request for a marker, including any leader elections.
const MARKER_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of keyspaces that [`unfinished_restores`] reads at once.
const CONCURRENT_READS: usize = 16;

/// The time limit of [`unfinished_restores`] for all keyspaces together.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies the content of a restore: one keyspace of one cluster at one timestamp.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourceState {
    pub(crate) cluster_id: String,
    pub(crate) keyspace_id: u32,
    pub(crate) at: u64,
}

/// A restore's command, and what its relative arguments meant when it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) command: String,
    pub(crate) backup_id: String,
    /// The requested point in time, if the command named one.
    pub(crate) timestamp: Option<u64>,
}

impl Origin {
    /// Returns whether a command repeats this one. An empty command repeats none.
    pub(crate) fn is_repeated_by(&self, command: &str) -> bool {
        !command.is_empty() && self.command == command
    }
}

/// The content of a marker row, which is stored as JSON after [`MAGIC`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Marker {
    pub(crate) origin: Origin,
    pub(crate) state: SourceState,
    /// In the last keyspace: the complete keyspaces, by their IDs in this cluster.
    pub(crate) finished: BTreeMap<u32, SourceState>,
}

impl Marker {
    fn encode(&self) -> Vec<u8> {
        [MAGIC, &serde_json::to_vec(self).expect("a marker has only strings and integers")].concat()
    }

    fn decode(value: &[u8]) -> Option<Self> {
        serde_json::from_slice(value.strip_prefix(MAGIC)?).ok()
    }
}

/// Returns the command of the restore that is running or was interrupted in a keyspace, if there is one. The command is
/// empty if the restore named none.
///
/// # Errors
/// If the keyspace cannot be read.
pub async fn unfinished_restore(client: &Client, name: &str) -> kv_client::Result<Option<String>> {
    let entry = client.keyspace(name).get(RESTORE_MARKER_KEY).await?;
    Ok(entry.and_then(|entry| Marker::decode(&entry.value)).map(|marker| marker.origin.command))
}

/// Returns the result of [`unfinished_restore`] for each of these keyspaces that has one, by name. Omits the keyspaces
/// that cannot be read in time.
pub async fn unfinished_restores(client: &Client, names: Vec<String>) -> BTreeMap<String, String> {
    check_restores(client, names).await.into_iter().filter_map(|(name, command)| Some((name, command?))).collect()
}

/// Returns the result of [`unfinished_restore`] for each of these keyspaces that can be read in time, by name.
pub async fn check_restores(client: &Client, names: Vec<String>) -> BTreeMap<String, Option<String>> {
    let read = |name: String| async move {
        let command = unfinished_restore(client, &name).await.ok()?;
        Some((name, command))
    };
    let reads: Vec<_> = names.into_iter().map(read).collect();
    let found = stream::iter(reads).buffer_unordered(CONCURRENT_READS).take_until(sleep(SEARCH_TIMEOUT));
    found.collect::<Vec<_>>().await.into_iter().flatten().collect()
}

/// The markers of a restore's keyspaces.
#[derive(Debug)]
#[must_use = "the restore counts as unfinished until `finish` is called"]
pub struct Markers<'a> {
    client: &'a Client,
    /// The version of each marker when it was last read or written, by keyspace name.
    versions: BTreeMap<String, Timestamp>,
    /// The markers that this restore has written and not removed yet, in the order in which it restores keyspaces.
    own: Vec<(String, Marker)>,
}

impl<'a> Markers<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self { client, versions: BTreeMap::new(), own: Vec::new() }
    }

    /// Reads the marker of an existing keyspace.
    pub(crate) async fn read(&mut self, name: &str) -> Result<Option<Marker>> {
        let entry = self.client.keyspace(name).get(RESTORE_MARKER_KEY).await;
        let entry = entry.doing(|| format!("check keyspace {name} for an unfinished restore"))?;
        let Some(entry) = entry else { return Ok(None) };
        self.versions.insert(name.to_owned(), entry.version);
        Ok(Marker::decode(&entry.value))
    }

    /// Marks keyspaces as unfinished. `finished` has those that an interrupted attempt completed.
    pub(crate) async fn mark(
        &mut self,
        mut markers: Vec<(String, Marker)>,
        finished: BTreeMap<u32, SourceState>,
    ) -> Result<()> {
        if let Some((_, last)) = markers.last_mut() {
            last.finished = finished;
        }
        // The last marker comes first, because any other may hold the only copy of `finished`.
        for (name, marker) in markers.iter().rev() {
            self.set(name, Some(marker)).await?;
        }
        self.own = markers;
        Ok(())
    }

    /// Call before writing to a keyspace. Confirms this restore's marker, or removes the marker of a restore that it overwrites.
    pub(crate) async fn enter(&mut self, name: &str) -> Result<()> {
        let marker = self.own.iter().find(|(own, _)| own == name).map(|(_, marker)| marker.clone());
        self.set(name, marker.as_ref()).await
    }

    /// Records that a keyspace is complete.
    pub(crate) async fn leave(&mut self, name: &str) -> Result<()> {
        let Some(index) = self.own.iter().position(|(own, _)| own == name) else { return Ok(()) };
        if index + 1 == self.own.len() {
            return Ok(());
        }
        let (_, Marker { state, .. }) = self.own.remove(index);
        let routes = self.client.keyspace(name).routes().await.doing(|| format!("find keyspace {name}"))?;
        if let Some((last_name, last)) = self.own.last_mut() {
            last.finished.insert(routes.keyspace().0, state);
            let last_name = last_name.clone();
            self.enter(&last_name).await?;
        }
        self.set(name, None).await
    }

    /// Ends the restore. After this, the same command is refused because the keyspaces are not empty.
    ///
    /// # Errors
    /// If the cluster fails, or another restore has taken a keyspace over.
    pub async fn finish(mut self) -> Result<()> {
        for (name, _) in std::mem::take(&mut self.own) {
            self.set(&name, None).await?;
        }
        Ok(())
    }

    /// Writes or removes a marker, unless another restore has changed it.
    async fn set(&mut self, name: &str, marker: Option<&Marker>) -> Result<()> {
        loop {
            let row = self.client.keyspace(name).compare_and_set(RESTORE_MARKER_KEY);
            let known = self.versions.remove(name);
            let write = match (known, marker) {
                (None, None) => return Ok(()),
                (None, Some(marker)) => row.expect_absent().set(marker.encode()),
                (Some(version), Some(marker)) => row.expect_version(version).set(marker.encode()),
                (Some(version), None) => row.expect_version(version).delete(),
            };
            let written = write.timeout(MARKER_TIMEOUT).await;
            if let Err(error) = &written
                && pause_for_disk_space(error).await
            {
                self.versions.extend(known.map(|version| (name.to_owned(), version)));
                continue;
            }
            match written.doing(|| format!("record the restore in keyspace {name}"))? {
                CasResult::Applied { version } => {
                    self.versions.extend(marker.map(|_| (name.to_owned(), version)));
                    return Ok(());
                }
                // In a keyspace with a maximum age, the marker expires like any key.
                CasResult::Refused { current: None } if known.is_some() => {}
                CasResult::Refused { .. } => {
                    let why = format!("another restore is writing to keyspace {name}");
                    return Err(BackupError::refused(why, "wait until it has ended"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::bookmark::is_bookmark;

    use super::*;

    #[test]
    fn a_marker_keeps_its_stored_form_and_counts_as_an_internal_row() {
        let json = br#"{"origin":{"command":"c","backup_id":"b","timestamp":9},"state":{"cluster_id":"x","keyspace_id":2,"at":7},"finished":{"5":{"cluster_id":"x","keyspace_id":3,"at":7}}}"#;
        let stored = [MAGIC, json.as_slice()].concat();
        let marker = Marker::decode(&stored).unwrap();
        assert_eq!((marker.state.at, marker.finished[&5].keyspace_id), (7, 3));
        assert_eq!(marker.encode(), stored);
        assert!(is_bookmark(RESTORE_MARKER_KEY, &stored));
    }
}
