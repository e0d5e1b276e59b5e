//! The archiver for point-in-time recovery: copies the changes of every keyspace with a retention period, including
//! keyspaces that are created later, to a backup target, and records which keyspaces are deleted.
//!
//! Invariants:
//! - once started, it ends only if the target fails or it loses access to the cluster;
//! - no keyspace keeps another from being archived;
//! - the caller learns of every gap, deletion and stall, and of every keyspace that is left out.
//!
//! Not here: copying the changes of one keyspace (`archive`).

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures::future::{AbortHandle, LocalBoxFuture, abortable};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_client::latest::admin::{Catalog, GetCatalogRequest, Keyspace};
use kv_client::{Client, ServiceError, Timestamp, latest};
use kv_proto::ids::SYSTEM_KEYSPACE;
use tokio::time::{Instant, sleep};

use crate::archive::{Archive, SegmentEvent};
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::intake::Intake;
use crate::keyspaces::{self, is_erased, serves};
use crate::listing::of_cluster;
use crate::newest::NewestBackups;
use crate::plan::last_complete_millisecond;
use crate::record::{ArchiveId, Record};
use crate::rounds::{IDLE_INTERVAL, Rounds};
use crate::target::Target;

/// The catalog is polled for new and deleted keyspaces once per interval, within these bounds.
const CATALOG_POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CATALOG_POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Before a retry, if the cluster did not respond or did not know the keyspace.
const UNAVAILABLE_BACKOFF: Duration = Duration::from_secs(1);

/// Before a retry, if the cluster refused a request.
const REFUSED_BACKOFF: Duration = Duration::from_secs(5);

/// The archiver ends when the cluster has refused its credentials for this long without interruption.
const ACCESS_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A keyspace is reported as stalled when its next segment is this late.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval between estimates of the unread changes.
const UNREAD_ESTIMATE_INTERVAL: Duration = Duration::from_secs(1);

/// An event that the archiver reports to its caller.
#[derive(Debug)]
pub enum ArchiveEvent<'a> {
    /// All keyspaces with a retention are archived up to this timestamp, which is the end of a millisecond.
    Reached(Timestamp),
    /// A keyspace is archived from this timestamp on. Restoring those changes requires a backup taken after it.
    Begins(&'a str, Timestamp),
    /// A keyspace was deleted, or its tenant was erased.
    Gone(&'a str),
    /// Part of the archiving failed and will be retried. The rest continues.
    Trouble(&'a BackupError),
}

#[doc(hidden)]
pub use self::ArchiveEvent as Told;

/// An event about one keyspace, for callers that show what the archive covers.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum KeyspaceEvent<'a> {
    /// The keyspace with this ID is archived up to this timestamp, which is the end of a millisecond.
    Reached(u32, Timestamp),
    /// These selected keyspaces are not archived, because they have no retention. Reported whenever the set changes.
    LeftOut(&'a BTreeSet<String>),
    /// The client buffers about this many bytes of all keyspaces' changes, because the archiver is waiting for the
    /// target. Reported whenever the estimate changes.
    Unread(usize),
}

/// Archives the keyspaces in `only`, or all with a retention period, once per `interval` until the future is dropped.
///
/// # Errors
/// If the target fails, the cluster keeps refusing the credentials, or a named keyspace does not exist or has no
/// retention. A named keyspace that was deleted after it was backed up or archived is skipped, as long as another one
/// remains. So is one that has lost its retention since, and one whose tenant was erased.
pub fn archive<'a>(
    client: &'a Client,
    target: &'a Target,
    only: &'a [String],
    interval: Duration,
    report: &'a dyn Fn(ArchiveEvent<'_>),
) -> LocalBoxFuture<'a, Result<()>> {
    archive_with_details(client, target, only, interval, report, &|_| ())
}

/// Like [`archive`], and also passes the events of single keyspaces to `details`.
///
/// # Errors
/// As [`archive`].
pub fn archive_with_details<'a>(
    client: &'a Client,
    target: &'a Target,
    only: &'a [String],
    interval: Duration,
    report: &'a dyn Fn(ArchiveEvent<'_>),
    details: &'a dyn Fn(KeyspaceEvent<'_>),
) -> LocalBoxFuture<'a, Result<()>> {
    // Boxing compiles the future once, in this crate, instead of in every caller.
    Box::pin(async move {
        let rounds = RefCell::new(Rounds::new(interval, Instant::now()));
        let backups = NewestBackups::default();
        let archiver =
            Archiver { client, target, only, interval, report, details, rounds, backups, followed: RefCell::default() };
        tokio::select! {
            biased;
            ended = archiver.run() => ended,
            never = archiver.report_unread() => match never {},
        }
    })
}

