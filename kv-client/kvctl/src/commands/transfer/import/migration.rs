//! Imports an etcd snapshot into an etcd keyspace, so that the clients of etcd can continue there.
//!
//! The snapshot is read three times: to validate it, to write its permanent keys, and to write its leased keys.
//!
//! Invariants: nothing changes unless the keyspace can hold every key; the keyspace opens only if the written entries
//! are the validated ones.
//!
//! Not here: closing and opening the keyspace (kv-backup, `etcd_import`); imports into other keyspaces (`dump`).

use std::path::Path;

use bytes::Bytes;
use kv_backup::error::BackupError;
use kv_backup::etcd_import::{Fingerprint, Import, Source};
use kv_backup::part::Entry;
use kv_client::latest::etcd_revisions;
use kv_dumps::{DumpError, etcd};
use kv_proto::etcd::{VALUE_BYTES_MAX, is_hidden};
use kv_view::human;
use tokio::task::spawn_blocking;

use super::dump::{NO_CHECKSUM, left_out_of_etcd, unreadable};
use super::load::WriteCounts;
use super::report::InputStats;
use super::skipped::with_key;
use crate::commands::backup::target::{failed, quoted};
use crate::context::Context;
use crate::io::batch_format::{usable_key, within};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;

/// The memory of the entries that are read, and then written, together.
const CHUNK_BYTES: usize = 16 << 20;

const REPEAT_HINT: &str = "the keyspace refuses etcd clients until the import is complete: repeat the same command";

/// The options of an import into an etcd keyspace.
pub(super) struct Migration<'a> {
    pub(super) file: &'a Path,
    pub(super) prefix: Bytes,
    pub(super) is_dry_run: bool,
}

impl Migration<'_> {
    /// Returns a command that repeats the import from any directory.
    fn command(&self, keyspace: &str) -> String {
        let file = std::path::absolute(self.file).unwrap_or_else(|_| self.file.to_owned());
        let mut words = vec![format!("kvctl -k {} import", quoted(keyspace)), quoted(&file.to_string_lossy())];
        if !self.prefix.is_empty() {
            words.push(format!("--key-encoding hex --prefix {}", hex::encode(&self.prefix)));
        }
        words.join(" ")
    }

    /// Reads the file on another thread, so that signals and connections are still served.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, DumpError> + Send + 'static,
    ) -> Result<T, Failure> {
        let result = spawn_blocking(read).await.unwrap_or_else(|error| Err(DumpError::Io(error.into())));
        result.map_err(|error| unreadable(self.file, error))
    }
}

/// Reads a snapshot's entries in the form in which they are written.
struct Snapshot {
    reader: etcd::Reader,
    prefix: Bytes,
    /// Covers the entries since the start of the file.
    fingerprint: Fingerprint,
    /// The entries that were read last. Empty at the end of the file.
    chunk: Vec<Entry>,
}

impl Snapshot {
    fn read_chunk(mut self) -> Result<Self, DumpError> {
        self.chunk.clear();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES
            && let Some(etcd::LiveKey { key, value, create_revision, version, lease }) = self.reader.next_key()?
        {
            let entry = Entry {
                key: [&self.prefix[..], &key[..]].concat().into(),
                // The reader's value would keep its whole page in memory.
                value: Bytes::copy_from_slice(&value),
                lease_id: lease.map_or(0, |lease| lease.id.cast_unsigned()),
                create_revision,
                etcd_version: version,
                ..Entry::default()
            };
            bytes += entry.bytes() + size_of::<Entry>();
            self.fingerprint.add(&entry);
            self.chunk.push(entry);
        }
        Ok(self)
    }

    fn read_first_chunk(mut self) -> Result<Self, DumpError> {
        self.reader.rewind();
        self.fingerprint = Fingerprint::default();
        self.read_chunk()
    }
}

impl Context {
    /// Returns whether the command's keyspace is an etcd keyspace. A dry run also works without a cluster.
    pub(super) async fn is_etcd_destination(&self, is_dry_run: bool) -> Result<bool, Failure> {
        let listed = match self.keyspaces().await {
            Err(failure) if failure.exit == Exit::Unavailable && is_dry_run => {
                self.output.note("the cluster is unavailable, so the snapshot is checked for an ordinary keyspace");
                return Ok(false);
            }
            listed => listed.unwrap_or_default(),
        };
        let mut keyspaces = listed.into_iter().filter_map(|listing| listing.keyspace);
        if let Some(keyspace) = keyspaces.find(|keyspace| keyspace.name == self.global.keyspace) {
            return Ok(keyspace.etcd.is_some());
        }
        // An ordinary import needs no permission to list keyspaces, and reports other errors itself.
        match etcd_revisions(&self.here()).await.map_err(|error| error.read("import")) {
            Err(failure) if failure.exit == Exit::Unavailable => Err(failure),
            read => Ok(matches!(read, Ok(Some(_)))),
        }
    }

    /// Runs the import, and prints its result.
    pub(super) async fn migrate(&self, migration: &Migration<'_>) -> Result<Exit, Failure> {
        let name = &self.global.keyspace;
        let (snapshot, mut stats) = self.validate_snapshot(migration).await?;
        if stats.faults > 0 {
            self.output.note("delete these keys in etcd or change them, and save another snapshot");
            return self.show_validation(&stats, migration.is_dry_run);
        }
        let source = Source {
            command: migration.command(name),
            revision: snapshot.reader.revision(),
            fingerprint: snapshot.fingerprint,
            leases: snapshot.reader.leases().map(|(id, ttl)| (id.cast_unsigned(), ttl)).collect(),
        };
        let mut import = Import::check(&self.client, name, source).await.map_err(failed)?;
        if let Some(warning) = self.quota_warning(stats.bytes).await {
            self.output.alert(&format!("warning: {warning}"));
            stats.warnings.push(warning);
        }
        if migration.is_dry_run {
            return self.show_validation(&stats, true);
        }
        self.if_stopped(Failure::interrupted("interrupted").advise(REPEAT_HINT));
        import.begin().await.map_err(unfinished)?;
        let done = if import.is_loaded() {
            WriteCounts { written: 0, existed: stats.entries }
        } else {
            self.output.note(&format!("keyspace {name} refuses etcd clients until the import is complete"));
            self.write_snapshot(migration, snapshot, &stats, &mut import).await?;
            WriteCounts { written: stats.entries, existed: 0 }
        };
        stats.revision = Some(import.finish().await.map_err(unfinished)?);
        self.show_import_result(&stats, done)
    }

