//! Writes a backup into a cluster: an empty one or one that serves, of any size, under the same names or others.
//!
//! What has expired since, and what lived only as long as a lease, does not come back.
//!
//! Invariants: nothing is written before all files were found whole; every key gets a later version than it had.
//!
//! Not here: which keyspaces and backups (selection), whether they are whole (verify), what came after the backup (forward).

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::admin::{CreateKeyspaceRequest, KeyspaceState, ListKeyspacesRequest, UpdateKeyspaceRequest};
use kv_client::{Client, Keyspace, Timestamp};
use kv_proto::ids::SYSTEM_KEYSPACE;
use tokio::time::{Instant, sleep};

use crate::encryption::{Files, Opener, check_home};
use crate::error::{BackupError, Doing as _, Result};
use crate::forward::Archived;
use crate::inventory;
use crate::keyspaces::tenants;
use crate::listing::{baselines, chain, file};
use crate::manifest::{KeyspaceBackup, Manifest, PartListing, Settings};
use crate::progress::Progress;
use crate::redis_values::user_keys;
use crate::selection::{Inventory, Request, Selected, Selection};
use crate::target::Target;
use crate::users::Users;
use crate::verify::{OTHER, is_listed, verify_opened};
use crate::write::{Writer, Written};

/// Files that are written at once.
const PARTS: usize = 2;

/// For the shards of a new keyspace to elect leaders.
const READY: Duration = Duration::from_secs(60);

/// What to restore, and where to.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Keyspaces as they were called; none: all of the backup.
    pub keyspaces: Vec<String>,
    /// Other names for some of them.
    pub renamed: BTreeMap<String, String>,
    /// Which moment.
    pub at: At,
    /// Writes over keys that are there. Others stay.
    pub overwrite: bool,
    /// Checks everything and writes nothing.
    pub is_dry_run: bool,
    /// Has their tenants made and the keyspaces be theirs; users themselves are restored afterwards ([`Users::restore`]).
    pub users: Option<Users>,
}

/// A moment to restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum At {
    /// That of the backup.
    #[default]
    Backup,
    /// This one, by the archive.
    Moment(Timestamp),
    /// For each keyspace, the last that its archive has; that of the backup if it is not archived.
    Latest,
}

/// What was restored of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// As it was called.
    pub from: String,
    /// As it is called.
    pub to: String,
    /// As it was then.
    pub at: Timestamp,
    /// What became of its keys.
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
    /// By each keyspace's name in the backup, the time to show for it. [`Restored::at`] may lie in a millisecond that is only partly archived,
    /// and cannot be requested.
    pub restorable: BTreeMap<String, Timestamp>,
}

/// A keyspace that is restored: its last backup that has all of it, and what came after that.
struct Source<'a> {
    from: &'a str,
    to: &'a str,
    levels: Vec<(&'a Manifest, &'a KeyspaceBackup)>,
    last: &'a KeyspaceBackup,
    at: Timestamp,
    /// The changes after the backup, and the files that hold them.
    archived: Option<(Archived, Files<'a>)>,
    /// The files of the backup.
    files: Files<'a>,
}

