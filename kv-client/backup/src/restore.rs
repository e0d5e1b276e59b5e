//! Restores a backup, or a later point in time, into an empty or running cluster of any size. Keyspaces may be renamed.
//!
//! Keys that have expired or were attached to a lease are not restored.
//!
//! Invariants: nothing is written until all files are verified; every key gets a later version than it had.
//!
//! Not here: choosing keyspaces and backups (`selection`), verifying files (`verify`), archived changes (`forward`).

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::admin::{CreateKeyspaceRequest, KeyspaceState, ListKeyspacesRequest, UpdateKeyspaceRequest};
use kv_client::latest::changefeed::barrier_timestamp;
use kv_client::{Client, Keyspace, Outcome, ServiceError, Timestamp};
use kv_proto::ids::SYSTEM_KEYSPACE;
use tokio::time::{Instant, sleep};

use crate::encryption::{Decryptor, KeyspaceFiles, check_tenant};
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::forward::ArchivedChanges;
use crate::inventory;
use crate::keyspaces::tenants;
use crate::listing::{baselines, chain, file};
use crate::manifest::{KeyspaceBackup, Manifest, PartListing, Settings};
use crate::progress::Progress;
use crate::redis_values::user_keys;
use crate::selection::{Inventory, Request, Selected, Selection};
use crate::target::Target;
use crate::users::Users;
use crate::verify::{MANIFEST_MISMATCH, is_listed, verify_decrypting};
use crate::write::{Writer, Written};

/// The number of files that are restored concurrently.
const CONCURRENT_PARTS: usize = 2;

/// How long the shards of a new keyspace may take to elect leaders.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Checks everything and writes nothing.
    pub is_dry_run: bool,
    /// Restores these users' tenants and assigns the keyspaces to them. Call [`Users::restore`] afterwards for the
    /// users.
    pub users: Option<Users>,
}

/// A point in time to restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum At {
    /// The timestamp of the backup.
    #[default]
    Backup,
    /// This timestamp, reached by applying archived changes.
    Moment(Timestamp),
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
}

/// The data from which a keyspace is restored: its last full backup, later incremental backups, and archived changes.
struct Source<'a> {
    from: &'a str,
    to: &'a str,
    levels: Vec<(&'a Manifest, &'a KeyspaceBackup)>,
    last: &'a KeyspaceBackup,
    at: Timestamp,
    /// The changes after the backup, and the files that hold them.
    archived: Option<(ArchivedChanges, KeyspaceFiles<'a>)>,
    /// The files of the backup.
    files: KeyspaceFiles<'a>,
}

