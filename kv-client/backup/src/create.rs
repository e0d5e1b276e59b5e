//! Creates a backup: pins one snapshot across its keyspaces, copies them, and writes the manifest.
//!
//! A backup of all keyspaces starts again if one of them is deleted before it is copied. Leaving that keyspace out would
//! claim that it did not exist at the time of the snapshot.
//!
//! Not here: copying the keys (`copy`, `changes`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use kv_client::latest::admin::{self, ListKeyspacesRequest, ListShardsRequest};
use kv_client::latest::bulk::Limiter;
use kv_client::latest::changefeed::barrier_timestamp;
use kv_client::{Client, Consistency, Keyspace};
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::keyspace_range;
use kv_proto::timestamp::now_ms;

use crate::copy::KeyspaceCopier;
use crate::digest::Digest;
use crate::encryption::{WriteKeys, encrypting_tenant};
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::etcd;
use crate::key_counts::KeyCounts;
use crate::keyspaces;
use crate::listing::{self, Listed, MANIFEST, PLAN, file};
use crate::manifest::{FORMAT, KeyspaceBackup, Manifest, Settings, to_file};
use crate::pipeline::CopiedPart;
use crate::plan::{Plan, PlannedKeyspace, Range, id, position, to_text};
use crate::progress::Progress;
use crate::standby::{StandbyState, is_standby};
use crate::target::Target;
use crate::undecryptable;
use crate::users::Users;

use crate::snapshot::new_pin_id;
pub use crate::snapshot::{PIN_MAX, PIN_MIN, SnapshotPins};

/// How often a backup starts if keyspaces keep being deleted.
pub const STARTS_MAX: u32 = 5;

/// The time that all nodes get to learn of a deletion.
pub const RESTART_BACKOFF: Duration = Duration::from_millis(200);

/// The options of [`create`].
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The keyspaces to back up; empty means all.
    pub keyspaces: Vec<String>,
    /// Copies only the changes since the last backup, for keyspaces with a retention period.
    pub is_incremental: bool,
    /// Resumes the last backup if it is unfinished. No other process may still be writing it.
    pub resume: bool,
    /// Includes roles, tenants, and users with the hashes of their passwords and API keys.
    pub users: bool,
    /// Deletes the files of a failed backup, for callers that will not resume it.
    pub whole_or_nothing: bool,
}

/// Creates a backup and returns its manifest.
///
/// # Errors
/// If the cluster or the target fails. The backup can then be resumed.
pub fn create<'a>(
    client: &'a Client,
    target: &'a Target,
    options: &'a Options,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<Manifest>> {
    Box::pin(async move { create_with_pins(client, target, options, progress, &mut SnapshotPins::default()).await })
}

/// Like [`create`], but leaves the snapshot's pins in `pins` if the backup can be resumed after it has failed or its future
/// was dropped.
///
/// # Errors
/// If the cluster or the target fails. The backup can then be resumed.
pub fn create_with_pins<'a>(
    client: &'a Client,
    target: &'a Target,
    options: &'a Options,
    progress: &'a Progress,
    pins: &'a mut SnapshotPins,
) -> LocalBoxFuture<'a, Result<Manifest>> {
    // Boxing compiles the future once, in this crate, instead of in every caller.
    Box::pin(run(client, target, options, progress, pins))
}

async fn run(
    client: &Client,
    target: &Target,
    options: &Options,
    progress: &Progress,
    pins: &mut SnapshotPins,
) -> Result<Manifest> {
    let mut starts = 1;
    loop {
        let mut attempt = Attempt::default();
        let error = match run_once(client, target, options, progress, pins, &mut attempt).await {
            Ok(manifest) => return Ok(manifest),
            Err(error) => error,
        };
        let may_restart = !options.resume && options.keyspaces.is_empty() && starts < STARTS_MAX;
        let restarts = may_restart && keyspaces::was_deleted(client, &attempt.listed, &error).await;
        if restarts {
            pins.release().await;
        }
        // A write of the manifest that reported an error may have finished the backup all the same.
        if let Some(id) = attempt.id.filter(|_| restarts || options.whole_or_nothing)
            && matches!(target.read_if_there(&file(&id, MANIFEST)).await, Ok(None))
        {
            // The original error is returned even if the cleanup fails.
            let _ = listing::delete(target, &id).await;
        }
        if !restarts {
            return Err(error);
        }
        starts += 1;
        tokio::time::sleep(RESTART_BACKOFF).await;
    }
}

