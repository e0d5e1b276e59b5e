//! This node's copy of the newest known catalog (the cluster metadata), cached in a file across restarts.
//!
//! Invariants: the view never returns to an older version. The file is written before the view is published, so after a
//! crash the node's view is at least as new as any that it has acted on. The exception is a hung disk, which must not keep
//! routes and revoked permissions from the node's clients: the view is then ahead of the file, and whatever must survive a
//! crash goes by [`CurrentCatalog::saved_version`].
//!
//! Not here: fetching newer catalogs (`node::follow`), finding nodes whose address changed
//! (`cluster::membership::members`).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use kv_node_base::data_path::DataPath;
use kv_node_base::identity::IdentityError;
use kv_node_base::log;
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::Catalog;
use kv_proto::pb::raft::v1::{CatalogDifference, FetchCatalogRequest, FetchCatalogResponse};
use prost::Message as _;
use tokio::sync::watch;

use super::cache_file::{CacheFile, CatalogCipher};
use super::difference::{self, ChangeHistory, EncodedCatalog};
use super::records::RecordKey;
use super::split_children::SplitChild;
use super::view::{CatalogView, ViewError};
use kv_raft::blocking::{BlockingTask, spawn_blocking};
use kv_raft::failpoint;

/// Length of the checksum before the records.
const CHECKSUM_BYTES: usize = 4;

/// A write of the cache file that has started and has not been seen to end.
type RunningWrite = Option<BlockingTask<Result<(), IdentityError>>>;

/// The node's shared catalog view and its cache file.
pub struct CurrentCatalog {
    view: Arc<ArcSwap<CatalogView>>,
    version: watch::Sender<u64>,
    file: CacheFile,
    /// Serializes the publication of new versions, and the writes of the file.
    publishing: tokio::sync::Mutex<RunningWrite>,
    saved_version: AtomicU64,
    is_disk_hung: watch::Sender<bool>,
    /// The recent changes up to the current view. The lock also serializes read-modify-write updates of the view.
    history: parking_lot::Mutex<ChangeHistory>,
    is_stuck: AtomicBool,
    /// See [`Self::is_unverified`].
    is_unverified: AtomicBool,
}

