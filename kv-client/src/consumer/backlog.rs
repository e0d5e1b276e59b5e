//! Measures a consumer group's backlog for periodic monitoring, in two steps, so that a monitor can skip the costly
//! second one while the checkpoints stay the same.
//!
//! Invariant: neither step needs a quorum round, so hibernated shards stay hibernated.
//!
//! Not here: the current state of each part (`state`).

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kv_proto::timestamp::Timestamp;

use super::checkpoint::position;
use super::keys::{Definition, Keys};
use super::state::{claims, is_refused_position};
use super::{ConsumerRequest, PARTS_MAX};
use crate::data::{Consistency, Entry};
use crate::error::{Error, Result};
use crate::requests::{Scan, WatchPosition};

/// Bounds the read of a group's rows, among which an application may store keys of its own.
const ROWS_MAX: usize = 10_000;
const READ_BYTES_MAX: usize = 8 << 20;

/// The acknowledged positions of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerCheckpoints {
    /// The number of members.
    pub members: usize,
    definition: Definition,
    positions: Vec<WatchPosition>,
}

/// The changes that a consumer group has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsumerBacklog {
    /// No change is waiting.
    Empty,
    /// Changes are waiting, from this version on.
    Since(Timestamp),
    /// A position is no longer valid, so the group must be reset.
    Lost,
}

impl ConsumerRequest {
    /// Reads the group's checkpoints from any replica. Returns `None` unless the keys hold a complete group.
    ///
    /// # Errors
    /// If a request to the cluster fails, or the keys with the group's prefix hold more than 8 MiB.
    pub async fn checkpoints(&self) -> Result<Option<ConsumerCheckpoints>> {
        let Ok(keys) = Keys::new(&self.name) else { return Ok(None) };
        let scan = Scan::new(&self.scope).prefix(keys.definition()).limit(ROWS_MAX);
        let mut rows = scan.consistency(Consistency::Stale { max: Duration::ZERO }).stream();
        let mut entries: Vec<Entry> = Vec::new();
        let mut read_bytes = 0_usize;
        while let Some(entry) = rows.try_next().await? {
            read_bytes += entry.key.len() + entry.value.len();
            if read_bytes > READ_BYTES_MAX {
                return Err(Error::usage(format!(
                    "the keys with the group's prefix hold more than {} MiB: store other data under another prefix",
                    READ_BYTES_MAX >> 20
                )));
            }
            entries.push(entry);
        }
        Ok(decode(&keys, &entries))
    }

    /// Looks for changes after the checkpoints, with one watch per part. Takes a second if a part has none.
    ///
    /// # Errors
    /// If a request to the cluster fails.
    pub async fn backlog(&self, checkpoints: &ConsumerCheckpoints) -> Result<ConsumerBacklog> {
        let mut parts = Vec::new();
        for (part, position) in (0..).zip(&checkpoints.positions) {
            parts.push(self.waiting(&checkpoints.definition, part, position.clone(), None));
        }
        match try_join_all(parts).await {
            Ok(waiting) => {
                Ok(waiting.into_iter().flatten().min().map_or(ConsumerBacklog::Empty, ConsumerBacklog::Since))
            }
            Err(error) if is_refused_position(&error) => Ok(ConsumerBacklog::Lost),
            Err(error) => Err(error),
        }
    }
}

fn decode(keys: &Keys, entries: &[Entry]) -> Option<ConsumerCheckpoints> {
    let row = |key: &str| entries.iter().find(|entry| entry.key == key.as_bytes());
    // A slice of the value would keep the whole page of the scan in memory.
    let definition = Definition::read(&Bytes::copy_from_slice(&row(keys.definition())?.value))?;
    let positions = (0..definition.parts.min(PARTS_MAX)).map(|part| position(row(&keys.part(part))?).ok());
    let positions = positions.collect::<Option<_>>()?;
    Some(ConsumerCheckpoints { members: claims(entries, &keys.members()).len(), definition, positions })
}
