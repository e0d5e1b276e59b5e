//! Creates the keyspace of a restore or of a standby, waits until it is ready, and changes its settings.
//!
//! Not here: choosing its shards (`shards`).

use std::time::Duration;

use kv_client::latest::Latest;
use kv_client::latest::admin::{CreateKeyspaceRequest, KeyspaceState, ListKeyspacesRequest, UpdateKeyspaceRequest};
use kv_client::{Admin, Client, Keyspace, Routes, ServiceError, latest};
use kv_proto::pb::v1::KeyspaceIdentity;
use tokio::time::{Instant, sleep};

use crate::error::{BackupError, ErrorContext as _, Result};
use crate::manifest::Settings;
use crate::shards::with_shards_at;
use crate::{catalog_edits, etcd};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the shards of a new keyspace may take to elect leaders. A node creates its replicas one after another, and
/// each needs several disk syncs.
const READY_TIMEOUT: Duration = Duration::from_secs(600);

/// Creates a keyspace and waits until its shards have leaders. An empty tenant name means none. Apply
/// [`Settings::complete`] after writing the keys.
///
/// # Errors
/// If the cluster refuses the keyspace, or its shards are not ready in time.
pub async fn create(client: &Client, (name, tenant): (&str, &str), settings: &Settings) -> Result<()> {
    create_and_wait(client, &CreateKeyspaceRequest { tenant: tenant.to_owned(), ..settings.create(name) }).await?;
    Ok(())
}

/// Like [`create`], for the copy of a range keyspace. The copy has no tenant, and gets the split keys of `original`,
/// for at most `shards_max` shards.
///
/// # Errors
/// If the cluster refuses the keyspace, or its shards are not ready in time.
pub async fn create_copy(
    client: &Client,
    name: &str,
    settings: &Settings,
    original: &Routes,
    shards_max: usize,
) -> Result<()> {
    create_standby(client, name, settings, Some(original), shards_max).await.map(drop)
}

/// Like [`create_copy`], for a keyspace of any kind: only a range keyspace has an `original`. Returns the identity to
/// which the caller binds its updates.
///
/// # Errors
/// If the cluster refuses the keyspace, or its shards are not ready in time.
pub async fn create_standby(
    client: &Client,
    name: &str,
    settings: &Settings,
    original: Option<&Routes>,
    shards_max: usize,
) -> Result<KeyspaceIdentity> {
    let mut request = settings.create(name);
    if let Some(original) = original {
        let starts: Vec<_> = original.shards().iter().map(|shard| shard.range().start().clone()).collect();
        request = with_shards_at(request, &starts, shards_max);
    }
    create_and_wait(client, &request).await
}

/// Records whether an existing keyspace is filled with the rows of a Redis database.
pub(crate) async fn mark_redis_copy(
    client: &Client,
    keyspace: &Keyspace,
    seen: Option<KeyspaceIdentity>,
    is_copy: bool,
) -> Result<()> {
    let name = keyspace.name();
    let doing = || format!("record whether keyspace {name} holds Redis data");
    if keyspace.holds_redis_rows().await.doing(doing)? == is_copy {
        return Ok(());
    }
    let request = UpdateKeyspaceRequest { name: name.to_owned(), is_redis_copy: Some(is_copy), ..Default::default() };
    update_if_permitted(client, request.bound_to(seen)).await.doing(doing)
}

/// Turns fast failover off in an existing keyspace.
pub(crate) async fn turn_off_fast_failover(client: &Client, name: &str, seen: Option<KeyspaceIdentity>) -> Result<()> {
    let request = UpdateKeyspaceRequest { name: name.to_owned(), fast_failover: Some(false), ..Default::default() };
    update_if_permitted(client, request.bound_to(seen))
        .await
        .doing(|| format!("turn off fast failover in keyspace {name}"))
}

async fn update_if_permitted(
    client: &Client,
    request: UpdateKeyspaceRequest,
) -> std::result::Result<(), kv_client::Error> {
    let is_denied =
        |error: &ServiceError| matches!(error.latest().error, latest::ServiceError::PermissionDenied { .. });
    match update_settings(&client.admin().latest().copying(), request).await {
        // Restoring into an existing keyspace needs no permission to manage it.
        Err(error) if error.service().is_some_and(is_denied) => Ok(()),
        updated => updated,
    }
}

/// Makes an update that may be applied twice, so that a failover of the catalog does not fail a long restore.
pub(crate) async fn update_settings(admin: &Admin<Latest>, request: UpdateKeyspaceRequest) -> kv_client::Result<()> {
    catalog_edits::update(|| admin.update_keyspace(request.clone())).await.map(drop)
}

/// Returns the identity of the new keyspace.
pub(crate) async fn create_and_wait(client: &Client, request: &CreateKeyspaceRequest) -> Result<KeyspaceIdentity> {
    let admin = client.admin().latest().copying();
    let name = request.name.as_str();
    if request.etcd {
        etcd::check_level(client, name).await?;
    }
    let created = catalog_edits::create(|| admin.create_keyspace(request.clone())).await;
    let created = created.doing(|| format!("create keyspace {name}"))?;
    let created = created.and_then(|response| response.keyspace).map(|keyspace| keyspace.identity());
    let until = Instant::now() + READY_TIMEOUT;
    loop {
        let listed = admin.list_keyspaces(ListKeyspacesRequest {}).await.doing(|| "list keyspaces".to_owned())?;
        let mut keyspaces = listed.keyspaces.into_iter().filter_map(|listing| listing.keyspace);
        if let Some(ready) =
            keyspaces.find(|keyspace| keyspace.name == name && keyspace.state() == KeyspaceState::Ready)
        {
            return Ok(created.unwrap_or_else(|| ready.identity()));
        }
        if Instant::now() > until {
            let why = format!("the shards of keyspace {name} are not ready after {READY_TIMEOUT:?}");
            return Err(BackupError::refused(why, "run kvctl doctor to find the cause"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
