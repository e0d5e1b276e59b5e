//! Restores a backup, or a later point in time, into an empty or running cluster of any size. Keyspaces may be renamed.
//!
//! Keys that have expired are not restored. Keys that were attached to a lease are restored only in an etcd keyspace.
//!
//! Invariants: nothing is written until all files are verified; every key gets a later version than it had.
//!
//! Not here: choosing keyspaces and backups (`selection`), checking the cluster's keyspaces (`destinations`), continuing
//! after an interruption (`resume`), verifying files (`verify`), filling an empty keyspace (`fill`), archived changes
//! (`forward`), the shards of a new keyspace (`shards`), staging keyspaces (`replacement`).

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet};

use kv_client::latest::admin::{CreateKeyspaceRequest, UpdateKeyspaceRequest};
use kv_client::{Client, Timestamp};
use kv_proto::pb::v1::KeyspaceIdentity;

use crate::destinations::{Destination, Destinations, Work, check_clock};
use crate::encryption::{Decryptor, KeyspaceFiles};
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::etcd;
use crate::fill::may_ingest;
use crate::former_tenants;
use crate::forward::ArchivedChanges;
use crate::inventory;
use crate::keyspaces::check_restored;
use crate::listing::{BackupSelector, baselines, chain, file, find};
use crate::manifest::{KeyspaceBackup, Manifest};
use crate::missing_keys::KeyCheck;
pub use crate::new_keyspace::{create, create_copy, create_standby};
use crate::new_keyspace::{create_and_wait, mark_redis_copy, turn_off_fast_failover, update_settings};
use crate::omissions;
use crate::progress::Progress;
use crate::replacement::{Replacements, Swap};
use crate::resume::{Marker, Markers, Origin, SourceState};
use crate::selection::{Inventory, Request, Selected, Selection};
use crate::shards::with_shards;
use crate::source::{Source, copy, levels, source};
use crate::target::Target;
use crate::users::Users;
use crate::verify::{KeySpans, verify_decrypting};
use crate::write::{Writer, Written};

/// The options of [`restore`].
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The keyspaces to restore, by their names in the backup; empty means all.
    pub keyspaces: Vec<String>,
    /// New keyspace names by old name.
    pub renamed: BTreeMap<String, String>,
    /// The point in time to restore.
    pub at: At,
    /// Overwrites existing keys that the backup also has. Other keys are kept.
    pub overwrite: bool,
    /// Replaces existing etcd keyspaces atomically. They serve their clients until the restore is complete.
    pub replace: bool,
    /// Checks everything and writes nothing.
    pub is_dry_run: bool,
    /// Restores these users' tenants and assigns the keyspaces to them. Call [`Users::restore`] afterwards for the
    /// users.
    pub users: Option<Users>,
}

impl Options {
    /// Returns the name in the cluster of a keyspace in the backup.
    fn destination<'a>(&'a self, from: &'a str) -> &'a str {
        self.renamed.get(from).map_or(from, String::as_str)
    }
}

/// A point in time to restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum At {
    /// The timestamp of the backup.
    #[default]
    Backup,
    /// This timestamp, reached by applying archived changes.
    Timestamp(Timestamp),
    /// For each keyspace, the end of its archive, or the backup's timestamp if it has no archive.
    Latest,
}

/// The result of restoring one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The keyspace's name in the backup.
    pub from: String,
    /// The keyspace's name in the cluster.
    pub to: String,
    /// The timestamp of the restored state.
    pub at: Timestamp,
    /// The numbers of written and skipped keys.
    pub written: Written,
}

/// The result of [`restore_with_report`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The keyspaces that were restored.
    pub keyspaces: Vec<Restored>,
    /// One sentence for each keyspace that is left out, or whose state is older than that of the others.
    pub warnings: Vec<String>,
    /// Keyspaces that were deleted and created again after the backup. Its roles were for their predecessors.
    pub recreated: Vec<String>,
    /// By each keyspace's name in the backup, the time to show for it. [`Restored::at`] may lie in a millisecond that
    /// is only partly archived, and cannot be requested.
    pub restorable: BTreeMap<String, Timestamp>,
    /// The keyspaces that an interrupted restore had begun or completed, by their names in the cluster.
    pub resumed: Vec<String>,
}

