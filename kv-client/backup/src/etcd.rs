//! The steps that the copy of an etcd keyspace needs beyond writing its keys.
//!
//! Invariant: an etcd keyspace refuses its etcd clients from before a restore writes its first key until after the last.
//! Its revisions then rise above all that those clients may remember.
//!
//! Not here: the markers by which a restore continues (`resume`).

use kv_client::Client;
use kv_client::latest::admin::{Keyspace, UpdateKeyspaceRequest};
use kv_proto::levels::{ETCD, ETCD_COPIES};
use kv_proto::pb::v1::KeyspaceIdentity;

use crate::catalog_edits;
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::keyspaces::catalog;

/// Refuses a cluster that cannot have etcd keyspaces. A node of an earlier release would create an ordinary one.
pub(crate) async fn check_level(client: &Client, name: &str) -> Result<()> {
    require_level(client, ETCD, &format!("the etcd keyspace {name}")).await
}

/// Returns whether a closed etcd keyspace accepts lease ids, versions and creation revisions.
pub(crate) async fn accepts_copies(client: &Client) -> Result<bool> {
    Ok(catalog(&client.admin().latest()).await?.feature_level >= ETCD_COPIES)
}

pub(crate) async fn require_level(client: &Client, required: u32, feature: &str) -> Result<()> {
    let level = catalog(&client.admin().latest()).await?.feature_level;
    if level >= required {
        return Ok(());
    }
    let why = format!("{feature} requires feature level {required}, but the cluster is at {level}");
    Err(BackupError::refused(why, "upgrade every node, and run `kvctl upgrade finish`"))
}

/// A keyspace as a command listed it before inspecting its content. Unknown parts are not compared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeenKeyspace {
    pub(crate) identity: Option<KeyspaceIdentity>,
    /// Grows whenever the keyspace is opened.
    pub(crate) etcd_generation: Option<u64>,
}

impl SeenKeyspace {
    pub(crate) fn of(keyspace: &Keyspace) -> Self {
        Self { identity: Some(keyspace.identity()), etcd_generation: keyspace.etcd.map(|etcd| etcd.generation) }
    }

    /// Returns whether the keyspace was replaced or opened since. An older record comes from a node that lags.
    pub(crate) fn is_outdated_by(self, current: &Keyspace) -> bool {
        let KeyspaceIdentity { id, generation } = current.identity();
        self.identity.is_some_and(|seen| id > seen.id || generation > seen.generation)
            || self.etcd_generation.zip(current.etcd).is_some_and(|(seen, etcd)| etcd.generation > seen)
    }
}

/// Closes a keyspace to its etcd clients. Fails if it was replaced or opened since it was `seen`.
pub(crate) async fn begin_restore(client: &Client, name: &str, seen: SeenKeyspace) -> Result<()> {
    let closed = set_restoring(client, name, seen, true).await;
    let closed = closed.doing(|| format!("close keyspace {name} to etcd clients"))?;
    // A node of release 0.1.1 or earlier ignores the conditions.
    if let Some(closed) = closed.filter(|closed| seen.is_outdated_by(closed)) {
        end_restore(client, name, SeenKeyspace::of(&closed)).await?;
        return Err(taken_over(name));
    }
    Ok(())
}

/// Opens a restored keyspace to its etcd clients, unless another command has done so since it was `seen`.
pub(crate) async fn end_restore(client: &Client, name: &str, seen: SeenKeyspace) -> Result<()> {
    set_restoring(client, name, seen, false).await.map(drop).doing(|| format!("open keyspace {name} to etcd clients"))
}

pub(crate) fn taken_over(name: &str) -> BackupError {
    BackupError::refused(
        format!("another command has replaced or opened keyspace {name} meanwhile"),
        "if another run of this command has succeeded, nothing is left to do. Otherwise restore or import into a new \
         keyspace",
    )
}

/// Closes or opens a keyspace. The condition on its generation makes a repeat harmless: opening raises the generation,
/// after which the cluster ignores a second opening and refuses a late closing.
async fn set_restoring(
    client: &Client,
    name: &str,
    seen: SeenKeyspace,
    is_restoring: bool,
) -> kv_client::Result<Option<Keyspace>> {
    let admin = client.admin().latest();
    let unchanged = UpdateKeyspaceRequest { name: name.to_owned(), ..Default::default() }.bound_to(seen.identity);
    let mut etcd_generation = seen.etcd_generation;
    if etcd_generation.is_none() {
        // An empty update returns the keyspace from the catalog's leader. A list may lag.
        let current = catalog_edits::update(|| admin.update_keyspace(unchanged.clone())).await?.keyspace;
        etcd_generation = current.and_then(|keyspace| keyspace.etcd).map(|etcd| etcd.generation);
    }
    let request = UpdateKeyspaceRequest { is_restoring: Some(is_restoring), etcd_generation, ..unchanged };
    Ok(catalog_edits::update(|| admin.update_keyspace(request.clone())).await?.keyspace)
}