/// Restores a backup.
///
/// # Errors
/// If the backup is damaged or does not fit the cluster, in which case nothing was written. Or if the cluster fails, in
/// which case another restore with `overwrite` completes the partial one.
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
    let until = match options.at {
        At::Backup => Some(start.timestamp()),
        At::Moment(until) => Some(until),
        At::Latest => None,
    };
    let request = Request { start: &start, only: &options.keyspaces, renamed: &options.renamed, until };
    let inventory = if options.at == At::Backup {
        Inventory::of_backup(start.clone())
    } else {
        inventory::read(target, &request).await?
    };
    let Selection { keyspaces: selected, warnings } = inventory.select(&request)?;
    let manifest = with_selected(&start, &selected, options);
    let chosen = choose(&manifest, options)?;
    let existing = check_names(client, &manifest, &chosen, options.overwrite).await?;
    let tenant = |from: &str| manifest.keyspaces.get(from)?.sealed_for.as_deref();
    let decryptors: BTreeMap<String, Decryptor> =
        chosen.keys().map(|from| (from.clone(), Decryptor::new(client.admin().latest(), tenant(from)))).collect();
    let decryptor = |from: &str, backup: &KeyspaceBackup| {
        decryptors.get(from).filter(|decryptor| decryptor.is_of(backup.sealed_for.as_deref()))
    };
    let baselines = baselines(target);
    let location = |is_baseline| if is_baseline { &baselines } else { target };
    let mut chains = BTreeMap::new();
    for Selected { backup, .. } in selected.values() {
        if let MapEntry::Vacant(vacant) = chains.entry(backup.key()) {
            let chain = vacant.insert(chain(location(backup.is_baseline), backup.manifest.clone()).await?);
            let wants = |name: &str| selected.get(name).is_some_and(|other| other.backup.key() == backup.key());
            verify_decrypting(location(backup.is_baseline), chain, wants, decryptor, progress).await?;
        }
    }
    let mut sources = Vec::new();
    for (from, Selected { backup, at, segments, .. }) in &selected {
        let files = |target| KeyspaceFiles { target, decryptor: decryptors.get(from) };
        let chain = chains.get(&backup.key()).map(Vec::as_slice).unwrap_or_default();
        let to = chosen.get(from).unwrap_or(from);
        let source = source(chain, (from, to), files(location(backup.is_baseline)))?;
        let archived = ArchivedChanges::check(files(target), segments.clone(), (source.at, *at)).await?;
        sources.push(Source { at: *at, archived: Some((archived, files(target))), ..source });
    }
    let at = sources.iter().map(|source| source.at).max().unwrap_or_default();
    if let Some(any) = existing.any.as_deref() {
        check_clock(&client.keyspace(any), at).await?;
    }
    if !options.is_dry_run {
        if let Some(users) = &options.users {
            users.restore_tenants(client, options.overwrite).await?;
        }
        // Create all keyspaces before writing any key, since the cluster may refuse a name.
        for source in sources.iter().filter(|source| existing.destination(source.to) == Destination::Absent) {
            let tenant = options.users.as_ref().and_then(|users| users.tenant_of(source.last.keyspace_id));
            let tenant = source.last.sealed_for.as_deref().or(tenant).unwrap_or_default();
            create(client, (source.to, tenant), &source.last.settings).await?;
        }
    }
    progress.begin(
        sources.iter().flat_map(|source| &source.levels).map(|(_, backup)| backup.bytes).fold(0, u64::saturating_add),
    );
    let mut restored = Vec::new();
    for source in &sources {
        let keyspace = client.keyspace(source.to);
        let written = if options.is_dry_run {
            copy(source, &Writer::counting(&keyspace, progress).of_backed_up(source.from)).await?
        } else {
            write(client, source, existing.destination(source.to), progress).await?
        };
        restored.push(Restored { from: source.from.to_owned(), to: source.to.to_owned(), at: source.at, written });
    }
    let id = |manifest: &Manifest, name: &str| manifest.keyspaces.get(name).map(|keyspace| keyspace.keyspace_id);
    let is_recreated = |name: &&String| id(&start, name).is_some_and(|old| Some(old) != id(&manifest, name));
    let recreated = chosen.keys().filter(is_recreated).cloned().collect();
    let restorable = selected.iter().map(|(name, one)| (name.clone(), one.restorable)).collect();
    Ok(Report { keyspaces: restored, warnings, recreated, restorable })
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

fn source<'a>(chain: &'a [Manifest], (from, to): (&'a str, &'a str), files: KeyspaceFiles<'a>) -> Result<Source<'a>> {
    let levels: Vec<_> = chain.iter().filter_map(|manifest| Some((manifest, manifest.keyspaces.get(from)?))).collect();
    let missing = || BackupError::damaged(format!("there is no full backup of keyspace {from}"));
    let whole = levels.iter().rposition(|(_, keyspace)| !keyspace.is_incremental).ok_or_else(missing)?;
    let levels = levels.get(whole..).unwrap_or_default().to_vec();
    let (manifest, last) = *levels.last().ok_or_else(missing)?;
    Ok(Source { from, to, levels, last, at: manifest.timestamp(), archived: None, files })
}

async fn write(client: &Client, source: &Source<'_>, destination: Destination, progress: &Progress) -> Result<Written> {
    let keyspace = client.keyspace(source.to);
    if destination == Destination::Absent {
        check_clock(&keyspace, source.at).await?;
    }
    note_origin(client, source).await;
    let writer = Writer::new(&keyspace, progress).of_backed_up(source.from);
    if destination != Destination::Absent {
        writer.keep_consumers().await?;
    }
    let written = copy(source, &writer).await?;
    if destination != Destination::Configured {
        let settled = client.admin().latest().update_keyspace(source.last.settings.complete(source.to)).await;
        settled.doing(|| format!("restore the settings of keyspace {}", source.to))?;
    }
    Ok(written)
}