/// A keyspace to restore.
struct Job<'a> {
    source: Source<'a>,
    state: SourceState,
    destination: Destination,
    work: Work,
    /// Whether the destination is a staging keyspace.
    is_staged: bool,
}

impl Job<'_> {
    fn creates_keyspace(&self) -> bool {
        self.destination == Destination::Absent && !self.is_staged
    }
}

/// A restore that has written all keys.
#[derive(Debug)]
#[must_use = "the restore counts as unfinished until `finish` is called"]
pub struct PendingRestore<'c> {
    markers: Markers<'c>,
    swaps: Vec<Swap<'c>>,
}

impl PendingRestore<'_> {
    /// Ends the restore, and puts each staging keyspace in place. Returns further warnings that a user must see.
    ///
    /// # Errors
    /// If the cluster fails, or another restore has taken a keyspace over.
    pub async fn finish(self) -> Result<Vec<String>> {
        // A marker must not reach a keyspace with clients, where a resumed restore would bring deleted keys back.
        self.markers.finish().await?;
        let mut warnings = Vec::new();
        for swap in self.swaps {
            warnings.extend(swap.run().await?);
        }
        Ok(warnings)
    }
}

/// Restores a backup.
///
/// # Errors
/// If the backup is damaged or does not fit the cluster, in which case nothing was written. Or if the cluster fails, in
/// which case the same call continues the restore.
pub async fn restore(
    client: &Client,
    target: &Target,
    manifest: Manifest,
    options: &Options,
    progress: &Progress,
) -> Result<Vec<Restored>> {
    Ok(restore_with_report(client, target, manifest, options, progress).await?.keyspaces)
}

/// Like [`restore`], and also returns the warnings that a user must see.
///
/// # Errors
/// As [`restore`].
pub async fn restore_with_report(
    client: &Client,
    target: &Target,
    start: Manifest,
    options: &Options,
    progress: &Progress,
) -> Result<Report> {
    let (mut report, pending) = restore_keyspaces(client, target, start, options, "", progress).await?;
    report.warnings.extend(pending.finish().await?);
    Ok(report)
}

/// Returns the backup and the point in time to restore: those of an interrupted restore with the same command, and
/// otherwise the given ones. A newer backup therefore does not keep a restore of "the latest" from continuing.
///
/// With `overwrite` they are always the given ones: the interrupted restore may be long forgotten, and its older backup
/// must not replace newer values.
///
/// # Errors
/// If the cluster or the target fails.
pub async fn starting_point(
    client: &Client,
    target: &Target,
    found: Manifest,
    options: &Options,
    command: &str,
) -> Result<(Manifest, At)> {
    if options.overwrite {
        return Ok((found, options.at));
    }
    let all = found.keyspaces.keys().filter(|_| options.keyspaces.is_empty());
    let replacements = Replacements::read(client, options.replace).await?;
    let names = all.chain(&options.keyspaces).map(|from| replacements.written(options.destination(from))).collect();
    let destinations = Destinations::read(client, &names, &mut Markers::new(client)).await?;
    let Some(origin) = destinations.repeated(command) else { return Ok((found, options.at)) };
    let at = origin.timestamp.map_or(options.at, |timestamp| At::Timestamp(Timestamp(timestamp)));
    match find(target, BackupSelector { id: Some(&origin.backup_id), ..BackupSelector::default() }).await {
        Ok(manifest) => Ok((manifest, at)),
        // The backup was deleted. The restore is then refused, with the name of the unfinished keyspace.
        Err(BackupError::Refused { .. }) => Ok((found, options.at)),
        Err(error) => Err(error),
    }
}

/// Returns the warnings that a user must see before the keyspaces of a backup replace existing ones. The [`Report`]
/// repeats them.
///
/// # Errors
/// If the cluster or the target fails.
pub async fn replacement_warnings(
    client: &Client,
    target: &Target,
    start: &Manifest,
    options: &Options,
) -> Result<Vec<String>> {
    let replacements = Replacements::read(client, options.replace).await?;
    let chain = chain(target, start.clone()).await?;
    let bytes = |from: &str| levels(&chain, from).iter().map(|(_, backup)| backup.bytes).fold(0, u64::saturating_add);
    let names = start.keyspaces.keys().filter(|_| options.keyspaces.is_empty()).chain(&options.keyspaces);
    Ok(names.flat_map(|from| replacements.warnings(options.destination(from), bytes(from))).collect())
}