struct Archiver<'a> {
    client: &'a Client,
    target: &'a Target,
    only: &'a [String],
    interval: Duration,
    report: &'a dyn Fn(ArchiveEvent<'_>),
    details: &'a dyn Fn(KeyspaceEvent<'_>),
    rounds: RefCell<Rounds>,
    backups: NewestBackups,
    /// By keyspace ID.
    followed: RefCell<BTreeMap<u32, ArchivedKeyspace>>,
}

/// A keyspace that is being archived.
struct ArchivedKeyspace {
    name: String,
    task: AbortHandle,
    /// 0 before its first segment.
    reached: Timestamp,
    /// When it last advanced. None once its stall was reported.
    advanced: Option<Instant>,
    /// Since when the user has lacked the permission to read it.
    forbidden_since: Option<Instant>,
    intake: Intake,
}

impl Archiver<'_> {
    async fn run(&self) -> Result<()> {
        let mut catalog = self.catalog().await?;
        let cluster_id = catalog.cluster_id.clone();
        // Includes keyspaces that were deleted while no archiver ran.
        let mut existing = Record::read_all(self.target, &cluster_id).await?;
        check(&catalog, &self.named_without_deleted(&catalog, &existing).await?, &existing)?;
        existing.retain(|_, record| record.deleted_by.is_none());
        let mut left_out = BTreeSet::new();
        let mut tasks = FuturesUnordered::new();
        loop {
            let deleted: BTreeMap<u32, Record>;
            (deleted, existing) = existing.into_iter().partition(|(id, record)| is_deleted(&catalog, *id, record));
            for (id, record) in deleted {
                if let Some(followed) = self.stop(id) {
                    (self.report)(ArchiveEvent::Gone(&followed.name));
                }
                let archive = ArchiveId { cluster_id: &cluster_id, keyspace_id: id };
                // The stored record also has the gaps since this archiver started.
                let record = Record::read(self.target, archive).await?.unwrap_or(record);
                Record { deleted_by: Some(catalog.version), ..record }.write(self.target, archive).await?;
            }
            for erased in catalog.keyspaces.iter().filter(|keyspace| is_erased(keyspace, &catalog.tenants)) {
                if self.stop(erased.keyspace_id).is_some() {
                    (self.report)(ArchiveEvent::Gone(&erased.name));
                }
            }
            let (archivable, others): (Vec<_>, Vec<_>) =
                selected(&catalog, self.only).into_iter().partition(|keyspace| keyspace.retention_seconds > 0);
            for Keyspace { name, keyspace_id: id, .. } in &others {
                self.stop(*id);
                // With the record, a restore can name a keyspace that no backup contains.
                if let Entry::Vacant(vacant) = existing.entry(*id) {
                    let archive = ArchiveId { cluster_id: &cluster_id, keyspace_id: *id };
                    vacant.insert(Record::new(name, catalog.version)).write(self.target, archive).await?;
                }
            }
            let names: BTreeSet<String> = others.into_iter().map(|keyspace| keyspace.name).collect();
            if names != left_out {
                left_out = names;
                (self.details)(KeyspaceEvent::LeftOut(&left_out));
            }
            for Keyspace { name, keyspace_id: id, .. } in archivable {
                if self.followed.borrow().contains_key(&id) {
                    continue;
                }
                let record = Record::new(&name, catalog.version);
                existing.insert(id, record.clone());
                let archive_id = ArchiveId { cluster_id: &cluster_id, keyspace_id: id };
                let archive = Archive::new(self.target, self.client.keyspace(&name), archive_id, record);
                let (following, task) = abortable(self.follow(archive, name.clone(), id));
                tasks.push(following);
                let followed = ArchivedKeyspace {
                    name,
                    task,
                    reached: Timestamp(0),
                    advanced: Some(Instant::now()),
                    forbidden_since: None,
                    intake: Intake::default(),
                };
                self.followed.borrow_mut().insert(id, followed);
            }
            let mut next = std::pin::pin!(self.newer_catalog(catalog.version));
            catalog = loop {
                tokio::select! {
                    Some(ended) = tasks.next() => ended.unwrap_or(Ok(()))?,
                    newer = &mut next => break newer?,
                }
            };
        }
    }

    /// Stops archiving a keyspace. Returns `None` if it was not being archived.
    fn stop(&self, keyspace_id: u32) -> Option<ArchivedKeyspace> {
        let followed = self.followed.borrow_mut().remove(&keyspace_id)?;
        followed.task.abort();
        self.rounds.borrow_mut().leave(keyspace_id);
        Some(followed)
    }

    /// Returns the named keyspaces without those that the target shows to have existed once, and reports these as
    /// deleted.
    async fn named_without_deleted(&self, catalog: &Catalog, records: &BTreeMap<u32, Record>) -> Result<Vec<String>> {
        let exists = |name: &String| catalog.keyspaces.iter().any(|one| one.name == *name && serves(one));
        if self.only.iter().all(exists) || !self.only.iter().any(exists) {
            return Ok(self.only.to_vec());
        }
        let backups = of_cluster(self.target, &catalog.cluster_id).await?;
        let existed = |name: &String| {
            records.values().any(|record| record.name == *name)
                || backups.iter().any(|backup| backup.keyspace_id(name).is_some())
        };
        let (deleted, others): (Vec<String>, Vec<String>) =
            self.only.iter().cloned().partition(|name| !exists(name) && existed(name));
        for name in &deleted {
            (self.report)(ArchiveEvent::Gone(name));
        }
        Ok(others)
    }

    /// After a refusal it asks every endpoint, because a node that is starting or cut off may not know a new key or
    /// role.
    async fn catalog(&self) -> Result<Catalog> {
        let admin = self.client.admin().latest();
        let mut response = admin.get_catalog(GetCatalogRequest {}).await;
        if response.as_ref().is_err_and(is_denied) {
            for address in admin.addresses() {
                if let Ok(accepted) = admin.clone().only(&address).get_catalog(GetCatalogRequest {}).await {
                    response = Ok(accepted);
                    break;
                }
            }
        }
        Ok(response.doing(|| "read the catalog".to_owned())?.catalog.unwrap_or_default())
    }

    /// Polls until a node has a later version of the catalog, and reports stalls meanwhile.
    async fn newer_catalog(&self, version: u64) -> Result<Catalog> {
        let mut is_failing = false;
        let mut denied_since = None;
        loop {
            sleep(self.interval.clamp(CATALOG_POLL_INTERVAL_MIN, CATALOG_POLL_INTERVAL_MAX)).await;
            self.report_stalls();
            match self.catalog().await {
                Ok(catalog) if catalog.version > version => return Ok(catalog),
                Ok(_) => {
                    is_failing = false;
                    denied_since = None;
                }
                Err(error) => {
                    if !matches!(&error, BackupError::Cluster { error, .. } if is_denied(error)) {
                        denied_since = None;
                    } else if denied_since.get_or_insert_with(Instant::now).elapsed() >= ACCESS_GRACE_PERIOD {
                        return Err(error);
                    }
                    if !std::mem::replace(&mut is_failing, true) {
                        (self.report)(ArchiveEvent::Trouble(&error));
                    }
                }
            }
        }
    }

    fn report_stalls(&self) {
        let limit = self.interval.max(IDLE_INTERVAL).saturating_add(STALL_TIMEOUT);
        for ArchivedKeyspace { name, advanced, .. } in self.followed.borrow_mut().values_mut() {
            if advanced.take_if(|advanced| advanced.elapsed() > limit).is_some() {
                let why = format!("the archive of keyspace {name} has not advanced for {} s", limit.as_secs());
                (self.report)(ArchiveEvent::Trouble(&BackupError::refused(
                    why,
                    "kvctl doctor shows unavailable shards",
                )));
            }
        }
    }

    async fn report_unread(&self) -> Infallible {
        let mut reported = 0;
        loop {
            sleep(UNREAD_ESTIMATE_INTERVAL).await;
            let now = Instant::now();
            let bytes: usize = self.followed.borrow().values().map(|one| one.intake.unread_bytes(now)).sum();
            if std::mem::replace(&mut reported, bytes) != bytes {
                (self.details)(KeyspaceEvent::Unread(bytes));
            }
        }
    }

    fn update_intake(&self, keyspace_id: u32, update: impl FnOnce(&mut Intake)) {
        if let Some(own) = self.followed.borrow_mut().get_mut(&keyspace_id) {
            update(&mut own.intake);
        }
    }

    fn advance(&self, keyspace_id: u32, at: Timestamp) {
        (self.details)(KeyspaceEvent::Reached(keyspace_id, last_complete_millisecond(at)));
        let mut followed = self.followed.borrow_mut();
        if let Some(own) = followed.get_mut(&keyspace_id) {
            own.reached = at;
            own.advanced = Some(Instant::now());
            own.forbidden_since = None;
        }
        if let Some(oldest) = followed.values().map(|one| one.reached).min().filter(|oldest| oldest.0 > 0) {
            (self.report)(ArchiveEvent::Reached(last_complete_millisecond(oldest)));
        }
    }

    /// Records why a keyspace failed. Returns whether the user has lacked the permission for every keyspace for the
    /// grace period.
    fn are_all_forbidden(&self, keyspace_id: u32, failure: &BackupError) -> bool {
        let is_forbidden = matches!(failure, BackupError::Cluster { error, .. } if is_forbidden(error));
        let mut followed = self.followed.borrow_mut();
        if let Some(own) = followed.get_mut(&keyspace_id) {
            own.forbidden_since = is_forbidden.then(|| own.forbidden_since.unwrap_or_else(Instant::now));
        }
        let has_lasted =
            |one: &ArchivedKeyspace| one.forbidden_since.is_some_and(|since| since.elapsed() >= ACCESS_GRACE_PERIOD);
        is_forbidden && followed.values().all(has_lasted)
    }

    /// Archives a keyspace until the target fails or no keyspace may be read. Only the catalog decides that a keyspace
    /// was deleted.
    async fn follow(&self, archive: Archive, name: String, keyspace_id: u32) -> Result<()> {
        let on_segment = |event| match event {
            SegmentEvent::Reached(at) => self.advance(keyspace_id, at),
            SegmentEvent::Gap(at) => (self.report)(ArchiveEvent::Begins(&name, at)),
            SegmentEvent::Read(bytes) => {
                self.update_intake(keyspace_id, |intake| intake.note_read(bytes, Instant::now()))
            }
        };
        loop {
            let ended = archive.follow(&self.rounds, &self.backups, on_segment).await;
            self.rounds.borrow_mut().leave(keyspace_id);
            // The feed is closed.
            self.update_intake(keyspace_id, |intake| *intake = Intake::default());
            match ended {
                Err(BackupError::Cluster { error, .. })
                    if matches!(error.service(), None | Some(ServiceError::KeyspaceNotFound { .. })) =>
                {
                    sleep(UNAVAILABLE_BACKOFF).await;
                }
                Err(error @ (BackupError::Cluster { .. } | BackupError::Refused { .. })) => {
                    if self.are_all_forbidden(keyspace_id, &error) {
                        return Err(error);
                    }
                    (self.report)(ArchiveEvent::Trouble(&error));
                    sleep(REFUSED_BACKOFF).await;
                }
                Err(error) => return Err(error),
                Ok(()) => {}
            }
        }
    }
}

