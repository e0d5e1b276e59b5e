//! The steps that the copy of an etcd keyspace needs beyond writing its keys.
//!
//! Invariant: an etcd keyspace refuses its etcd clients from before a restore writes its first key until after the last.
//! Its revisions then rise above all that those clients may remember.
//!
//! Not here: the markers by which a restore continues (`resume`).

use kv_client::Client;
use kv_client::latest::admin::UpdateKeyspaceRequest;
use kv_proto::levels::ETCD;

use crate::error::{BackupError, ErrorContext as _, Result};
use crate::keyspaces::catalog;

/// Refuses a cluster that cannot have etcd keyspaces. A node of an earlier release would create an ordinary one.
pub(crate) async fn check_level(client: &Client, name: &str) -> Result<()> {
    let level = catalog(&client.admin().latest()).await?.feature_level;
    if level >= ETCD {
        return Ok(());
    }
    let why = format!("the etcd keyspace {name} requires feature level {ETCD}, but the cluster is at {level}");
    Err(BackupError::refused(why, "upgrade every node, and run `kvctl upgrade finish`"))
}

/// Closes a keyspace to its etcd clients.
pub(crate) async fn begin_restore(client: &Client, name: &str) -> Result<()> {
    set_restoring(client, name, true).await.doing(|| format!("close keyspace {name} to etcd clients"))
}

/// Opens a restored keyspace to its etcd clients.
pub(crate) async fn end_restore(client: &Client, name: &str) -> Result<()> {
    set_restoring(client, name, false).await.doing(|| format!("open keyspace {name} to etcd clients"))
}

async fn set_restoring(client: &Client, name: &str, is_restoring: bool) -> kv_client::Result<()> {
    let request =
        UpdateKeyspaceRequest { name: name.to_owned(), is_restoring: Some(is_restoring), ..Default::default() };
    client.admin().latest().update_keyspace(request).await.map(drop)
}
