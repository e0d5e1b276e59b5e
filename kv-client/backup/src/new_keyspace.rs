//! Creates the keyspace of a restore or of a standby, and waits until it is ready.
//!
//! Not here: choosing its shards (`shards`).

use std::time::Duration;

use kv_client::latest::admin::{CreateKeyspaceRequest, KeyspaceState, ListKeyspacesRequest, UpdateKeyspaceRequest};
use kv_client::{Client, Keyspace, Outcome, Routes, ServiceError, latest};
use kv_proto::pb::v1::KeyspaceIdentity;
use tokio::time::{Instant, sleep};

use crate::error::{BackupError, ErrorContext as _, Result};
use crate::etcd;
use crate::manifest::Settings;
use crate::shards::with_shards_at;

/// How long a request to create a keyspace is repeated while its outcome is unknown.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);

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
    match client.admin().latest().copying().update_keyspace(request).await {
        // Restoring into an existing keyspace needs no permission to manage it.
        Err(error) if error.service().is_some_and(is_denied) => Ok(()),
        updated => updated.map(drop),
    }
}

/// Returns the identity of the new keyspace.
pub(crate) async fn create_and_wait(client: &Client, request: &CreateKeyspaceRequest) -> Result<KeyspaceIdentity> {
    let admin = client.admin().latest().copying();
    let name = request.name.as_str();
    if request.etcd {
        etcd::check_level(client, name).await?;
    }
    let until = Instant::now() + CREATE_TIMEOUT;
    let mut may_exist = false;
    // If a node fails before it responds, the next attempt shows whether it created the keyspace.
    let created = loop {
        let error = match admin.create_keyspace(request.clone()).await {
            Ok(response) => break response.keyspace.map(|keyspace| keyspace.identity()),
            Err(error) => error,
        };
        if may_exist && matches!(error.service(), Some(ServiceError::AlreadyExists { .. })) {
            break None;
        }
        may_exist = error.outcome() == Outcome::Unknown;
        if !may_exist || Instant::now() > until {
            return Err(error).doing(|| format!("create keyspace {name}"));
        }
        sleep(Duration::from_millis(100)).await;
    };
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
        sleep(Duration::from_millis(100)).await;
    }
}