/// Why a catalog was not published.
#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error("this version is already known")]
    Known,
    #[error("the delta does not apply to this node's catalog")]
    DeltaMismatch,
    #[error(transparent)]
    Unusable(#[from] ViewError),
    #[error(transparent)]
    NotSaved(#[from] IdentityError),
    #[error(transparent)]
    Stopped(#[from] tokio::task::JoinError),
}

/// A newer catalog, indexed and encoded.
struct PreparedCatalog {
    view: CatalogView,
    changed: Vec<RecordKey>,
    checksum: u32,
    /// The content of the cache file.
    content: Vec<u8>,
}

impl CurrentCatalog {
    /// Loads the cache file if it exists. A corrupt file is ignored, since the catalog itself is stored in shard 1.
    pub fn open_with(file: DataPath, is_secured: bool, cipher: Arc<dyn CatalogCipher>) -> Result<Self, IdentityError> {
        let file = CacheFile { path: file, cipher };
        let (view, checksum) = match file.read()?.map(|bytes| decode(&bytes)) {
            Some(Ok(known)) => known,
            Some(Err(why)) => {
                log::warn!(file = %file.path, why, "the cached catalog is not readable; it will be fetched again");
                (CatalogView::unknown(is_secured), 0)
            }
            None => (CatalogView::unknown(is_secured), 0),
        };
        let (version, _) = watch::channel(view.version());
        let history = parking_lot::Mutex::new(ChangeHistory::none(view.version(), checksum));
        let has_keys = view.policies().tenants().any(|tenant| tenant.is_sealed && !tenant.is_erased);
        let saved_version = AtomicU64::new(view.version());
        let view = Arc::new(ArcSwap::from_pointee(view));
        Ok(Self {
            view,
            version,
            file,
            publishing: tokio::sync::Mutex::default(),
            saved_version,
            is_disk_hung: watch::Sender::default(),
            history,
            is_stuck: AtomicBool::new(false),
            is_unverified: AtomicBool::new(has_keys),
        })
    }

    /// Opens a cache file that is never encrypted. For tests, also those of other crates.
    #[doc(hidden)]
    pub fn open(file: impl Into<DataPath>, is_secured: bool) -> Result<Self, IdentityError> {
        Self::open_with(file.into(), is_secured, Arc::new(super::cache_file::Plaintext))
    }

    /// Rewrites the cache file with the active storage key.
    pub async fn reencrypt(&self) -> io::Result<()> {
        let mut running = self.publishing.lock().await;
        let file = self.file.clone();
        write_in_turn(&mut running, move || file.reencrypt()).await?.map_err(io::Error::other)
    }

    /// Returns the version with which the node would restart. It is older than the view only after the disk has hung.
    #[must_use]
    pub fn saved_version(&self) -> u64 {
        self.saved_version.load(Ordering::Acquire)
    }

    /// Sets whether newer catalogs are published without waiting for the file.
    pub fn set_disk_hung(&self, is_hung: bool) {
        self.is_disk_hung.send_replace(is_hung);
    }

    /// Saves a view that was published while the disk hung. Does nothing while the disk still hangs.
    pub async fn save_published(&self) {
        if self.saved_version() >= self.view.load().version() || *self.is_disk_hung.borrow() {
            return;
        }
        let mut running = self.publishing.lock().await;
        let view = self.load();
        let saved = async {
            let catalog = view.shared_catalog();
            let encoded = spawn_blocking(move || file_content(&EncodedCatalog::new(Catalog::clone(&catalog))));
            self.save(&mut running, &view, encoded.await?).await
        };
        match saved.await {
            // Wake the subscribers that wait for the saved version.
            Ok(()) => self.version.send_modify(|_| {}),
            Err(error) => log::debug!(%error, "the published catalog is still not saved"),
        }
    }

    /// Writes the file. Returns early if the disk hangs, and leaves the write in `running`.
    async fn save(&self, running: &mut RunningWrite, view: &CatalogView, content: Vec<u8>) -> Result<(), PublishError> {
        let (file, catalog) = (self.file.clone(), view.shared_catalog());
        let write = write_in_turn(running, move || {
            failpoint!("catalog.write");
            file.write(&catalog, content)?;
            failpoint!("catalog.written");
            Ok(())
        });
        let mut is_hung = self.is_disk_hung.subscribe();
        tokio::select! {
            biased;
            () = async { drop(is_hung.wait_for(|is_hung| *is_hung).await) } => {}
            written = write => {
                written??;
                self.saved_version.store(view.version(), Ordering::Release);
            }
        }
        Ok(())
    }

    /// Returns the shared pointer to the newest view.
    #[must_use]
    pub fn view(&self) -> &Arc<ArcSwap<CatalogView>> {
        &self.view
    }

    /// The newest view.
    #[must_use]
    pub fn load(&self) -> Arc<CatalogView> {
        self.view.load_full()
    }

    /// Returns whether the last newer catalog could not be saved or used, as on a full disk.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Relaxed)
    }

    /// Returns whether the cache file had encrypted tenants, and the node has yet to ask its peers for a newer catalog.
    /// Such a tenant may have been erased while the node was down.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        self.is_unverified.load(Ordering::Acquire)
    }

    /// Records that the node has asked its peers for a newer catalog.
    pub fn set_verified(&self) {
        self.is_unverified.store(false, Ordering::Release);
    }

    /// Returns a receiver that is notified of each new version.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Records a node's current address, which the catalog may not have yet. The address is not persisted.
    pub fn found(&self, node: NodeId, address: &str) {
        let _alone = self.history.lock();
        let Some(view) = self.view.load().with_moved(node, address) else { return };
        self.view.store(Arc::new(view));
        log::info!(%node, address, "found a node at a different address than the catalog lists");
    }

    /// Adds shards that local replicas have split off to the view, until the catalog lists them.
    pub fn add_split_children(&self, split_children: Vec<SplitChild>) {
        self.overlay(|view| view.with_split_children(split_children));
    }

    /// Shows splits whose actions are lost. See [`CatalogView::with_lost_splits`].
    pub fn add_lost_splits(&self, splits: &[SplitChild]) {
        self.overlay(|view| view.with_lost_splits(splits));
    }

    fn overlay(&self, change: impl FnOnce(&CatalogView) -> Option<CatalogView>) {
        {
            let _alone = self.history.lock();
            let Some(view) = change(&self.load()) else { return };
            self.view.store(Arc::new(view));
        }
        // Wake the view's subscribers, although the version is unchanged.
        self.version.send_modify(|_| {});
    }

    /// Returns the response to another node's fetch: nothing if that node is up to date, a delta if it accepts one and
    /// the changes are still known, and otherwise the full catalog.
    #[must_use]
    pub fn answer(&self, asked: &FetchCatalogRequest) -> FetchCatalogResponse {
        let changes = self.history.lock();
        let view = self.load();
        if view.version() <= asked.have_version {
            return FetchCatalogResponse::default();
        }
        let since = || changes.since(asked.have_version, view.catalog());
        let difference = asked.takes_difference.then(since).flatten();
        let catalog = difference.is_none().then(|| view.catalog().clone());
        FetchCatalogResponse { catalog, difference, ..Default::default() }
    }

    /// Publishes a catalog if it is newer. Returns whether it was published.
    pub async fn publish(&self, catalog: Catalog) -> bool {
        self.publish_with(catalog.version, |_| Some(EncodedCatalog::new(catalog))).await.is_ok()
    }

    /// Applies a delta if it is newer. Returns false if the delta does not apply, and the full catalog is needed.
    pub async fn advance(&self, difference: CatalogDifference) -> bool {
        let version = difference.changed.as_ref().map_or(u64::MAX, |changed| changed.version);
        let taken = self.publish_with(version, |known| difference::apply(known, difference)).await;
        !matches!(taken, Err(PublishError::DeltaMismatch))
    }

    /// Publishes the catalog that `make` derives from the current one, if `version` is newer.
    async fn publish_with<F>(&self, version: u64, make: F) -> Result<(), PublishError>
    where
        F: FnOnce(&Catalog) -> Option<EncodedCatalog> + Send + 'static,
    {
        let mut running = self.publishing.lock().await;
        let known = self.load();
        if version <= known.version() {
            return Err(PublishError::Known);
        }
        kv_raft::stall_point!("catalog.write");
        // Encoding and indexing block too: their cost grows with the number of shards.
        let prepared = spawn_blocking(move || {
            let newer = make(known.catalog()).ok_or(PublishError::DeltaMismatch)?;
            prepare(known.catalog(), newer)
        });
        let saved = async {
            let PreparedCatalog { view, changed, checksum, content } = prepared.await??;
            self.save(&mut running, &view, content).await.map(|()| (view, changed, checksum))
        };
        let (view, changed, checksum) = saved.await.inspect_err(|error| match error {
            PublishError::Known | PublishError::DeltaMismatch => {
                log::debug!(version, %error, "ignored a catalog update")
            }
            // Every poll offers the catalog again, so only the first failure is reported.
            _ if self.is_stuck.swap(true, Ordering::Relaxed) => log::debug!(version, %error, "still no newer catalog"),
            PublishError::Unusable(_) => log::error!(%error, "a newer catalog cannot be used"),
            PublishError::NotSaved(_) | PublishError::Stopped(_) => {
                log::warn!(%error, "cannot save a newer catalog; this node keeps its current version");
            }
        })?;
        {
            let mut changes = self.history.lock();
            changes.note(version, changed, checksum);
            self.view.store(Arc::new(view.following(&self.view.load())));
        }
        self.version.send_replace(version);
        if self.is_stuck.swap(false, Ordering::Relaxed) {
            log::info!(version, "saved a newer catalog again");
        }
        log::debug!(version, "catalog");
        Ok(())
    }
}