/// How far one start of a backup has come.
#[derive(Default)]
struct Attempt {
    /// The keyspaces that existed when it began.
    listed: Vec<admin::Keyspace>,
    /// The backup's ID, once it has files.
    id: Option<String>,
}

async fn run_once(
    client: &Client,
    target: &Target,
    options: &Options,
    progress: &Progress,
    pins: &mut SnapshotPins,
    attempt: &mut Attempt,
) -> Result<Manifest> {
    // Users are read first, so that a missing permission fails the backup before anything is copied.
    let users = if options.users { Some(Users::collect(client).await?) } else { None };
    let keys = WriteKeys::create(&client.admin().latest(), None).await?;
    let plan = if options.resume {
        let plan = resumed(client, target, &keys).await?;
        pins.resume(client, &plan).await?;
        plan
    } else {
        attempt.listed = keyspaces::serving(client).await?;
        let chosen = choose(client, attempt.listed.clone(), options, &keys).await?;
        begin(client, target, chosen, options, &keys, progress.bytes_per_second(), pins).await?
    };
    attempt.id = Some(plan.id.clone());
    let made = make(client, target, &plan, &keys, users, progress, pins).await;
    let is_final = matches!(
        made,
        Ok(_) | Err(BackupError::TooSlow(_) | BackupError::Refused { .. } | BackupError::Undecryptable { .. })
    );
    if is_final || options.whole_or_nothing {
        pins.release().await;
    }
    made
}

async fn make(
    client: &Client,
    target: &Target,
    plan: &Plan,
    keys: &WriteKeys,
    mut users: Option<Users>,
    progress: &Progress,
    pins: &mut SnapshotPins,
) -> Result<Manifest> {
    if plan.has_users && users.is_none() {
        users = Some(Users::collect(client).await?);
    }
    let (keyspaces, counts) = tokio::select! {
        copied = copy(client, target, plan, keys, progress) => copied?,
        never = pins.keep_with_plan(target, plan.clone()) => match never {},
    };
    let base = plan.base.clone().filter(|_| keyspaces.values().any(|keyspace| keyspace.is_incremental));
    let users = match users {
        Some(users) => Some(users.write(target, &plan.id).await?),
        None => None,
    };
    let manifest = Manifest {
        format: FORMAT,
        id: plan.id.clone(),
        cluster_id: plan.cluster_id.clone(),
        at: plan.at,
        ended_ms: now_ms(),
        base,
        has_all: plan.has_all,
        keyspaces,
        users,
    };
    if !target.write_new(&file(&plan.id, MANIFEST), counts.manifest_file(&manifest)).await? {
        return Err(BackupError::refused(format!("another process has finished backup {}", plan.id), ""));
    }
    // Some stores forbid deletes. A leftover plan is harmless.
    let _ = target.delete(&file(&plan.id, PLAN)).await;
    Ok(manifest)
}

async fn copy(
    client: &Client,
    target: &Target,
    plan: &Plan,
    cluster_keys: &WriteKeys,
    progress: &Progress,
) -> Result<(BTreeMap<String, KeyspaceBackup>, KeyCounts)> {
    progress.begin(plan.keyspaces.iter().map(|planned| planned.bytes).fold(0, u64::saturating_add));
    let mut keyspaces = BTreeMap::new();
    let mut counts = KeyCounts::default();
    check_history(client, plan).await?;
    let mut standbys = standby_states(client, plan).await?;
    for planned in &plan.keyspaces {
        let keyspace = client.keyspace(&planned.name);
        let keys = match &planned.sealed_for {
            Some(tenant) => &WriteKeys::create(&client.admin().latest(), Some(tenant)).await?,
            None => cluster_keys,
        };
        check_not_recreated(client, planned).await?;
        let limiter = Limiter::for_keyspace(&keyspace);
        let user_keys = Cell::new(Some(0));
        let copier = KeyspaceCopier { target, plan, planned, keyspace, limiter, keys, progress, user_keys };
        let since = position(planned.since.as_deref(), &keys.key_names)?;
        let copying = async {
            let changes = match since {
                Some(since) => copier.changes(since).await?,
                None => None,
            };
            match changes {
                Some(changes) => Ok((true, changes)),
                None => copier.all().await.map(|all| (false, all)),
            }
        };
        let (is_incremental, copied) = match copying.await {
            Ok(copied) => copied,
            Err(error) => return Err(name_undecryptable_key(&copier.keyspace, error).await),
        };
        check_not_recreated(client, planned).await?;
        let standby = standbys.remove(&planned.keyspace_id);
        keyspaces.insert(planned.name.clone(), listed(plan, planned, is_incremental, standby, copied)?);
        counts.keys.extend(copier.user_keys.get().map(|keys| (planned.name.clone(), keys)));
    }
    check_history(client, plan).await?;
    Ok((keyspaces, counts))
}

