//! Finds out whether a backup or an export reads a standby keyspace that is not a consistent copy of its primary.
//!
//! Invariants: the state is read at the same snapshot as the keys. Replication writes both in one batch, so it describes
//! exactly those keys.
//!
//! Not here: writing the state (kv-mirror).

use kv_client::latest::admin::{KeyspaceLink, LinkRole};
use kv_client::{Consistency, Keyspace};
use kv_proto::bookmark::{KEY, MAGIC, StoredState};
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// The state of a standby keyspace, as `kvctl replicate status` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyState {
    /// A consistent copy of the primary.
    Following,
    /// Replication has not begun.
    Waiting,
    /// The initial copy is in progress.
    Copying,
    /// All keys are being compared with the primary's.
    Comparing,
    /// Transactions are being applied in parts.
    #[serde(rename = "catching up")]
    CatchingUp,
    /// The state could not be read, or is from a later release.
    #[serde(other)]
    Unknown,
}

/// Returns whether a keyspace with this link is a standby.
#[must_use]
pub fn is_standby(link: &KeyspaceLink) -> bool {
    matches!(link.role(), LinkRole::Follows | LinkRole::Merges)
}

impl StandbyState {
    /// Reads the state from the keyspace's bookmark. Returns `None` if there is no bookmark.
    ///
    /// # Errors
    /// If the cluster fails, or the user may not read the bookmark.
    pub async fn read(keyspace: &Keyspace, consistency: Consistency) -> kv_client::Result<Option<Self>> {
        Ok(keyspace.get(KEY).consistency(consistency).await?.and_then(|entry| Self::from_bookmark(&entry.value)))
    }

    /// Decodes the value of the bookmark. Returns `None` for a user's value.
    #[must_use]
    pub fn from_bookmark(value: &[u8]) -> Option<Self> {
        Some(match StoredState::decode(value.strip_prefix(MAGIC)?) {
            Ok(StoredState { compared: Some(_), whole: 0, .. }) => Self::Copying,
            Ok(StoredState { compared: Some(_), .. }) => Self::Comparing,
            Ok(StoredState { is_torn: true, .. }) => Self::CatchingUp,
            Ok(_) => Self::Following,
            Err(_) => Self::Unknown,
        })
    }

    /// Returns the warning for a copy of keyspace `name` in this state, unless the state is consistent. `copy` names the
    /// copy, as in `this export`.
    #[must_use]
    pub fn warning(self, name: &str, copy: &str) -> Option<String> {
        let (state, effect) = match self {
            Self::Following => return None,
            Self::Waiting => ("had received nothing yet", "lacks the primary's keys"),
            Self::Copying => ("was receiving its initial copy", "lacks keys"),
            Self::Comparing => ("was being resynchronised", "has keys from different times"),
            Self::CatchingUp => ("was catching up", "may have parts of transactions"),
            Self::Unknown => ("had an unreadable replication state", "may be inconsistent"),
        };
        Some(format!("standby keyspace {name} {state}, so {copy} {effect}"))
    }
}