/// Like [`restore_with_report`], but the restore can be resumed until the caller has done its own remaining steps and
/// calls [`PendingRestore::finish`]. `command` is the user's command, by which a later attempt recognises this one.
///
/// # Errors
/// As [`restore`].
pub async fn restore_keyspaces<'c>(
    client: &'c Client,
    target: &Target,
    start: Manifest,
    options: &Options,
    command: &str,
    progress: &Progress,
) -> Result<(Report, PendingRestore<'c>)> {
    let until = match options.at {
        At::Backup => Some(start.timestamp()),
        At::Timestamp(until) => Some(until),
        At::Latest => None,
    };
    let request = Request { start: &start, only: &options.keyspaces, renamed: &options.renamed, until };
    let inventory = if options.at == At::Backup {
        Inventory::of_backup(start.clone())
    } else {
        inventory::read(target, &request).await?
    };
    let Selection { keyspaces: mut selected, mut warnings } = inventory.select(&request)?;
    let mut markers = Markers::new(client);
    let replacements = Replacements::read(client, options.replace).await?;
    let names = selected.keys().map(|from| replacements.written(options.destination(from))).collect();
    let mut existing = Destinations::read(client, &names, &mut markers).await?;
    let all: Vec<String> = selected.keys().cloned().collect();
    if options.at == At::Latest && !options.overwrite && existing.repeated(command).is_some() {
        // The archive has grown since the interruption, so each keyspace returns to the timestamp that it had then.
        for from in &all {
            let interrupted = existing.interrupted(replacements.written(options.destination(from)));
            let Some(interrupted) = interrupted.filter(|found| found.origin.is_repeated_by(command)) else { continue };
            let until = Some(Timestamp(interrupted.state.at));
            if let Ok(earlier) = inventory.select(&Request { only: std::slice::from_ref(from), until, ..request }) {
                selected.extend(earlier.keyspaces);
            }
        }
    }
    let manifest = with_selected(&start, &selected, options);
    let chosen = choose(&manifest, options)?;
    replacements.check(&manifest, &chosen)?;
    let keys = KeyCheck { client, target, selected: &selected };
    let tenants = keys.explain(existing.check(client, &manifest, &chosen)).await?;
    let work = |from: &str, one: &Selected<'_>| {
        let to = replacements.written(options.destination(from));
        existing.work(from, to, &source_state(from, one), options.overwrite)
    };
    // Refuse before the files are verified, which may take long.
    selected.iter().try_for_each(|(from, one)| work(from, one).map(drop))?;
    let tenant = |from: &str| manifest.keyspaces.get(from)?.sealed_for.as_deref();
    let decryptors: BTreeMap<String, Decryptor> =
        chosen.keys().map(|from| (from.clone(), Decryptor::new(client.admin().latest(), tenant(from)))).collect();
    let decryptor = |from: &str, backup: &KeyspaceBackup| {
        decryptors.get(from).filter(|decryptor| decryptor.is_of(backup.sealed_for.as_deref()))
    };
    let baselines = baselines(target);
    let location = |is_baseline| if is_baseline { &baselines } else { target };
    let mut chains = BTreeMap::new();
    let mut spans = KeySpans::new();
    for Selected { backup, .. } in selected.values() {
        if let MapEntry::Vacant(vacant) = chains.entry(backup.key()) {
            let chain = chain(location(backup.is_baseline), backup.manifest.clone()).await;
            let chain = vacant.insert(chain.map_err(|error| inventory.suggest_earlier_times(&selected, error))?);
            let wants = |name: &str| selected.get(name).is_some_and(|other| other.backup.key() == backup.key());
            let verified = verify_decrypting(location(backup.is_baseline), chain, wants, decryptor, progress);
            spans.extend(keys.explain(verified).await?);
        }
    }
    let mut jobs = Vec::new();
    for (from, one) in &selected {
        let Selected { backup, at, segments, .. } = one;
        let files = |target| KeyspaceFiles { target, decryptor: decryptors.get(from) };
        let chain = chains.get(&backup.key()).map(Vec::as_slice).unwrap_or_default();
        let to = replacements.written(options.destination(from));
        let is_staged = to != options.destination(from);
        let source = source(chain, from, to, files(location(backup.is_baseline)), &spans)?;
        let archived = keys.explain(ArchivedChanges::check(files(target), segments.clone(), source.at, *at)).await?;
        let source = Source { at: *at, archived: Some((archived, files(target))), ..source };
        let destination = existing.destination(to, &source.last.settings);
        jobs.push(Job { source, state: source_state(from, one), destination, work: work(from, one)?, is_staged });
    }
    // A staging keyspace checks the clock once it exists. Any other keyspace may have lost its quorum.
    if let Some(any) = existing.any().filter(|_| jobs.iter().any(|job| !job.is_staged)) {
        check_clock(&client.keyspace(any), jobs.iter().map(|job| job.source.at).max().unwrap_or_default()).await?;
    }
    if let Some(users) = &options.users {
        former_tenants::check_existing(client, users, jobs.iter().map(|job| &job.source).collect()).await?;
    }
    let created = jobs.iter().filter(|job| job.creates_keyspace()).map(|job| &job.source).collect();
    let former = former_tenants::choose(client, target, &start, options.users.as_ref(), created, &mut warnings).await?;
    let mut swaps = Vec::new();
    if !options.is_dry_run {
        tenants.recreate_deleted(client).await?;
        create_missing(client, &jobs, options, &former, &mut existing).await?;
        swaps = replacements.stage(client, &chosen, &mut existing).await?;
        let timestamp = if let At::Timestamp(at) = options.at { Some(at.0) } else { None };
        let origin = Origin { command: command.to_owned(), backup_id: start.id.clone(), timestamp };
        mark(&mut markers, &jobs, &origin, &existing).await?;
        for job in jobs.iter().filter(|job| job.source.last.settings.is_etcd && job.work != Work::Skip) {
            etcd::begin_restore(client, job.source.to, existing.seen(job.source.to)).await?;
        }
    }
    let archive = (options.at != At::Backup).then_some(&inventory);
    warnings.extend(omissions::warnings(target, &request, &selected, archive).await);
    let restored = write_all(client, &jobs, &existing, options, &mut markers, progress).await?;
    warnings.extend(jobs.iter().filter_map(|job| mixture_warning(job, &existing)));
    for Job { source, work, .. } in &jobs {
        // A dry run has not marked the copies that it would fill.
        if !options.is_dry_run || *work == Work::Overwrite {
            warnings.extend(source.sweep_warning(client).await);
        }
        warnings.extend(source.renumbering_warning());
        warnings.extend(source.standby_warning());
        warnings.extend(replacements.warnings(options.destination(source.from), source.bytes()));
    }
    let resumed = jobs.iter().filter(|job| matches!(job.work, Work::Resume | Work::Skip));
    let resumed = resumed.map(|job| options.destination(job.source.from).to_owned()).collect();
    let recreated = manifest.keyspaces.iter().filter(|(name, _)| chosen.contains_key(*name));
    let recreated = recreated.filter(|(name, now)| is_recreated(name, now, &start, options.users.as_ref()));
    let recreated = recreated.map(|(name, _)| name.clone()).collect();
    let restorable = selected.iter().map(|(name, one)| (name.clone(), one.restorable)).collect();
    Ok((Report { keyspaces: restored, warnings, recreated, restorable, resumed }, PendingRestore { markers, swaps }))
}

