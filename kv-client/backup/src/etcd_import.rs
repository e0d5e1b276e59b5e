//! Loads the keys of an etcd snapshot into an unused etcd keyspace, with the mechanisms of a restore.
//!
//! The steps are: close the keyspace to etcd clients, write a marker, write the keys, open the keyspace, and remove the
//! marker. Opening raises the revisions and compacts.
//!
//! Invariants:
//! - a marker in an open keyspace means that all keys were written, so a repeated import never overwrites what clients
//!   wrote afterwards;
//! - an import closes and opens the keyspace only in the etcd generation in which it has inspected the keyspace.
//!
//! Not here: reading and validating the snapshot (kv-dumps, kvctl).

use std::time::Duration;

use futures::TryStreamExt as _;
use kv_client::latest::bulk::Limiter;
use kv_client::latest::changefeed::barrier_timestamp;
use kv_client::latest::data::KeyValue;
use kv_client::latest::{EtcdRevisions, etcd_revisions};
use kv_client::{Client, Keyspace};
use kv_proto::etcd::{LEASE_SECONDS_MAX, RAISE_PER_MS, raised_revision};
use kv_proto::ids::LeaseId;
use tokio::time::{Instant, sleep};

use crate::copy::stored_entry;
use crate::error::{BackupError, ErrorContext as _, Result, keyspace_not_found};
use crate::etcd::{SeenKeyspace, accepts_copies, begin_restore, end_restore, taken_over};
use crate::keyspaces::{is_recreated, serving};
pub use crate::leases::LeaseTtls;
use crate::leases::NewLeases;
use crate::part::Entry;
use crate::progress::Progress;
use crate::resume::{Marker, Markers, Origin, SourceState};
use crate::write::{WRITE_TIMEOUT, Writer};

/// How long the keyspace's leader may take to learn that the keyspace was closed or opened.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(60);
const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(50);

const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The revision of a keyspace that was never written.
const FIRST_REVISION: i64 = 1;

/// Ends the source's name in the marker of an import that keeps lease ids. Release e55afe38 then refuses to resume that
/// import: it would move the keys to new leases, and leave the original leases alive.
const KEEPS_LEASES: &str = "-leases";

/// Identifies a sequence of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint {
    /// The number of entries.
    pub entries: u64,
    checksum: u32,
}

impl Fingerprint {
    /// Adds the next entry.
    pub fn add(&mut self, entry: &Entry) {
        let parts: [&[u8]; 3] = [&entry.key, &entry.lease_id.to_le_bytes(), &entry.value];
        self.checksum = parts.into_iter().fold(self.checksum, crc32c::crc32c_append);
        self.entries += 1;
    }
}

/// The snapshot to import.
#[derive(Debug)]
pub struct Source {
    /// The command that repeats the import.
    pub command: String,
    /// The revision of etcd when it saved the snapshot.
    pub revision: i64,
    /// Covers all entries, as they will be written.
    pub fingerprint: Fingerprint,
    /// All leases, with their granted TTLs.
    pub leases: LeaseTtls,
}

/// What an import finds in its keyspace.
#[derive(Debug)]
struct Found {
    /// `None` if the keyspace is closed to etcd clients.
    revision: Option<i64>,
    /// Whether there are neither keys nor leases.
    is_empty: bool,
    marker: Option<Marker>,
}

/// How far earlier attempts have come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Unused,
    Closed,
    Opened,
}

impl Found {
    async fn read(keyspace: &Keyspace, markers: &mut Markers<'_>) -> Result<Self> {
        let first = keyspace.scan().keys_only().limit(1).stream().try_collect::<Vec<_>>().await;
        let is_empty = first.doing(|| format!("check whether keyspace {} is empty", keyspace.name()))?.is_empty();
        // A concurrent import closes, marks and writes, so the reads are in the opposite order.
        let marker = markers.read(keyspace.name()).await?;
        Ok(Self { revision: revision(keyspace).await?, is_empty, marker })
    }

