//! The status of standby keyspaces, and failover: promoting a standby to accept writes without contacting its primary.
//!
//! Invariants: a standby that is not a consistent snapshot is rolled back to one, or is promoted only if the caller
//! forces it. The leases of an etcd keyspace outlast a promotion only if they certainly have all their keys.
//!
//! Not here: a planned switchover, which loses no writes (`switch`).

use std::time::Duration;

use futures::TryStreamExt as _;
use kv_backup::bookmark::{UNDO_PREFIX, is_bookmark};
use kv_backup::redis_values::user_keys;
use kv_client::latest::admin::{Keyspace, KeyspaceLink, LinkRole};
use kv_client::{Client, Timestamp};
use tokio::time::{Instant, sleep};

use crate::error::{ErrorContext as _, MirrorError, Result};
use crate::pair::{
    LinkOptions, Pair, RETRY_TIMEOUT, STANDBY_ROLES, is_linked, keyspaces, merge_obstacle, set_link,
    set_link_until_decided,
};
use crate::state::{KEY, Phase, State};
use crate::writer::{FencedWriter, read};

/// The delay between retries.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A keyspace that is or was part of a replication.
#[derive(Clone, Debug, PartialEq)]
pub struct Standby {
    /// The keyspace's name in both clusters.
    pub name: String,
    /// The other cluster, and this keyspace's role.
    pub link: KeyspaceLink,
    /// The replication state; `None` before replication starts, and if the keyspace is not a standby now.
    pub state: Option<State>,
}

impl Standby {
    /// Returns whether the keyspace is a standby now.
    #[must_use]
    pub fn follows(&self) -> bool {
        STANDBY_ROLES.contains(&self.link.role())
    }

    /// Returns whether the keyspace is a consistent snapshot of the primary.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.phase() == Phase::Following)
    }

    /// Returns whether the keyspace is inconsistent, and a promotion can restore its last consistent snapshot.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn can_roll_back(&self, client: &Client) -> Result<bool> {
        Ok(self.needs_rollback()
            && read(&client.keyspace(&self.name)).await?.is_some_and(|stored| stored.undo.is_complete))
    }

    fn needs_rollback(&self) -> bool {
        self.state.is_some() && self.link.role() == LinkRole::Follows && !self.is_whole()
    }

    /// Returns the timestamp up to which changes were applied, even if the copy is inconsistent; `None` before
    /// replication starts.
    #[must_use]
    pub fn reached(&self) -> Option<Timestamp> {
        self.state.as_ref().map(|state| state.place.reached)
    }

    /// Returns a copy with the given state, which is ignored unless it belongs to the current link.
    fn with(&self, state: Option<State>) -> Self {
        Self { state: state.filter(|state| state.link == self.link.number), ..self.clone() }
    }
}

/// Returns the keyspaces that are linked to another cluster: those in `only`, or all if that is empty.
///
/// # Errors
/// If a named keyspace is missing or not linked, or the cluster does not respond.
pub async fn standbys(client: &Client, only: &[String]) -> Result<Vec<Standby>> {
    let mut found = Vec::new();
    for Keyspace { name, link, .. } in keyspaces(client).await? {
        let Some(link) = link.filter(|_| only.is_empty() || only.contains(&name)) else { continue };
        let mut standby = Standby { name, link, state: None };
        if standby.follows() {
            standby = standby.with(read(&client.keyspace(&standby.name)).await?.map(|stored| stored.state));
        }
        found.push(standby);
    }
    if let Some(name) = only.iter().find(|name| !found.iter().any(|standby| standby.name == **name)) {
        let why = format!("keyspace {name:?} does not exist, or is not linked to another cluster");
        return Err(MirrorError::refused(why, "kvctl replicate status shows the linked keyspaces"));
    }
    Ok(found)
}

/// Checks that replicating `source` does not delete the standby's copy of an earlier keyspace of that name. After a
/// deletion on the primary, it may be the last copy.
///
/// # Errors
/// If the standby has such keys and `options` would delete them unasked, or a cluster does not respond.
pub async fn check_recreated(pair: &Pair, source: &Keyspace, options: LinkOptions) -> Result<()> {
    let name = &source.name;
    if options.overwrites || (options.merges && merge_obstacle(source).is_none()) {
        return Ok(());
    }
    let id = pair.source.id().await?;
    let here = keyspaces(&pair.target.client).await?;
    if !here.iter().any(|keyspace| keyspace.name == *name && is_linked(keyspace, &STANDBY_ROLES, &id)) {
        return Ok(());
    }
    let copy = pair.target.client.keyspace(name);
    if read(&copy).await?.is_none_or(|stored| stored.state.source == source.keyspace_id) {
        return Ok(());
    }
    let keys = user_keys(&copy).keys_only().limit(2).stream();
    let keys: Vec<_> = keys.try_collect().await.doing(|| format!("check whether keyspace {name} is empty"))?;
    if keys.iter().all(|entry| entry.key == KEY) {
        return Ok(());
    }
    Err(MirrorError::refused(
        format!("keyspace {name} was created again on the primary, and the standby has the keys of the deleted one"),
        "export them if they are needed; kvctl replicate run --overwrite replaces them with the new keyspace",
    ))
}