/// Returns whether a name meant an unrelated keyspace at the time of the backup `start`. Its users also record the
/// keyspaces that it leaves out.
fn is_recreated(name: &str, now: &KeyspaceBackup, start: &Manifest, users: Option<&Users>) -> bool {
    if let Some(users) = users {
        return users.record_of(now).is_none() && users.keyspaces.iter().any(|old| old.name == name);
    }
    start.keyspaces.get(name).is_some_and(|old| !now.is_same_keyspace(old.keyspace_id, old.store_id()))
}

/// Warns if a restore overwrites the unfinished work of another one, whose other keys then remain.
fn mixture_warning(job: &Job<'_>, existing: &Destinations) -> Option<String> {
    let to = job.source.to;
    let earlier = existing.interrupted(to).filter(|earlier| job.work == Work::Overwrite && !earlier.is_complete)?;
    let id = &earlier.origin.backup_id;
    Some(format!("keyspace {to} also keeps the other keys that an interrupted restore of backup {id} wrote"))
}

fn source_state(from: &str, Selected { backup, at, .. }: &Selected<'_>) -> SourceState {
    let keyspace_id = backup.keyspace_id(from).unwrap_or_default();
    SourceState { cluster_id: backup.manifest.cluster_id.clone(), keyspace_id, at: at.0 }
}