/// Replaces the error about a value that cannot be decrypted with one that has its key.
async fn name_undecryptable_key(keyspace: &Keyspace, error: BackupError) -> BackupError {
    if matches!(&error, BackupError::Cluster { error, .. } if undecryptable::is_undecryptable(error))
        && let Some(key) = undecryptable::first_key(keyspace).await
    {
        return BackupError::Undecryptable { keyspace: keyspace.name().to_owned(), key };
    }
    error
}

/// Returns the state of each planned standby keyspace at the backup's snapshot, by keyspace ID.
async fn standby_states(client: &Client, plan: &Plan) -> Result<BTreeMap<u32, StandbyState>> {
    let mut states = BTreeMap::new();
    for keyspace in keyspaces::serving(client).await? {
        let id = keyspace.keyspace_id;
        let is_planned = plan.keyspaces.iter().any(|planned| planned.keyspace_id == id);
        // A keyspace that has taken over since the snapshot still had its bookmark then.
        let Some(link) = keyspace.link.filter(|_| is_planned) else { continue };
        let name = keyspace.name;
        let state = StandbyState::read(&client.keyspace(&name), Consistency::Snapshot { at: plan.at() }).await;
        let state = state.doing(|| format!("read the replication state of keyspace {name}"))?;
        states.extend(state.or(is_standby(&link).then_some(StandbyState::Waiting)).map(|state| (id, state)));
    }
    Ok(states)
}

/// Refuses a cluster whose disks were restored since the backup began. The files would mix two histories.
async fn check_history(client: &Client, plan: &Plan) -> Result<()> {
    let planned: BTreeMap<_, _> =
        plan.keyspaces.iter().filter_map(|one| Some((one.keyspace_id, one.generation?))).collect();
    for keyspace in keyspaces::serving(client).await? {
        // Generations only grow, so a lower one comes from a node that lags.
        if planned.get(&keyspace.keyspace_id).is_some_and(|first| *first < keyspace.lasting_identity().generation) {
            let why = format!("keyspace {} was restored or created again since the backup began", keyspace.name);
            return Err(BackupError::refused(why, "create a new backup, without --resume"));
        }
    }
    Ok(())
}

/// Refuses a keyspace that has replaced the planned one. A read of changed keys would succeed in it, and record them
/// as deleted. The copy of a keyspace that was only deleted is either complete or fails by itself.
async fn check_not_recreated(client: &Client, planned: &PlannedKeyspace) -> Result<()> {
    if keyspaces::is_recreated(client, &planned.name, planned.keyspace_id).await? {
        let why = format!("keyspace {} was deleted and created again since the backup began", planned.name);
        return Err(BackupError::refused(why, "create a new backup, without --resume"));
    }
    Ok(())
}

fn listed(
    plan: &Plan,
    planned: &PlannedKeyspace,
    is_incremental: bool,
    standby: Option<StandbyState>,
    copied: Vec<CopiedPart>,
) -> Result<KeyspaceBackup> {
    let is_plaintext = planned.sealed_for.is_none() && plan.backup_key_id.is_none();
    let mut digest = Digest::default();
    for (_, end) in copied.iter().filter(|_| is_plaintext) {
        let part = Digest::from_hex(&end.digest);
        digest = digest.with(part.ok_or_else(|| BackupError::damaged("a backup file has an invalid digest"))?);
    }
    Ok(KeyspaceBackup {
        keyspace_id: planned.keyspace_id,
        original_id: planned.original_id,
        settings: planned.settings.clone(),
        sealed_for: planned.sealed_for.clone(),
        backup_key_id: plan.backup_key_id,
        is_incremental,
        has_etcd_versions: planned.has_etcd_versions,
        standby,
        entries: copied.iter().map(|(_, end)| end.entries).fold(0, u64::saturating_add),
        bytes: copied.iter().map(|(_, end)| end.bytes).fold(0, u64::saturating_add),
        digest: if is_plaintext { digest.to_hex() } else { String::new() },
        position: planned.position.clone(),
        parts: copied.into_iter().map(|(part, _)| part).collect(),
    })
}