/// Makes a standby writable without contacting its primary, and returns its last replication state. Also makes a former
/// primary writable again after a switchover, which is safe only after [`crate::abort::fence_standby`].
///
/// # Errors
/// If the standby is inconsistent and `force` is not set, or the cluster does not respond. The call can be repeated.
pub async fn promote(client: &Client, standby: &Standby, force: bool) -> Result<Option<State>> {
    promote_with(client, standby, PromoteOptions { force, rolls_back: false }).await
}

/// How a promotion treats an inconsistent standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PromoteOptions {
    /// Promotes the standby even if it stays inconsistent.
    pub force: bool,
    /// Restores the last consistent snapshot, if possible.
    pub rolls_back: bool,
}

/// Like [`promote`], with a choice of whether to roll back.
///
/// # Errors
/// As for [`promote`].
pub async fn promote_with(client: &Client, standby: &Standby, options: PromoteOptions) -> Result<Option<State>> {
    let Standby { name, link, .. } = standby;
    let seen = keyspaces(client).await?.into_iter().find(|keyspace| keyspace.name == *name);
    let seen = seen.ok_or_else(|| MirrorError::refused(format!("keyspace {name} was deleted"), ""))?;
    if !standby.follows() {
        let link = KeyspaceLink { role: LinkRole::TookOver.into(), ..link.clone() };
        set_link_until_decided(client, &seen, link).await?;
        return Ok(None);
    }
    // Fence off any replicating process, so that the state read here is final.
    let keyspace = client.keyspace(name).following(link.number);
    let owner = rand::random();
    let mut writer = FencedWriter::take(&keyspace, owner, link.number, link.number).await?;
    let mut last = standby.with(writer.as_ref().map(|writer| writer.state.clone()));
    if let Some(writer) =
        writer.as_mut().filter(|writer| options.rolls_back && writer.undo.is_complete && last.needs_rollback())
    {
        last.state = Some(writer.roll_back().await?);
    }
    if !last.is_whole() && !options.force {
        let why = format!("keyspace {name} is no longer a consistent copy");
        return Err(MirrorError::refused(why, "check kvctl replicate status; --force promotes it anyway"));
    }
    if let Some(writer) = &mut writer {
        // An earlier release has deleted the leased keys that it replicated, and an inconsistent copy may lack any key.
        if !(writer.copies_leases && last.is_whole()) && is_etcd(client, name).await? {
            writer.delete_leases().await?;
        }
        writer.discard_undo_log().await?;
    }
    make_writable(client, &seen, link).await?;
    // If this process has stalled, a replicating process has taken over and applied more changes.
    if let Some(stored) = read(&client.keyspace(name)).await?.filter(|stored| stored.state.owner != owner) {
        last = standby.with(Some(stored.state));
    }
    tidy_up(client, name).await?;
    if !last.is_whole() && !options.force {
        let why = format!(
            "keyspace {name} accepts writes, but is not a consistent copy: replication resumed during the promotion"
        );
        return Err(MirrorError::refused(why, "check its data, which may include parts of transactions"));
    }
    Ok(last.state)
}

async fn is_etcd(client: &Client, name: &str) -> Result<bool> {
    Ok(keyspaces(client).await?.iter().any(|keyspace| keyspace.name == name && keyspace.etcd.is_some()))
}

/// Makes a standby accept writes from all clients, provided that its link is still `link`.
pub(crate) async fn make_writable(client: &Client, seen: &Keyspace, link: &KeyspaceLink) -> Result<()> {
    let link = KeyspaceLink { role: LinkRole::TookOver.into(), ..link.clone() };
    with_retries(|| set_link(client, seen, link.clone())).await.map(drop)
}

/// Deletes the replication state of a promoted keyspace. Returns whether it still existed.
///
/// # Errors
/// If the cluster fails.
pub async fn tidy_up(client: &Client, name: &str) -> Result<bool> {
    let keyspace = client.keyspace(name);
    let left = keyspace.get(KEY).await.doing(|| format!("read the replication state of keyspace {name}"))?;
    // The key is no longer reserved, so it may be a user's.
    if left.is_none_or(|entry| State::from_bytes(&entry.value).is_none()) {
        return Ok(false);
    }
    with_retries(|| delete_undo_rows(&keyspace)).await?;
    let delete =
        || async { keyspace.delete(KEY).await.doing(|| format!("delete the replication state of keyspace {name}")) };
    with_retries(delete).await?;
    Ok(true)
}

/// Deletes the rows of an undo log that the state no longer counts, because an older build has rewritten the state.
async fn delete_undo_rows(keyspace: &kv_client::Keyspace) -> Result<()> {
    let doing = || format!("delete the undo log of keyspace {}", keyspace.name());
    let mut rows = keyspace.scan().prefix(UNDO_PREFIX).stream();
    while let Some(row) = rows.try_next().await.doing(doing)? {
        if is_bookmark(&row.key, &row.value) {
            keyspace.delete(row.key).await.doing(doing)?;
        }
    }
    Ok(())
}

/// Runs an operation, retrying transient errors for up to [`RETRY_TIMEOUT`].
pub(crate) async fn with_retries<T, F: Future<Output = Result<T>>>(doing: impl Fn() -> F) -> Result<T> {
    let until = Instant::now() + RETRY_TIMEOUT;
    loop {
        match doing().await {
            Err(error) if error.is_transient() && Instant::now() < until => sleep(RETRY_BACKOFF).await,
            ended => return ended,
        }
    }
}