/// Creates all tenants and keyspaces before any key is written, since the cluster may refuse a name.
async fn create_missing(
    client: &Client,
    jobs: &[Job<'_>],
    options: &Options,
    former_tenants: &BTreeMap<String, String>,
    destinations: &mut Destinations,
) -> Result<()> {
    if let Some(users) = &options.users {
        users.restore_tenants(client, options.overwrite).await?;
    }
    for Job { source, .. } in jobs.iter().filter(|job| job.creates_keyspace()) {
        let tenant = former_tenants.get(source.to).map(String::as_str);
        let tenant = source.last.sealed_for.as_deref().or(tenant).unwrap_or_default();
        let mut request = CreateKeyspaceRequest { tenant: tenant.to_owned(), ..source.last.settings.create(source.to) };
        request.is_redis_copy = source.holds_redis_rows();
        if request.etcd {
            request.is_restoring = true;
        } else if let Some((manifest, full)) = source.levels.first() {
            request = with_shards(request, full, |part| source.spans.get(&file(&manifest.id, &part.file)));
        }
        destinations.note_created(source.to, create_and_wait(client, &request).await?);
    }
    Ok(())
}

async fn mark(markers: &mut Markers<'_>, jobs: &[Job<'_>], origin: &Origin, existing: &Destinations) -> Result<()> {
    let marker = |job: &Job<'_>| Marker { origin: origin.clone(), state: job.state.clone(), finished: BTreeMap::new() };
    let unfinished = jobs.iter().filter(|job| matches!(job.work, Work::Fill | Work::Resume));
    let finished = jobs.iter().filter(|job| job.work == Work::Skip);
    let finished = finished.filter_map(|job| Some((existing.keyspace_id(job.source.to)?, job.state.clone()))).collect();
    let unfinished = unfinished.map(|job| (job.source.to.to_owned(), marker(job))).collect();
    markers.mark(unfinished, finished).await
}