/// Restores a backup.
///
/// # Errors
/// If it is not whole, or does not fit; then nothing was written. Or if the cluster fails: then some keys are there, and writing over them
/// completes it.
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
    let there = check_names(client, &manifest, &chosen, options.overwrite).await?;
    let sealed = chosen.keys().filter_map(|from| Some((from, manifest.keyspaces.get(from)?.sealed_for.as_deref()?)));
    let openers: BTreeMap<String, Opener> =
        sealed.map(|(from, tenant)| (from.clone(), Opener::new(client.admin().latest(), tenant))).collect();
    let opener = |from: &str, backup: &KeyspaceBackup| {
        openers.get(from).filter(|opener| opener.is_of(backup.sealed_for.as_deref()))
    };
    let baselines = baselines(target);
    let location = |is_baseline| if is_baseline { &baselines } else { target };
    let mut chains = BTreeMap::new();
    for Selected { backup, .. } in selected.values() {
        if let MapEntry::Vacant(vacant) = chains.entry(backup.key()) {
            let chain = vacant.insert(chain(location(backup.is_baseline), backup.manifest.clone()).await?);
            let wants = |name: &str| selected.get(name).is_some_and(|other| other.backup.key() == backup.key());
            verify_opened(location(backup.is_baseline), chain, wants, opener, progress).await?;
        }
    }
    let mut sources = Vec::new();
    for (from, Selected { backup, at, segments, .. }) in &selected {
        let files = |target| Files { target, opener: openers.get(from) };
        let chain = chains.get(&backup.key()).map(Vec::as_slice).unwrap_or_default();
        let to = chosen.get(from).unwrap_or(from);
        let source = source(chain, (from, to), files(location(backup.is_baseline)))?;
        let archived = Archived::check(files(target), segments.clone(), (source.at, *at)).await?;
        sources.push(Source { at: *at, archived: Some((archived, files(target))), ..source });
    }
    let at = sources.iter().map(|source| source.at).max().unwrap_or_default();
    if let Some(any) = there.any.as_deref() {
        check_clock(&client.keyspace(any), at).await?;
    }
    if !options.is_dry_run {
        if let Some(users) = &options.users {
            users.return_tenants(client, options.overwrite).await?;
        }
        // All of them before the first key: the cluster may refuse a name.
        for source in sources.iter().filter(|source| there.kept(source.to) == Kept::Nothing) {
            let tenant = options.users.as_ref().and_then(|users| users.tenant_of(source.last.keyspace_id));
            let tenant = source.last.sealed_for.as_deref().or(tenant).unwrap_or_default();
            create(client, (source.to, tenant), &source.last.settings).await?;
        }
    }
    progress.begin(sources.iter().flat_map(|source| &source.levels).map(|(_, backup)| backup.bytes).sum());
    let mut restored = Vec::new();
    for source in &sources {
        let keyspace = client.keyspace(source.to);
        let written = if options.is_dry_run {
            copy(source, &Writer::counting(&keyspace, progress).of_backed_up(source.from)).await?
        } else {
            write(client, source, there.kept(source.to), progress).await?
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

fn source<'a>(chain: &'a [Manifest], (from, to): (&'a str, &'a str), files: Files<'a>) -> Result<Source<'a>> {
    let levels: Vec<_> = chain.iter().filter_map(|manifest| Some((manifest, manifest.keyspaces.get(from)?))).collect();
    let missing = || BackupError::damaged(format!("no backup has all of keyspace {from}"));
    let whole = levels.iter().rposition(|(_, keyspace)| !keyspace.is_incremental).ok_or_else(missing)?;
    let levels = levels.get(whole..).unwrap_or_default().to_vec();
    let (manifest, last) = *levels.last().ok_or_else(missing)?;
    Ok(Source { from, to, levels, last, at: manifest.timestamp(), archived: None, files })
}

async fn write(client: &Client, source: &Source<'_>, kept: Kept, progress: &Progress) -> Result<Written> {
    let keyspace = client.keyspace(source.to);
    if kept == Kept::Nothing {
        check_clock(&keyspace, source.at).await?;
    }
    note_origin(client, source).await;
    let writer = Writer::new(&keyspace, progress).of_backed_up(source.from);
    if kept != Kept::Nothing {
        writer.keep_consumers().await?;
    }
    let written = copy(source, &writer).await?;
    if kept != Kept::Settings {
        let settled = client.admin().latest().update_keyspace(source.last.settings.complete(source.to)).await;
        settled.doing(|| format!("set up keyspace {} as it was", source.to))?;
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
    // A restore into an existing keyspace needs no right to manage it, and positions that name their cluster are refused in any case.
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
        let mut parts = parts.buffer_unordered(PARTS);
        while let Some(part) = parts.try_next().await? {
            written.add(part);
        }
    }
    writer.finish().await?;
    Ok(written)
}

async fn write_part(
    files: Files<'_>,
    manifest: &Manifest,
    listed: &PartListing,
    writer: &Writer<'_>,
    is_last: bool,
) -> Result<Written> {
    let name = file(&manifest.id, &listed.file);
    let part = files.read(&name).await?;
    if !is_listed(&part, listed) {
        return Err(BackupError::damaged(format!("{name} {OTHER}")));
    }
    writer.write(part.entries(), is_last).await
}

/// New names by old ones.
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
        return Err(BackupError::refused("two keyspaces would have one name", "give each a name of its own"));
    }
    Ok(chosen)
}

/// What the cluster has of a keyspace before it is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kept {
    Nothing,
    /// A keyspace with the settings that every new one has: they become those of the backup.
    Name,
    /// Somebody has set it up: it stays so.
    Settings,
}

/// The keyspaces of the cluster.
#[derive(Debug, Default)]
struct There {
    /// That are to be written to.
    names: BTreeMap<String, Kept>,
    /// One that can be asked for the time.
    any: Option<String>,
}

