//! Aborts a switchover: makes the primary's frozen keyspace writable again.
//!
//! The request that makes the standby writable may still be on its way, so reading the standby's role proves nothing.
//! That request names the number of the standby's link. An abort therefore replaces the number first, and the standby's
//! catalog decides which of the two takes effect.
//!
//! Invariants: the primary's link is read before the standby is fenced, and is replaced only if it still has that
//! number. A later switchover freezes the primary under a new number, so the abort cannot undo it.
//!
//! Not here: the switchover (`switch`); unfreezing the primary (`standby::promote`).

use kv_client::Client;
use kv_client::latest::admin::{Keyspace, KeyspaceLink};

use crate::error::{MirrorError, Result};
use crate::pair::{Pair, STANDBY_ROLES, current_keyspace, is_linked, set_link_until_decided};
use crate::standby::{Standby, with_retries};
use crate::state::NO_OWNER;
use crate::writer::FencedWriter;

/// A standby keyspace with a new link number. No earlier switchover can make it writable.
#[derive(Debug)]
#[must_use = "without `resume_replication`, the standby is copied again"]
pub struct FencedStandby {
    client: Client,
    pub(crate) keyspace: Keyspace,
    /// The number of its previous link.
    pub(crate) replaced: u64,
}

impl FencedStandby {
    /// Gives a standby keyspace a new link number, provided that its link is still the one in `known`.
    pub(crate) async fn fence(client: &Client, known: &Keyspace) -> Result<Self> {
        let link = known.link.clone().unwrap_or_default();
        let replaced = link.number;
        let keyspace = set_link_until_decided(client, known, link).await?;
        // A cluster of release 0.1.1 or earlier accepts the request even after a takeover, which changes the lineage.
        if keyspace.lineage != known.lineage {
            let why = format!("keyspace {} took over temporarily, and is a standby again", known.name);
            let advice =
                "do not abort again: kvctl replicate promote --force on the standby keeps the writes that it took";
            return Err(MirrorError::refused(why, advice));
        }
        Ok(Self { client: client.clone(), keyspace, replaced })
    }

    pub(crate) fn link(&self) -> KeyspaceLink {
        self.keyspace.link.clone().unwrap_or_default()
    }

    /// Moves the standby's progress to the new link, so that a replicating process continues at once. Call it after the
    /// primary is unfrozen, because it needs a quorum of the standby's shards.
    ///
    /// # Errors
    /// If the standby fails. Replication then compares all keys.
    pub async fn resume_replication(self) -> Result<()> {
        let number = self.link().number;
        let keyspace = self.client.keyspace(&self.keyspace.name).following(number);
        // The standby's nodes may not have learned of the new link yet.
        with_retries(|| FencedWriter::take(&keyspace, NO_OWNER, self.replaced, number)).await.map(drop)
    }
}

/// Ensures that no switchover that has begun can make the standby of a frozen keyspace writable. `frozen` is the
/// keyspace of `pair.source`. Returns `None` if the standby's keyspace has been deleted.
///
/// # Errors
/// If the standby has taken over, does not respond, or is not the cluster to which the keyspace was handed over.
pub async fn fence_standby(pair: &Pair, frozen: &Standby) -> Result<Option<FencedStandby>> {
    let Standby { name, link, .. } = frozen;
    let id = pair.target.id().await?;
    if id != link.cluster_id {
        let why = format!("{} is cluster {id}, not cluster {}", pair.target.address, link.cluster_id);
        return Err(MirrorError::refused(why, "pass the standby's nodes to --from"));
    }
    let Some(found) = current_keyspace(&pair.target.client, name).await? else { return Ok(None) };
    if !is_linked(&found, &STANDBY_ROLES, &pair.source.id().await?) {
        let why = format!("keyspace {name} of cluster {id} has taken over, and may have accepted writes");
        let advice = "to switch back, run kvctl replicate run and then switchover against this cluster";
        return Err(MirrorError::refused(why, advice));
    }
    FencedStandby::fence(&pair.target.client, &found).await.map(Some)
}