/// Whether the cluster refused the credentials, or their user lacks a permission.
fn is_denied(error: &kv_client::Error) -> bool {
    error.is_unauthenticated() || is_forbidden(error)
}

fn is_forbidden(error: &kv_client::Error) -> bool {
    error.service().is_some_and(|error| matches!(error.latest().error, latest::ServiceError::PermissionDenied { .. }))
}

/// Whether a catalog shows that a keyspace was deleted. A node that lags may not know a new keyspace yet.
fn is_deleted(catalog: &Catalog, keyspace_id: u32, record: &Record) -> bool {
    let exists = catalog.keyspaces.iter().any(|keyspace| keyspace.keyspace_id == keyspace_id && serves(keyspace));
    !exists && catalog.version > record.catalog_version
}

/// Returns the requested keyspaces that exist and can be read.
fn selected(catalog: &Catalog, only: &[String]) -> Vec<Keyspace> {
    let is_wanted = |keyspace: &&Keyspace| {
        serves(keyspace)
            && keyspace.keyspace_id != SYSTEM_KEYSPACE.0
            && !is_erased(keyspace, &catalog.tenants)
            && keyspaces::is_chosen(keyspace, &catalog.tenants, only)
    };
    catalog.keyspaces.iter().filter(is_wanted).cloned().collect()
}