    /// Returns a warning if the entries exceed the space quota of the keyspace's tenant.
    async fn quota_warning(&self, bytes: u64) -> Option<String> {
        let catalog = self.catalog().await.ok()?;
        let keyspace = catalog.keyspaces.iter().find(|keyspace| keyspace.name == self.global.keyspace)?;
        let tenant = catalog.tenants.iter().find(|tenant| tenant.tenant_id == keyspace.tenant_id)?;
        (tenant.bytes != 0 && bytes > tenant.bytes).then(|| {
            format!(
                "the entries have {}, but the space quota of tenant {name} is {}. The keyspace will refuse \
                 writes with NOSPACE: raise the quota with `kvctl tenant update {name} --bytes SIZE`",
                human::size(bytes),
                human::size(tenant.bytes),
                name = tenant.name
            )
        })
    }

    async fn validate_snapshot(&self, migration: &Migration<'_>) -> Result<(Snapshot, InputStats), Failure> {
        let progress = Progress::endless(&self.output);
        let file = migration.file.to_owned();
        let mut snapshot = Snapshot {
            reader: migration.read(move || etcd::open(&file)).await?,
            prefix: migration.prefix.clone(),
            fingerprint: Fingerprint::default(),
            chunk: Vec::new(),
        };
        let mut stats = InputStats::default();
        snapshot = migration.read(move || snapshot.read_first_chunk()).await?;
        while !snapshot.chunk.is_empty() {
            for entry in &snapshot.chunk {
                if let Err(why) = check(entry, snapshot.reader.revision()) {
                    stats.note(&Failure::usage(with_key(&entry.key, &why)));
                    continue;
                }
                stats.entries += 1;
                stats.bytes += entry.bytes() as u64;
                stats.expiring += u64::from(entry.lease_id != 0);
            }
            progress.set(stats.entries, format!("checking: {}", human::entries(stats.entries)));
            snapshot = migration.read(move || snapshot.read_chunk()).await?;
        }
        drop(progress);
        stats.warnings.extend((!snapshot.reader.summary().has_checksum).then(|| NO_CHECKSUM.to_owned()));
        stats.warnings.iter().for_each(|warning| self.output.note(warning));
        stats.left_out = left_out_of_etcd(&snapshot.reader).into();
        stats.left_out.descriptions.iter().for_each(|what| self.output.note(&format!("not imported: {what}")));
        self.output.note(&format!(
            "the snapshot is at revision {}, and has {} with {}",
            snapshot.reader.revision(),
            human::count(snapshot.reader.leases().count(), "lease"),
            human::entries(stats.expiring)
        ));
        Ok((snapshot, stats))
    }

    async fn write_snapshot(
        &self,
        migration: &Migration<'_>,
        mut snapshot: Snapshot,
        stats: &InputStats,
        import: &mut Import<'_>,
    ) -> Result<(), Failure> {
        let progress = Progress::share(&self.output, stats.entries);
        let validated = snapshot.fingerprint;
        let repeat = |failure: Failure| failure.advise(REPEAT_HINT);
        let mut written = 0;
        for is_leased in [false, true] {
            if is_leased && stats.expiring == 0 {
                break;
            }
            snapshot = migration.read(move || snapshot.read_first_chunk()).await.map_err(repeat)?;
            while !snapshot.chunk.is_empty() {
                let mut entries = std::mem::take(&mut snapshot.chunk);
                entries.retain(|entry| (entry.lease_id != 0) == is_leased);
                if !entries.is_empty() {
                    written += entries.len() as u64;
                    import.write(entries).await.map_err(unfinished)?;
                    progress.set(written, human::entries(written));
                }
                snapshot = migration.read(move || snapshot.read_chunk()).await.map_err(repeat)?;
            }
            if snapshot.fingerprint != validated {
                let failure = Failure::usage(format!("{} changed during the import", migration.file.display()));
                return Err(failure.advise("import a file from `etcdctl snapshot save` into a new keyspace"));
            }
        }
        Ok(())
    }
}

/// Returns why an etcd keyspace cannot hold an entry of a snapshot at this revision.
fn check(entry: &Entry, revision: i64) -> Result<(), String> {
    usable_key(entry.key.clone())?;
    if is_hidden(&entry.key) {
        return Err("the name is reserved for kv's leases and replication".to_owned());
    }
    let Entry { create_revision, etcd_version, .. } = *entry;
    if !(1..=revision).contains(&create_revision) || etcd_version < 1 {
        return Err(format!("its create_revision {create_revision} or its version {etcd_version} is impossible"));
    }
    within(VALUE_BYTES_MAX, "value", &entry.value)
}

/// Converts an error that may have left the keyspace closed.
fn unfinished(error: BackupError) -> Failure {
    let has_advice = matches!(error, BackupError::Refused { .. });
    let failure = failed(error);
    if has_advice || failure.is_access_denied() { failure } else { failure.advise(REPEAT_HINT) }
}