impl There {
    fn kept(&self, name: &str) -> Kept {
        self.names.get(name).copied().unwrap_or(Kept::Nothing)
    }
}

/// Looks at the keyspaces that are there already. They must have no keys, unless those may be written over.
async fn check_names(
    client: &Client,
    manifest: &Manifest,
    chosen: &BTreeMap<String, String>,
    overwrite: bool,
) -> Result<There> {
    let listed = client.admin().latest().list_keyspaces(ListKeyspacesRequest {}).await;
    let listed = listed.doing(|| "list keyspaces".to_owned())?.keyspaces;
    let listed: Vec<_> = listed.into_iter().filter_map(|listing| listing.keyspace).collect();
    check_homes(client, manifest, chosen, &listed).await?;
    let mut there = There::default();
    for keyspace in listed {
        let name = keyspace.name.clone();
        let settings = Settings::of(&keyspace);
        if keyspace.keyspace_id != SYSTEM_KEYSPACE.0 && keyspace.state() == KeyspaceState::Ready {
            there.any.get_or_insert_with(|| name.clone());
        }
        let Some((from, _)) = chosen.iter().find(|(_, to)| **to == name) else { continue };
        let elsewhere = format!("--rename {from}=NEW restores it beside");
        if manifest.keyspaces.get(from).is_some_and(|backup| backup.settings.is_range != settings.is_range) {
            return Err(BackupError::refused(format!("keyspace {name} orders its keys in another way"), elsewhere));
        }
        if !overwrite {
            let first = user_keys(&client.keyspace(&name)).keys_only().limit(1).stream().try_next().await;
            if first.doing(|| format!("look into keyspace {name}"))?.is_some() {
                let advice = format!("{elsewhere}, --overwrite writes over the keys that are there");
                return Err(BackupError::refused(format!("keyspace {name} has keys already"), advice));
            }
        }
        there.names.insert(name, if settings.are_usual() { Kept::Name } else { Kept::Settings });
    }
    Ok(there)
}

/// What is sealed goes to its own tenant, and what is not to none that would seal it unasked.
async fn check_homes(
    client: &Client,
    manifest: &Manifest,
    chosen: &BTreeMap<String, String>,
    listed: &[kv_client::latest::admin::Keyspace],
) -> Result<()> {
    let sealed = chosen.iter().filter_map(|(from, to)| {
        let tenant = manifest.keyspaces.get(from)?.sealed_for.as_deref()?;
        Some((from, tenant, listed.iter().find(|keyspace| keyspace.name == *to)))
    });
    let sealed: Vec<_> = sealed.collect();
    if sealed.is_empty() {
        return Ok(());
    }
    let tenants = tenants(client).await?;
    sealed.into_iter().try_for_each(|(from, tenant, there)| check_home(from, tenant, &tenants, there))
}

/// A new keyspace of a tenant, or of none, whose shards have leaders. What is set once its keys are there is [`Settings::complete`].
///
/// # Errors
/// If the cluster refuses it, or does not have its shards ready in time.
pub async fn create(client: &Client, (name, tenant): (&str, &str), settings: &Settings) -> Result<()> {
    let admin = client.admin().latest();
    let request = CreateKeyspaceRequest { tenant: tenant.to_owned(), ..settings.create(name) };
    admin.create_keyspace(request).await.doing(|| format!("create keyspace {name}"))?;
    let until = Instant::now() + READY;
    loop {
        let listed = admin.list_keyspaces(ListKeyspacesRequest {}).await.doing(|| "list keyspaces".to_owned())?;
        let mut keyspaces = listed.keyspaces.into_iter().filter_map(|listing| listing.keyspace);
        if keyspaces.any(|keyspace| keyspace.name == name && keyspace.state() == KeyspaceState::Ready) {
            return Ok(());
        }
        if Instant::now() > until {
            let why = format!("the shards of keyspace {name} are not ready after {READY:?}");
            return Err(BackupError::refused(why, "kvctl doctor says what holds them up"));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Versions never go back: whoever has seen the old ones would take new values for older.
async fn check_clock(keyspace: &Keyspace, at: Timestamp) -> Result<()> {
    let doing = || format!("ask keyspace {} for its time", keyspace.name());
    let now = keyspace.snapshot().keep(Duration::from_millis(1)).await.doing(doing)?.timestamp();
    if now > at {
        return Ok(());
    }
    let behind = Duration::from_millis(at.millis().saturating_sub(now.millis()));
    let why = format!("this cluster's clocks are {behind:?} behind the backup");
    Err(BackupError::refused(why, "set them right, or wait as long"))
}
