//! The steps that the copy of an etcd keyspace needs beyond writing its keys.
//!
//! Invariant: an etcd keyspace refuses its etcd clients from before a restore writes its first key until after the last.
//! Its revisions then rise above all that those clients may remember.
//!
//! Not here: the markers by which a restore continues (`resume`).

use kv_client::Client;
use kv_client::latest::admin::UpdateKeyspaceRequest;
use kv_proto::levels::{ETCD, ETCD_COPIES};
use kv_proto::pb::v1::KeyspaceIdentity;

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

/// Closes a keyspace to its etcd clients.
pub(crate) async fn begin_restore(client: &Client, name: &str, seen: Option<KeyspaceIdentity>) -> Result<()> {
    set_restoring(client, name, seen, true).await.doing(|| format!("close keyspace {name} to etcd clients"))
}

/// Opens a restored keyspace to its etcd clients.
pub(crate) async fn end_restore(client: &Client, name: &str, seen: Option<KeyspaceIdentity>) -> Result<()> {
    set_restoring(client, name, seen, false).await.doing(|| format!("open keyspace {name} to etcd clients"))
}

async fn set_restoring(
    client: &Client,
    name: &str,
    seen: Option<KeyspaceIdentity>,
    is_restoring: bool,
) -> kv_client::Result<()> {
    let request =
        UpdateKeyspaceRequest { name: name.to_owned(), is_restoring: Some(is_restoring), ..Default::default() };
    client.admin().latest().update_keyspace(request.bound_to(seen)).await.map(drop)
}