/// Returns the plan of the last backup, if that is unfinished and can still be resumed.
async fn resumed(client: &Client, target: &Target, keys: &WriteKeys) -> Result<Plan> {
    let last = listing::list(target).await?.pop();
    let Some(Listed::Unfinished { id }) = last else {
        let why = if last.is_some() { "the last backup was finished" } else { "there is no backup to resume" };
        return Err(BackupError::refused(why, "omit --resume to create a new backup"));
    };
    let plan = listing::plan(target, &id).await?;
    let plan = plan.ok_or_else(|| {
        BackupError::refused(format!("backup {id} has no plan to resume from"), "create a new backup")
    })?;
    client.admin().latest().list_keyspaces(ListKeyspacesRequest {}).await.doing(|| "reach the cluster".to_owned())?;
    check_resumable(&plan, client.cluster_id(), keys.backup_key_id, now_ms())?;
    Ok(plan)
}

/// Checks that the cluster still has the snapshot and the backup key with which a backup began.
fn check_resumable(plan: &Plan, cluster_id: Option<&str>, backup_key_id: Option<u32>, now_ms: u64) -> Result<()> {
    let id = &plan.id;
    let why = if cluster_id != Some(plan.cluster_id.as_str()) {
        format!("backup {id} belongs to another cluster")
    } else if plan.backup_key_id != backup_key_id {
        format!("encrypt_at_rest or the cluster secret has changed since backup {id} began")
    } else if plan.until_ms <= now_ms {
        format!("backup {id} is too old to resume: its snapshot has expired")
    } else {
        return Ok(());
    };
    Err(BackupError::refused(why, "omit --resume to create a new backup"))
}