    fn stage(&self, name: &str, wanted: &SourceState) -> Result<Stage> {
        let recreate = format!(
            "import into a new keyspace. To discard this one, run `kvctl keyspace delete {name}`, create it again, and \
             repeat its grants"
        );
        let content = |SourceState { cluster_id, keyspace_id, at }: &SourceState| {
            (cluster_id.trim_end_matches(KEEPS_LEASES).to_owned(), *keyspace_id, *at)
        };
        match (&self.marker, self.revision) {
            (Some(marker), Some(_)) if content(&marker.state) == content(wanted) => Ok(Stage::Opened),
            (Some(marker), None) if content(&marker.state) == content(wanted) => Ok(Stage::Closed),
            (Some(Marker { origin, .. }), _) => {
                let why = format!("keyspace {name} holds an unfinished import or restore of other data");
                let command = if origin.command.is_empty() { "kvctl backup restore" } else { &origin.command };
                Err(BackupError::refused(why, format!("finish it with `{command}`, or {recreate}")))
            }
            (None, _) if !self.is_empty => {
                Err(BackupError::refused(format!("keyspace {name} is not empty: it has keys or leases"), recreate))
            }
            (None, None) => Ok(Stage::Closed),
            (None, Some(FIRST_REVISION)) => Ok(Stage::Unused),
            (None, Some(revision)) => {
                let why = format!("keyspace {name} is empty, but may be in use: it is at revision {revision}");
                Err(BackupError::refused(why, recreate))
            }
        }
    }
}

/// An import that its keyspace can accept.
#[derive(Debug)]
pub struct Import<'a> {
    client: &'a Client,
    keyspace: Keyspace,
    seen: SeenKeyspace,
    markers: Markers<'a>,
    marker: Marker,
    stage: Stage,
    /// The rows of the leases that keep their ids, until they are written.
    lease_rows: Vec<Entry>,
    /// Set if the cluster is too old to keep lease ids.
    new_leases: Option<NewLeases>,
    limiter: Limiter,
}

impl<'a> Import<'a> {
    /// Inspects the etcd keyspace `name`, and changes nothing.
    ///
    /// # Errors
    /// If the keyspace was used for other data, its revisions would not exceed the source's, or the cluster fails.
    pub async fn check(client: &'a Client, name: &str, source: Source) -> Result<Self> {
        let listed = serving(client).await?.into_iter().find(|keyspace| keyspace.name == name);
        let listed = listed.ok_or_else(|| keyspace_not_found(name)).doing(|| "import".to_owned())?;
        let Fingerprint { entries, checksum } = source.fingerprint;
        let id = format!("etcd-{entries}-{checksum:08x}");
        let at = source.revision.cast_unsigned();
        // With the destination's id, the marker cannot vouch for a keyspace that replaces it.
        let state = SourceState { cluster_id: id.clone(), keyspace_id: listed.keyspace_id, at };
        let keyspace = client.keyspace(name);
        let mut markers = Markers::new(client);
        let mut found = Found::read(&keyspace, &mut markers).await?;
        // A keyspace with the name of a deleted one starts at a raised revision.
        if listed.etcd.is_some_and(|etcd| etcd.generation != 0)
            && revisions(&keyspace).await?.is_some_and(|revisions| revisions.compacted == Some(revisions.current))
        {
            found.revision = found.revision.and(Some(FIRST_REVISION));
        }
        let stage = found.stage(name, &state)?;
        let now = barrier_timestamp(&keyspace).await.doing(|| format!("read the time of keyspace {name}"))?;
        check_revision(source.revision, raised_revision(now))?;
        let origin = Origin { command: source.command, backup_id: id, timestamp: None };
        let mut marker = Marker { origin, state, ..Marker::default() };
        let (lease_rows, new_leases) = if accepts_copies(client).await? {
            marker.state.cluster_id.push_str(KEEPS_LEASES);
            (source.leases.into_iter().map(|(id, ttl)| lease_row(LeaseId(id), ttl)).collect(), None)
        } else {
            (Vec::new(), Some(NewLeases::new(source.leases)))
        };
        Ok(Self {
            client,
            keyspace,
            seen: SeenKeyspace::of(&listed),
            markers,
            marker,
            stage,
            lease_rows,
            new_leases,
            limiter: Limiter::new(WRITE_TIMEOUT),
        })
    }