/// Blocking.
fn prepare(known: &Catalog, newer: EncodedCatalog) -> Result<PreparedCatalog, PublishError> {
    let content = file_content(&newer);
    let changed = difference::compare(known, &newer.catalog);
    Ok(PreparedCatalog { view: CatalogView::new(newer.catalog)?, changed, checksum: newer.checksum, content })
}

fn file_content(encoded: &EncodedCatalog) -> Vec<u8> {
    [&encoded.checksum.to_le_bytes(), encoded.bytes.as_slice()].concat()
}

/// Runs a write after the one in `running`, so that an abandoned write cannot replace a newer file.
async fn write_in_turn(
    running: &mut RunningWrite,
    write: impl FnOnce() -> Result<(), IdentityError> + Send + 'static,
) -> Result<Result<(), IdentityError>, tokio::task::JoinError> {
    if let Some(abandoned) = running {
        drop(abandoned.await);
    }
    let written = running.insert(spawn_blocking(write)).await;
    *running = None;
    written
}

fn decode(bytes: &[u8]) -> Result<(CatalogView, u32), String> {
    let (checksum, records) = bytes.split_first_chunk::<CHECKSUM_BYTES>().ok_or("it is too short")?;
    let checksum = u32::from_le_bytes(*checksum);
    if crc32c::crc32c(records) != checksum {
        return Err("its checksum is wrong".to_owned());
    }
    let catalog = Catalog::decode(records).map_err(|error| error.to_string())?;
    let view = CatalogView::new(catalog).map_err(|error| error.to_string())?;
    Ok((view, checksum))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::access::v1::Tenant;
    use kv_proto::pb::admin::v1::Shard;

    use super::*;

    fn catalog(version: u64) -> Catalog {
        Catalog { format: super::super::records::FORMAT, version, ..Default::default() }
    }

    #[tokio::test]
    async fn a_published_catalog_is_reloaded_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("catalog.bin");
        let current = CurrentCatalog::open(file.clone(), false).unwrap();
        assert!(current.publish(catalog(7)).await);
        assert!(!current.publish(catalog(6)).await, "an older one is not taken");
        assert_eq!(CurrentCatalog::open(file, false).unwrap().load().version(), 7);
    }

    #[tokio::test]
    async fn a_reloaded_catalog_is_unverified_if_a_tenant_has_keys() {
        for (is_sealed, is_erased, has_keys) in [(true, false, true), (true, true, false), (false, false, false)] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("catalog.bin");
            let tenants = vec![Tenant { tenant_id: 1, is_sealed, is_erased, ..Tenant::default() }];
            let current = CurrentCatalog::open(file.clone(), false).unwrap();
            assert!(current.publish(Catalog { tenants, ..catalog(7) }).await);
            assert!(!current.is_unverified());
            assert_eq!(CurrentCatalog::open(file, false).unwrap().is_unverified(), has_keys);
        }
    }

    #[tokio::test]
    async fn a_failure_to_save_is_remembered_until_a_catalog_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        let current = CurrentCatalog::open(missing.join("catalog.bin"), false).unwrap();
        assert!(!current.publish(catalog(0)).await && !current.is_stuck());
        assert!(!current.publish(catalog(7)).await && current.is_stuck());
        std::fs::create_dir(missing).unwrap();
        assert!(current.publish(catalog(7)).await && !current.is_stuck());
    }

    /// Blocks each write until the sender sends or is dropped.
    struct HungDisk {
        hung: parking_lot::Mutex<std::sync::mpsc::Receiver<()>>,
        write_began: tokio::sync::Notify,
    }

    impl CatalogCipher for HungDisk {
        fn prepare(&self, _: &Catalog) -> io::Result<()> {
            self.write_began.notify_one();
            let _ = self.hung.lock().recv();
            Ok(())
        }

        fn encrypt(&self, content: Vec<u8>) -> io::Result<Vec<u8>> {
            Ok(content)
        }

        fn decrypt(&self, file: Vec<u8>) -> io::Result<Vec<u8>> {
            Ok(file)
        }
    }

    #[tokio::test]
    async fn a_hung_disk_delays_only_the_file_which_gets_the_newest_catalog_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("catalog.bin");
        let (recover, hung) = std::sync::mpsc::sync_channel(0);
        let disk = Arc::new(HungDisk { hung: hung.into(), write_began: tokio::sync::Notify::new() });
        let current = CurrentCatalog::open_with(file.clone().into(), false, disk.clone()).unwrap();
        let detect = async {
            disk.write_began.notified().await;
            assert_eq!(current.load().version(), 0, "a disk that is only slow delays the view");
            current.set_disk_hung(true);
        };
        assert!(tokio::join!(current.publish(catalog(7)), detect).0 && current.publish(catalog(8)).await);
        current.save_published().await;
        assert_eq!((current.load().version(), current.saved_version()), (8, 0));

        drop(recover);
        current.set_disk_hung(false);
        current.save_published().await;
        assert_eq!((current.saved_version(), CurrentCatalog::open(file, false).unwrap().load().version()), (8, 8));
    }

    fn with_shards(version: u64, shards: &[u64]) -> Catalog {
        let shard = |id: &u64| Shard { shard_id: *id, start: id.to_be_bytes().to_vec().into(), ..Default::default() };
        Catalog { shards: shards.iter().map(shard).collect(), ..catalog(version) }
    }

    /// What a node answers to one that has a version.
    fn told(node: &CurrentCatalog, have_version: u64, takes_difference: bool) -> FetchCatalogResponse {
        node.answer(&FetchCatalogRequest { have_version, takes_difference, ..Default::default() })
    }

    fn difference(node: &CurrentCatalog, have_version: u64) -> CatalogDifference {
        told(node, have_version, true).difference.unwrap()
    }

    #[tokio::test]
    async fn a_node_catches_up_with_the_difference_since_its_catalog_version() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str| CurrentCatalog::open(dir.path().join(name), false).unwrap();
        let (node, follower) = (open("node"), open("follower"));
        assert!(node.publish(with_shards(3, &[1, 2, 3])).await && follower.publish(with_shards(3, &[1, 2, 3])).await);
        assert_eq!(told(&node, 3, true), FetchCatalogResponse::default(), "nothing is newer");
        let newest = with_shards(5, &[1, 3, 4]);
        assert!(node.publish(newest.clone()).await);
        let told = difference(&node, 3);
        let shards = told.changed.iter().flat_map(|changed| &changed.shards);
        assert_eq!((shards.count(), told.removed.len()), (1, 1), "only what changed is sent");
        assert!(follower.advance(told.clone()).await);
        assert!(follower.advance(told).await, "that it is known already is no reason to ask for the whole");
        let other = open("other");
        assert!(other.publish(with_shards(4, &[1, 3])).await, "a version that the node has never seen");
        assert!(other.advance(difference(&node, 4)).await);
        assert_eq!(other.load().catalog(), &newest);
        for follower in [follower, open("follower")] {
            assert_eq!(follower.load().catalog(), &newest, "before and after a restart");
        }
    }

    #[tokio::test]
    async fn the_full_catalog_is_sent_to_older_builds_and_when_the_difference_is_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let open = || CurrentCatalog::open(dir.path().join("catalog.bin"), false).unwrap();
        let (node, newest) = (open(), with_shards(5, &[1, 3, 4]));
        assert!(node.publish(with_shards(3, &[1, 2, 3])).await && node.publish(newest.clone()).await);
        let whole = FetchCatalogResponse { catalog: Some(newest), ..Default::default() };
        assert_eq!(told(&node, 3, false), whole);
        let restarted = open();
        assert_eq!(told(&restarted, 3, true), whole);
        assert!(restarted.publish(with_shards(6, &[1])).await);
        assert_eq!(difference(&restarted, 5).removed.len(), 2, "what changed since its start it knows");
    }

    #[tokio::test]
    async fn a_difference_that_does_not_apply_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str| CurrentCatalog::open(dir.path().join(name), false).unwrap();
        let (node, other) = (open("node"), open("other"));
        assert!(node.publish(with_shards(3, &[1, 2])).await && other.publish(with_shards(3, &[1, 7])).await);
        assert!(node.publish(with_shards(4, &[1, 2, 3])).await);
        assert!(!other.advance(difference(&node, 3)).await);
        assert!(!other.advance(CatalogDifference::default()).await);
        assert_eq!(other.load().catalog(), &with_shards(3, &[1, 7]));
        assert!(other.publish(with_shards(4, &[1, 2, 3])).await, "the whole is taken");
    }

    #[tokio::test]
    async fn a_damaged_catalog_file_is_treated_as_a_cache_miss() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("catalog.bin");
        std::fs::write(&file, b"nonsense").unwrap();
        assert_eq!(CurrentCatalog::open(file.clone(), false).unwrap().load().version(), 0);
        let secured = CurrentCatalog::open(file, true).unwrap();
        assert!(secured.load().access().is_required(), "nobody is let in before it is known who may");
    }
}