/// Returns the cluster's latest backup whose chain of base backups is complete.
async fn latest(target: &Target, cluster_id: &str) -> Result<Option<Manifest>> {
    for manifest in listing::done(target).await?.into_iter().rev() {
        if manifest.cluster_id == cluster_id && listing::chain(target, manifest.clone()).await.is_ok() {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

async fn begin(
    client: &Client,
    target: &Target,
    mut keyspaces: Vec<PlannedKeyspace>,
    options: &Options,
    keys: &WriteKeys,
    bytes_per_second: Option<u64>,
    pins: &mut SnapshotPins,
) -> Result<Plan> {
    let cluster_id = client.cluster_id().unwrap_or_default().to_owned();
    // Without a base this becomes a full backup, on which later incremental backups can build.
    let base = if options.is_incremental { latest(target, &cluster_id).await? } else { None };
    for planned in &mut keyspaces {
        let known = base.as_ref().and_then(|base| base.keyspaces.get(&planned.name));
        let known = known.filter(|known| known.keyspace_id == planned.keyspace_id);
        // A chain has one backup key, so that the latest backup depends neither on plaintext nor on a retired secret.
        let known = known.filter(|known| known.backup_key_id == keys.backup_key_id);
        // On the base of an earlier release, an etcd keyspace would be restored without its lease ids.
        let known = known.filter(|known| known.has_etcd_versions == planned.has_etcd_versions);
        planned.since = known.and_then(|known| known.position.clone());
        if planned.settings.retention_seconds > 0 {
            // The position is taken before the snapshot, so that the next backup finds every later change.
            let keyspace = client.keyspace(&planned.name);
            let watch = keyspace.watch().keys_only().await;
            if matches!(watch, Err(kv_client::Error::DeadlineExceeded { .. })) {
                // A watch that cannot start only times out, while a snapshot names the shard that has no quorum.
                barrier_timestamp(&keyspace).await.doing(|| format!("take a snapshot of keyspace {}", planned.name))?;
            }
            let watch = watch.doing(|| format!("watch keyspace {}", planned.name))?;
            planned.position = Some(to_text(&keys.key_names.encrypt(&watch.position().to_bytes())));
        }
    }
    let pin_id = new_pin_id();
    let (at, until_ms) = pins.take(client, &keyspaces, pin_id, bytes_per_second).await?;
    let plan = Plan {
        format: FORMAT,
        id: id(now_ms()),
        cluster_id,
        at: at.0,
        until_ms,
        pin_id: Some(pin_id),
        base: base.map(|base| base.id),
        has_all: options.keyspaces.is_empty(),
        has_users: options.users,
        backup_key_id: keys.backup_key_id,
        keyspaces,
    };
    if !options.whole_or_nothing {
        pins.mark_resumable();
    }
    // The write may wait for the store for longer than the snapshot is kept at first.
    let name = file(&plan.id, PLAN);
    let is_written = tokio::select! {
        written = target.write_new(&name, to_file(&plan)) => written,
        never = pins.keep() => match never {},
    };
    if !matches!(is_written, Ok(true)) {
        pins.release().await;
    }
    if !is_written? {
        return Err(BackupError::refused("another backup started in the same millisecond", "try again"));
    }
    Ok(plan)
}

async fn choose(
    client: &Client,
    mut keyspaces: Vec<admin::Keyspace>,
    options: &Options,
    keys: &WriteKeys,
) -> Result<Vec<PlannedKeyspace>> {
    let admin = client.admin().latest();
    keyspaces.retain(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    let tenants = keyspaces::tenants_of(client, &keyspaces).await?;
    keyspaces::choose(&mut keyspaces, &tenants, &options.keyspaces)?;
    let mut chosen = Vec::new();
    for keyspace in keyspaces {
        let doing = || format!("find the shards of keyspace {}", keyspace.name);
        let routes = client.keyspace(&keyspace.name).routes().await.doing(doing)?;
        // The ranges of a deleted keyspace of the same name would hold none of this one's keys.
        if routes.keyspace().0 != keyspace.keyspace_id {
            let why = format!("keyspace {} was deleted and created again while the backup began", keyspace.name);
            return Err(BackupError::refused(why, "try again"));
        }
        let request = ListShardsRequest { keyspace: keyspace.name.clone(), ..ListShardsRequest::default() };
        let shards = admin.list_shards(request).await.doing(doing)?.shards;
        let size = shards.iter().filter_map(|shard| shard.replicas.iter().map(|replica| replica.data_bytes).max());
        let starts = routes.shards().iter().map(|shard| shard.range().start().clone());
        chosen.push(PlannedKeyspace {
            original_id: Some(keyspace.store_id()).filter(|id| *id != keyspace.keyspace_id),
            keyspace_id: keyspace.keyspace_id,
            generation: Some(keyspace.lasting_identity().generation),
            settings: Settings::of(&keyspace),
            sealed_for: encrypting_tenant(&keyspace, &tenants)?,
            position: None,
            since: None,
            has_etcd_versions: keyspace.etcd.is_some() && etcd::accepts_copies(client).await?,
            ranges: ranges(&keyspace_range(routes.keyspace()), starts)
                .iter()
                .map(|range| Range::new(range, &keys.key_names))
                .collect(),
            bytes: size.sum(),
            name: keyspace.name,
        });
    }
    Ok(chosen)
}

/// Splits a range at the given keys. The result covers the whole range even if the known shards do not.
fn ranges(whole: &KeyRange, starts: impl Iterator<Item = Bytes>) -> Vec<KeyRange> {
    let mut bounds: Vec<Bytes> = starts.filter(|start| start > whole.start() && whole.contains(start)).collect();
    bounds.sort();
    bounds.dedup();
    let begins = [whole.start().clone()].into_iter().chain(bounds.iter().cloned());
    let ends = bounds.iter().cloned().chain([whole.end().clone()]);
    begins.zip(ends).filter_map(|(begin, end)| KeyRange::new(begin, end)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_hold_every_key_once_for_any_set_of_known_shards() {
        let whole = KeyRange::new("b", "y").unwrap();
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end).unwrap();
        let cut = |starts: &[&'static str]| ranges(&whole, starts.iter().map(|start| Bytes::from(*start)));
        assert_eq!(cut(&[]), [range("b", "y")]);
        assert_eq!(cut(&["b", "m"]), [range("b", "m"), range("m", "y")]);
        assert_eq!(cut(&["m", "d", "m", "a", "y", "z"]), [range("b", "d"), range("d", "m"), range("m", "y")]);
    }

    #[test]
    fn a_backup_is_not_resumed_with_another_key_or_an_expired_snapshot() {
        for (then, now) in [(None, Some(1)), (Some(1), None), (Some(1), Some(2))] {
            let plan = Plan { backup_key_id: then, ..Plan::empty("b", 100) };
            let refusal = |key, now_ms| check_resumable(&plan, Some("c"), key, now_ms).unwrap_err().to_string();
            check_resumable(&plan, Some("c"), then, 99).unwrap();
            assert!(refusal(now, 99).starts_with("encrypt_at_rest or the cluster secret has changed"));
            assert!(refusal(then, 100).ends_with("its snapshot has expired"));
        }
    }
}