/// Refuses to start if a named keyspace that is new to the archive cannot be archived, or if no keyspace can.
fn check(catalog: &Catalog, only: &[String], records: &BTreeMap<u32, Record>) -> Result<()> {
    let mut chosen: Vec<_> = catalog.keyspaces.iter().filter(|keyspace| serves(keyspace)).cloned().collect();
    keyspaces::choose(&mut chosen, &catalog.tenants, only)?;
    let erased: Vec<_> = chosen.extract_if(.., |keyspace| is_erased(keyspace, &catalog.tenants)).collect();
    if let Some(keyspace) = erased.first().filter(|_| chosen.is_empty()) {
        return Err(BackupError::refused(format!("the tenant of keyspace {} was erased", keyspace.name), ""));
    }
    let advice = |name: &str| format!("set one with kvctl keyspace update {name} --retention 1h");
    let mut new = chosen.iter().filter(|keyspace| !records.contains_key(&keyspace.keyspace_id));
    if let Some(keyspace) = new.find(|keyspace| !only.is_empty() && keyspace.retention_seconds == 0) {
        let why = format!("keyspace {} has no retention", keyspace.name);
        return Err(BackupError::refused(why, advice(&keyspace.name)));
    }
    if chosen.iter().all(|keyspace| keyspace.retention_seconds == 0) {
        return Err(BackupError::refused("no keyspace has retention", advice("NAME")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_client::latest::admin::KeyspaceState;

    use super::*;

    fn catalog(version: u64, keyspaces: &[(&str, u32, KeyspaceState)]) -> Catalog {
        let keyspace = |(name, id, state): &(&str, u32, KeyspaceState)| Keyspace {
            name: (*name).to_owned(),
            keyspace_id: *id,
            state: (*state).into(),
            retention_seconds: 60,
            ..Keyspace::default()
        };
        Catalog { version, keyspaces: keyspaces.iter().map(keyspace).collect(), ..Catalog::default() }
    }

    #[test]
    fn only_a_later_catalog_shows_a_deletion() {
        let deleted = |catalog| is_deleted(&catalog, 2, &Record::new("a", 10));
        assert!(!deleted(catalog(9, &[])), "the node lags");
        assert!(!deleted(catalog(11, &[("a", 2, KeyspaceState::Ready)])));
        assert!(deleted(catalog(11, &[("a", 2, KeyspaceState::Deleting)])));
        assert!(deleted(catalog(11, &[("a", 3, KeyspaceState::Ready)])), "the name belongs to a new keyspace");
    }

    #[test]
    fn a_named_keyspace_of_an_erased_tenant_is_skipped_as_long_as_another_one_remains() {
        let mut catalog = catalog(1, &[("a", 2, KeyspaceState::Ready), ("b", 3, KeyspaceState::Ready)]);
        catalog.keyspaces[1].tenant_id = 7;
        catalog.keyspaces[1].retention_seconds = 0;
        catalog.tenants.push(latest::access::Tenant { tenant_id: 7, is_erased: true, ..Default::default() });
        let only = ["a".to_owned(), "b".to_owned()];
        check(&catalog, &only, &BTreeMap::new()).unwrap();
        assert_eq!(selected(&catalog, &only).iter().map(|one| one.keyspace_id).collect::<Vec<_>>(), [2]);
        assert!(check(&catalog, &only[1..], &BTreeMap::new()).unwrap_err().to_string().ends_with("was erased"));
    }

    #[test]
    fn a_missing_named_keyspace_is_refused_only_at_the_start() {
        let catalog = catalog(1, &[("a", 2, KeyspaceState::Ready), ("c", 4, KeyspaceState::Ready)]);
        let only = ["a".to_owned(), "b".to_owned()];
        assert!(check(&catalog, &only, &BTreeMap::new()).unwrap_err().to_string().contains("no keyspace \"b\""));
        assert_eq!(selected(&catalog, &only).iter().map(|one| one.keyspace_id).collect::<Vec<_>>(), [2]);
    }
}