async fn write_all(
    client: &Client,
    jobs: &[Job<'_>],
    destinations: &Destinations,
    options: &Options,
    markers: &mut Markers<'_>,
    progress: &Progress,
) -> Result<Vec<Restored>> {
    progress.begin(jobs.iter().map(|job| job.source.bytes()).fold(0, u64::saturating_add));
    let mut restored = Vec::new();
    for job in jobs {
        let source = &job.source;
        let written = if options.is_dry_run || job.work == Work::Skip {
            let keyspace = client.keyspace(source.to);
            let writer = Writer::counting(&keyspace, progress).of_backed_up(source.holds_redis_rows());
            copy(source, &writer, None).await?
        } else {
            progress.write();
            markers.enter(source.to).await?;
            let seen = destinations.identity(source.to);
            let written = write(client, job, seen, progress).await?;
            check_restored(client, source.to, seen.map(|seen| seen.id)).await?;
            if source.last.settings.is_etcd && !job.is_staged {
                // If another restore has taken the keyspace over, it must stay closed.
                markers.enter(source.to).await?;
                etcd::end_restore(client, source.to, destinations.seen(source.to)).await?;
            }
            markers.leave(source.to).await?;
            written
        };
        let to = options.destination(source.from).to_owned();
        restored.push(Restored { from: source.from.to_owned(), to, at: source.at, written });
    }
    Ok(restored)
}

/// Returns the backup's manifest with each keyspace as it will be restored, and without those that were deleted.
fn with_selected(start: &Manifest, selected: &BTreeMap<String, Selected<'_>>, options: &Options) -> Manifest {
    let mut manifest = start.clone();
    if options.keyspaces.is_empty() {
        manifest.keyspaces.clear();
    }
    for (name, Selected { backup, .. }) in selected {
        manifest.keyspaces.extend(backup.manifest.keyspaces.get(name).map(|own| (name.clone(), own.clone())));
    }
    manifest
}

async fn write(client: &Client, job: &Job<'_>, seen: Option<KeyspaceIdentity>, progress: &Progress) -> Result<Written> {
    let Job { ref source, destination, work, .. } = *job;
    let keyspace = client.keyspace(source.to);
    if destination == Destination::Absent {
        check_clock(&keyspace, source.at).await?;
    }
    note_origin(client, source, seen).await;
    if destination != Destination::Absent && work != Work::Overwrite {
        mark_redis_copy(client, &keyspace, seen, source.holds_redis_rows()).await?;
    }
    // Among existing keys, an old creation revision would put a lock's former holder ahead of its current one.
    let is_whole = source.last.settings.is_etcd && work != Work::Overwrite && etcd::accepts_copies(client).await?;
    let writer = Writer::new(&keyspace, progress)
        .of_backed_up(source.holds_redis_rows())
        .keeping_existing(work == Work::Resume)
        .copying_etcd(is_whole);
    if destination != Destination::Absent {
        writer.keep_consumers().await?;
    }
    let is_sorted = work != Work::Overwrite && may_ingest(client).await;
    let written = copy(source, &writer, is_sorted.then_some(&keyspace)).await?;
    if destination == Destination::OtherFailover && !job.is_staged {
        turn_off_fast_failover(client, source.to, seen).await?;
    } else if destination != Destination::Configured && !job.is_staged {
        let mut request = source.last.settings.complete(source.to).bound_to(seen);
        // A backup without retention must not take the keyspace out of this cluster's archive.
        request.retention_seconds.take_if(|seconds| *seconds == 0);
        let settled = update_settings(&client.admin().latest().copying(), request).await;
        settled.doing(|| format!("restore the settings of keyspace {}", source.to))?;
    }
    Ok(written)
}

/// Records which cluster the keyspace replaces, so that nodes end the watches of that cluster's clients.
async fn note_origin(client: &Client, source: &Source<'_>, seen: Option<KeyspaceIdentity>) {
    let origin = source.levels.last().map(|(manifest, _)| manifest.cluster_id.as_str());
    let Some(origin) = origin.filter(|origin| client.cluster_id() != Some(*origin)) else { return };
    let request = UpdateKeyspaceRequest {
        name: source.to.to_owned(),
        restored_from_cluster_id: origin.to_owned(),
        ..UpdateKeyspaceRequest::default()
    };
    // A failure is ignored: restoring into an existing keyspace needs no permission to manage it, and positions that
    // name their cluster are refused in any case.
    let _ = update_settings(&client.admin().latest(), request.bound_to(seen)).await;
}

/// Returns the destination name of each keyspace to restore, by its name in the backup.
fn choose(manifest: &Manifest, options: &Options) -> Result<BTreeMap<String, String>> {
    for name in options.keyspaces.iter().chain(options.renamed.keys()) {
        if !manifest.keyspaces.contains_key(name) {
            let known: Vec<_> = manifest.keyspaces.keys().map(String::as_str).collect();
            let why = format!("backup {} has no keyspace {name:?}", manifest.id);
            return Err(BackupError::refused(why, format!("it has {}", known.join(", "))));
        }
    }
    let names = manifest.keyspaces.keys();
    let names = names.filter(|name| options.keyspaces.is_empty() || options.keyspaces.contains(name));
    let chosen: BTreeMap<_, _> = names.map(|name| (name.clone(), options.destination(name).to_owned())).collect();
    let new: BTreeSet<_> = chosen.values().collect();
    if new.len() < chosen.len() {
        return Err(BackupError::refused(
            "two keyspaces would have the same name",
            "choose distinct names with --rename",
        ));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use kv_client::latest::admin::Keyspace;

    use super::*;
    use crate::listing::Backup;

    #[test]
    fn a_replacement_is_the_same_keyspace_and_another_one_with_its_name_is_not() {
        let start = Backup::partial(10, &[("store", 7)]).manifest;
        let record = |keyspace_id, name: &str| Keyspace { keyspace_id, name: name.into(), ..Keyspace::default() };
        let users = Users { keyspaces: vec![record(7, "store"), record(8, "left-out")], ..Users::default() };
        let check = |name, keyspace_id, original_id| {
            let now = KeyspaceBackup { keyspace_id, original_id, ..KeyspaceBackup::default() };
            [None, Some(&users)].map(|users| is_recreated(name, &now, &start, users))
        };
        assert_eq!(check("store", 9, Some(7)), [false, false]);
        assert_eq!(check("store", 7, Some(3)), [false, false], "an earlier build recorded no original ID");
        assert_eq!(check("store", 9, None), [true, true]);
        assert_eq!(check("left-out", 9, None), [false, true]);
        assert_eq!(check("new", 9, None), [false, false]);
    }
}