/// Records which cluster the keyspace replaces, so that nodes end the watches of that cluster's clients.
async fn note_origin(client: &Client, source: &Source<'_>) {
    let origin = source.levels.last().map(|(manifest, _)| manifest.cluster_id.as_str());
    let Some(origin) = origin.filter(|origin| client.cluster_id() != Some(*origin)) else { return };
    let request = UpdateKeyspaceRequest {
        name: source.to.to_owned(),
        restored_from_cluster_id: origin.to_owned(),
        ..UpdateKeyspaceRequest::default()
    };
    // A failure is ignored: restoring into an existing keyspace needs no permission to manage it, and positions that
    // name their cluster are refused in any case.
    let _ = client.admin().latest().update_keyspace(request).await;
}

async fn copy(source: &Source<'_>, writer: &Writer<'_>) -> Result<Written> {
    let mut written = Written::default();
    if let Some((archived, files)) = &source.archived {
        written.add(archived.write(*files, writer).await?);
    }
    for (number, (manifest, backup)) in source.levels.iter().enumerate().rev() {
        let parts =
            stream::iter(&backup.parts).map(|part| write_part(source.files, manifest, part, writer, number == 0));
        let mut parts = parts.buffer_unordered(CONCURRENT_PARTS);
        while let Some(part) = parts.try_next().await? {
            written.add(part);
        }
    }
    writer.finish().await?;
    Ok(written)
}

async fn write_part(
    files: KeyspaceFiles<'_>,
    manifest: &Manifest,
    listed: &PartListing,
    writer: &Writer<'_>,
    is_last: bool,
) -> Result<Written> {
    let name = file(&manifest.id, &listed.file);
    let part = files.read(&name).await?;
    if !is_listed(&part, listed) {
        return Err(BackupError::damaged(format!("{name} {MANIFEST_MISMATCH}")));
    }
    writer.write(part.entries(), is_last).await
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
    let chosen: BTreeMap<_, _> =
        names.map(|name| (name.clone(), options.renamed.get(name).unwrap_or(name).clone())).collect();
    let new: BTreeSet<_> = chosen.values().collect();
    if new.len() < chosen.len() {
        return Err(BackupError::refused(
            "two keyspaces would have the same name",
            "choose distinct names with --rename",
        ));
    }
    Ok(chosen)
}

/// The state of a destination keyspace before the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Absent,
    /// It exists with default settings, which the backup's settings replace.
    Unconfigured,
    /// It exists with its own settings, which are kept.
    Configured,
}

/// The keyspaces that exist before the restore.
#[derive(Debug, Default)]
struct ExistingKeyspaces {
    /// The states of those that the restore writes to.
    names: BTreeMap<String, Destination>,
    /// Any ready keyspace, from which the cluster's time can be read.
    any: Option<String>,
}

impl ExistingKeyspaces {
    fn destination(&self, name: &str) -> Destination {
        self.names.get(name).copied().unwrap_or(Destination::Absent)
    }
}

/// Checks the destination keyspaces that exist. They must be of the same kind, and empty unless `overwrite` is set.
async fn check_names(
    client: &Client,
    manifest: &Manifest,
    chosen: &BTreeMap<String, String>,
    overwrite: bool,
) -> Result<ExistingKeyspaces> {
    let listed = client.admin().latest().list_keyspaces(ListKeyspacesRequest {}).await;
    let listed = listed.doing(|| "list keyspaces".to_owned())?.keyspaces;
    let listed: Vec<_> = listed.into_iter().filter_map(|listing| listing.keyspace).collect();
    check_tenants(client, manifest, chosen, &listed).await?;
    let mut existing = ExistingKeyspaces::default();
    for keyspace in listed {
        let name = keyspace.name.clone();
        let settings = Settings::of(&keyspace);
        if keyspace.keyspace_id != SYSTEM_KEYSPACE.0 && keyspace.state() == KeyspaceState::Ready {
            existing.any.get_or_insert_with(|| name.clone());
        }
        let Some((from, _)) = chosen.iter().find(|(_, to)| **to == name) else { continue };
        let elsewhere = format!("--rename {from}=NEW restores it under another name");
        if manifest.keyspaces.get(from).is_some_and(|backup| backup.settings.is_range != settings.is_range) {
            return Err(BackupError::refused(
                format!("keyspace {name} is of a different kind (hash or range) than in the backup"),
                elsewhere,
            ));
        }
        if !overwrite {
            let first = user_keys(&client.keyspace(&name)).keys_only().limit(1).stream().try_next().await;
            if first.doing(|| format!("check whether keyspace {name} is empty"))?.is_some() {
                let advice = format!("{elsewhere}, --overwrite replaces existing keys");
                return Err(BackupError::refused(format!("keyspace {name} is not empty"), advice));
            }
        }
        existing
            .names
            .insert(name, if settings.are_default() { Destination::Unconfigured } else { Destination::Configured });
    }
    Ok(existing)
}