    /// Returns whether an interrupted attempt has written all keys and opened the keyspace. The caller must then skip
    /// [`Self::write`].
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.stage == Stage::Opened
    }

    /// Closes the keyspace to etcd clients, unless it is loaded.
    ///
    /// # Errors
    /// If a client has written to the keyspace since the check, or the cluster fails.
    pub async fn begin(&mut self) -> Result<()> {
        let name = self.keyspace.name();
        if !self.is_loaded() {
            // A node of release 0.1.1 or earlier would close the keyspace without a condition.
            self.check_not_taken_over().await?;
            begin_restore(self.client, name, self.seen).await?;
            self.await_leader(false).await?;
            let found = Found::read(&self.keyspace, &mut self.markers).await?;
            if self.stage == Stage::Unused && !found.is_empty && found.marker.is_none() {
                // A client wrote just before the keyspace closed, so the import is refused.
                end_restore(self.client, name, self.seen).await?;
            }
            self.stage = found.stage(name, &self.marker.state)?;
        }
        self.markers.mark(vec![(name.to_owned(), self.marker.clone())], [].into()).await
    }

    /// Writes entries, whose lease ids are those of the source.
    ///
    /// # Errors
    /// If another import has taken the keyspace over, or the cluster fails.
    pub async fn write(&mut self, mut entries: Vec<Entry>) -> Result<()> {
        self.confirm().await?;
        if let Some(leases) = &self.new_leases {
            leases.attach(&self.keyspace, &self.limiter, &mut entries).await?;
        }
        let progress = Progress::new(None);
        let writer = Writer::new(&self.keyspace, &progress).copying_etcd(self.new_leases.is_none());
        let writer = writer.limited_by(self.limiter.clone());
        tokio::select! {
            written = writer.put_all(entries) => written,
            error = self.await_takeover() => Err(error),
        }
    }

    /// Writes the leases, opens the keyspace, and returns its revision.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn finish(mut self) -> Result<i64> {
        if !self.is_loaded() {
            let lease_rows = std::mem::take(&mut self.lease_rows);
            self.write(lease_rows).await?;
            self.confirm().await?;
            end_restore(self.client, self.keyspace.name(), self.seen).await?;
        }
        let revision = self.await_leader(true).await?;
        if is_recreated(self.client, self.keyspace.name(), self.marker.state.keyspace_id).await? {
            return Err(taken_over(self.keyspace.name()));
        }
        self.markers.finish().await?;
        Ok(revision.unwrap_or_default())
    }

    /// Checks that the keyspace is still the same, closed, and this import's.
    async fn confirm(&mut self) -> Result<()> {
        let name = self.keyspace.name();
        self.check_not_taken_over().await?;
        if revision(&self.keyspace).await?.is_some() {
            return Err(taken_over(name));
        }
        self.markers.enter(name).await
    }

    async fn check_not_taken_over(&self) -> Result<()> {
        let name = self.keyspace.name();
        let keyspaces = serving(self.client).await?;
        if keyspaces.iter().any(|current| current.name == name && self.seen.is_outdated_by(current)) {
            return Err(taken_over(name));
        }
        Ok(())
    }

    /// Returns once another command has replaced or opened the keyspace. Writes do not notice: an open keyspace answers
    /// "not ready", which they retry until their timeout.
    async fn await_takeover(&self) -> BackupError {
        loop {
            sleep(TAKEOVER_POLL_INTERVAL).await;
            // The writes report other errors.
            if let Err(error @ BackupError::Refused { .. }) = self.check_not_taken_over().await {
                return error;
            }
        }
    }

    /// Waits until the leader serves etcd clients, or refuses them. Returns the revision that it serves.
    async fn await_leader(&self, is_open: bool) -> Result<Option<i64>> {
        let deadline = Instant::now() + CATALOG_TIMEOUT;
        while Instant::now() < deadline {
            let revision = revision(&self.keyspace).await?;
            if revision.is_some() == is_open {
                return Ok(revision);
            }
            if !is_open {
                self.check_not_taken_over().await?;
            }
            sleep(CATALOG_POLL_INTERVAL).await;
        }
        let name = self.keyspace.name();
        let why = format!("the leader of keyspace {name} has an outdated catalog after {CATALOG_TIMEOUT:?}");
        Err(BackupError::refused(why, "run `kvctl doctor` to find the cause, and repeat the import"))
    }
}