/// Checks that each encrypted keyspace is restored into its own tenant.
async fn check_tenants(
    client: &Client,
    manifest: &Manifest,
    chosen: &BTreeMap<String, String>,
    listed: &[kv_client::latest::admin::Keyspace],
) -> Result<()> {
    let encrypted = chosen.iter().filter_map(|(from, to)| {
        let tenant = manifest.keyspaces.get(from)?.sealed_for.as_deref()?;
        Some((from, tenant, listed.iter().find(|keyspace| keyspace.name == *to)))
    });
    let encrypted: Vec<_> = encrypted.collect();
    if encrypted.is_empty() {
        return Ok(());
    }
    let tenants = tenants(client).await?;
    encrypted.into_iter().try_for_each(|(from, tenant, existing)| check_tenant(from, tenant, &tenants, existing))
}

/// Creates a keyspace and waits until its shards have leaders. An empty tenant name means none. Apply
/// [`Settings::complete`] after writing the keys.
///
/// # Errors
/// If the cluster refuses the keyspace, or its shards are not ready in time.
pub async fn create(client: &Client, (name, tenant): (&str, &str), settings: &Settings) -> Result<()> {
    let admin = client.admin().latest();
    let request = CreateKeyspaceRequest { tenant: tenant.to_owned(), ..settings.create(name) };
    let until = Instant::now() + READY_TIMEOUT;
    let mut may_exist = false;
    // If a node fails before it responds, the next attempt shows whether it created the keyspace.
    while let Err(error) = admin.create_keyspace(request.clone()).await {
        if may_exist && matches!(error.service(), Some(ServiceError::AlreadyExists { .. })) {
            break;
        }
        may_exist = error.outcome() == Outcome::Unknown;
        if !may_exist || Instant::now() > until {
            return Err(error).doing(|| format!("create keyspace {name}"));
        }
        sleep(Duration::from_millis(100)).await;
    }
    let until = Instant::now() + READY_TIMEOUT;
    loop {
        let listed = admin.list_keyspaces(ListKeyspacesRequest {}).await.doing(|| "list keyspaces".to_owned())?;
        let mut keyspaces = listed.keyspaces.into_iter().filter_map(|listing| listing.keyspace);
        if keyspaces.any(|keyspace| keyspace.name == name && keyspace.state() == KeyspaceState::Ready) {
            return Ok(());
        }
        if Instant::now() > until {
            let why = format!("the shards of keyspace {name} are not ready after {READY_TIMEOUT:?}");
            return Err(BackupError::refused(why, "run kvctl doctor to find the cause"));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Checks that the cluster's time is after `at`. Otherwise versions would go backwards, and clients would take new
/// values for older ones.
async fn check_clock(keyspace: &Keyspace, at: Timestamp) -> Result<()> {
    let doing = || format!("read the current timestamp of keyspace {}", keyspace.name());
    let now = barrier_timestamp(keyspace).await.doing(doing)?;
    if now > at {
        return Ok(());
    }
    let behind = Duration::from_millis(at.millis().saturating_sub(now.millis()));
    let why = format!("this cluster's clocks are {behind:?} behind the backup");
    Err(BackupError::refused(why, "correct the clocks, or wait that long"))
}