fn lease_row(id: LeaseId, ttl: Duration) -> Entry {
    let seconds = ttl.as_secs().clamp(1, LEASE_SECONDS_MAX.cast_unsigned());
    stored_entry(KeyValue::etcd_lease(id, seconds * 1000), 0)
}

async fn revisions(keyspace: &Keyspace) -> Result<Option<EtcdRevisions>> {
    etcd_revisions(keyspace).await.doing(|| format!("read the revision of keyspace {}", keyspace.name()))
}

async fn revision(keyspace: &Keyspace) -> Result<Option<i64>> {
    Ok(revisions(keyspace).await?.map(|revisions| revisions.current))
}

/// Refuses a source whose clients may remember revisions that a raise to `raised` would not compact.
fn check_revision(source: i64, raised: i64) -> Result<()> {
    // A watcher resumes at the next revision.
    let excess = source.saturating_add(1).saturating_sub(raised);
    if excess < 0 {
        return Ok(());
    }
    let seconds = excess / (1000 * RAISE_PER_MS) + 1;
    let why = format!("the snapshot is at revision {source}, but the keyspace's revision can only rise to {raised}");
    let advice = format!(
        "wait {seconds} s and repeat the import, because that limit rises with the cluster's clock. If that is too \
         long, check the clock, or copy the keys with `etcdctl make-mirror`, and restart every client"
    );
    Err(BackupError::refused(why, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_accepts_only_an_unused_keyspace_or_its_own_unfinished_work() {
        let state = |at| SourceState { at, ..SourceState::default() };
        let stage = |revision, is_empty, marked: Option<u64>| {
            let marker = marked.map(|at| Marker { state: state(at), ..Marker::default() });
            Found { revision, is_empty, marker }.stage("store", &state(7)).ok()
        };
        assert_eq!(stage(Some(1), true, None), Some(Stage::Unused));
        assert_eq!([stage(None, true, None), stage(None, false, Some(7))], [Some(Stage::Closed); 2]);
        assert_eq!(stage(Some(900), false, Some(7)), Some(Stage::Opened));
        assert_eq!([stage(Some(1), false, None), stage(Some(3), true, None), stage(None, false, None)], [None; 3]);
        assert_eq!([stage(None, false, Some(8)), stage(Some(900), false, Some(8))], [None; 2]);
    }

    #[test]
    fn an_import_resumes_whether_or_not_the_earlier_one_kept_lease_ids() {
        let state = |name: &str| SourceState { cluster_id: name.to_owned(), ..SourceState::default() };
        for (marked, wanted) in [("etcd-1-0a", "etcd-1-0a-leases"), ("etcd-1-0a-leases", "etcd-1-0a")] {
            let marker = Some(Marker { state: state(marked), ..Marker::default() });
            let found = Found { revision: None, is_empty: false, marker };
            assert_eq!(found.stage("store", &state(wanted)).ok(), Some(Stage::Closed));
        }
    }

    #[test]
    fn the_revision_after_the_snapshot_must_be_below_the_raised_one() {
        let accepted = [1, 998, 999, 1000, i64::MAX].map(|source| check_revision(source, 1000).is_ok());
        assert_eq!(accepted, [true, true, false, false, false]);
    }
}
