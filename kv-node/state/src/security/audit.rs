//! The node's tamper-evident audit log.
//!
//! Logins, denied requests and administrative changes are always recorded. Reads and writes are recorded if their
//! keyspace enables auditing. The lines of each [`Trail`] form a hash chain, and nodes record each other's latest
//! hashes, so hiding an edit requires changing the files of all nodes.
//!
//! Invariants:
//! - data requests never wait for the log; the next line counts the events that were dropped;
//! - an administrative change has a line on disk before it starts, and another before it is acknowledged;
//! - the events of one trail displace none of another, in memory or on disk;
//! - lines contain no keys or values, only HMACs of keys.
//!
//! Not here: the line format (`chain`); the files (`files`); queries (`services::admin::audit`).

pub mod actor;
pub mod change;
pub mod verify;
pub mod copies;
mod writer;
mod queue;
pub mod files;
pub mod chain;
pub mod trail;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Instant;

use aws_lc_rs::hmac;
use kv_net::tls::secret::ClusterSecret;
use kv_node_base::data_path::DataPath;
use kv_node_catalog::CatalogView;
use kv_proto::pb::access::v1::AuditMark;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::chain::Event;
use self::copies::StoredLogs;
pub use self::queue::Repeatable;
use self::trail::Trail;
use self::writer::{CHECKPOINT_INTERVAL, Inbox, Writer};

/// A handle to the node's audit log. Clones share the files. The default handle records nothing.
#[derive(Clone, Default)]
pub struct Audit(Option<Arc<Shared>>);

struct Shared {
    inbox: Arc<Mutex<Inbox>>,
    wakes: SyncSender<()>,
    logs: Arc<StoredLogs>,
    transfers: tokio::sync::Mutex<()>,
    /// When each trail of each peer was last recorded.
    noted: Mutex<BTreeMap<(u64, String), Instant>>,
    is_disk_hung: tokio::sync::watch::Sender<bool>,
}

impl Shared {
    fn wake_writer(&self) {
        if self.wakes.try_send(()) == Err(TrySendError::Disconnected(())) {
            self.inbox.lock().waiters.clear();
        }
    }

    /// Changes the inbox, and waits until all its events are on disk or counted as lost. Returns whether those of the
    /// cluster's trail are on disk.
    async fn write(&self, prepare: impl FnOnce(&mut Inbox)) -> bool {
        let (done, written) = oneshot::channel();
        {
            let mut inbox = self.inbox.lock();
            prepare(&mut inbox);
            inbox.waiters.push(done);
        }
        self.wake_writer();
        let mut is_hung = self.is_disk_hung.subscribe();
        tokio::select! {
            biased;
            written = written => written.unwrap_or(false),
            // The events stay queued, and are written if the disk recovers.
            () = async { drop(is_hung.wait_for(|is_hung| *is_hung).await) } => false,
        }
    }
}

impl Audit {
    /// Sets whether a durable write counts as failed at once, instead of holding its request as long as the disk hangs.
    pub fn set_disk_hung(&self, is_hung: bool) {
        if let Some(shared) = &self.0 {
            shared.is_disk_hung.send_replace(is_hung);
        }
    }

    /// Opens the audit log in a node's data directory and continues its hash chains.
    ///
    /// # Errors
    /// Fails if the files cannot be read or written.
    pub fn open(data_directory: DataPath, node: u64) -> std::io::Result<Self> {
        let logs = Arc::new(StoredLogs::new(data_directory, node));
        let inbox = Arc::<Mutex<Inbox>>::default();
        let writer = Writer::open(logs.directory(node), node, Arc::clone(&inbox))?;
        let (wakes, woken) = sync_channel(1);
        std::thread::Builder::new().name("audit".to_owned()).spawn(move || writer.run(&woken))?;
        let transfers = tokio::sync::Mutex::default();
        Ok(Self(Some(Arc::new(Shared {
            inbox,
            wakes,
            logs,
            transfers,
            noted: Mutex::default(),
            is_disk_hung: Default::default(),
        }))))
    }

    /// Queues an event without waiting for the disk.
    pub fn record(&self, trail: Trail, event: Event) {
        let Some(shared) = &self.0 else { return };
        let event = event.truncated();
        shared.inbox.lock().offer(trail, event);
        shared.wake_writer();
    }

    /// Records an administrative event, and waits for the disk. Returns `false` if the event is only counted as lost.
    pub async fn record_durably(&self, event: Event) -> bool {
        let Some(shared) = &self.0 else { return true };
        let event = event.truncated();
        shared.write(|inbox| inbox.queues.entry(Trail::Cluster).or_default().push(event)).await
    }

    /// Queues an event whose repeats within a minute are only counted.
    pub fn summarize(&self, trail: Trail, kind: Repeatable, event: Event) {
        let Some(shared) = &self.0 else { return };
        let (event, now) = (event.truncated(), Instant::now());
        let is_queued = shared.inbox.lock().queues.entry(trail).or_default().summarize(kind, event, now);
        if is_queued {
            shared.wake_writer();
        }
    }

    /// Writes all that is only in memory: queued events, the counts of repeats, and checkpoints.
    pub async fn flush(&self) {
        let Some(shared) = &self.0 else { return };
        shared.write(|inbox| inbox.flushes = true).await;
    }

    /// Sets the number of tenants, which determines the size limit of each tenant's trail.
    pub fn set_tenants(&self, tenants: u64) {
        if let Some(shared) = &self.0 {
            shared.inbox.lock().tenants = tenants;
        }
    }

    /// Returns the number and hash of a trail's latest line.
    #[must_use]
    pub fn mark(&self, trail: Trail) -> Option<AuditMark> {
        self.0.as_ref()?.inbox.lock().latest.get(&trail).cloned()
    }

    /// Records the latest line of a peer's trail, at most once per interval.
    pub fn saw(&self, node: u64, mark: &AuditMark, view: &CatalogView) {
        let Some(shared) = &self.0 else { return };
        let source = (node, mark.trail.clone());
        let mut noted = shared.noted.lock();
        if noted.get(&source).is_some_and(|at| at.elapsed() < CHECKPOINT_INTERVAL) || mark.number == 0 {
            return;
        }
        noted.insert(source, Instant::now());
        drop(noted);
        self.record(Trail::Checkpoints.at_level_of(view), Event::of_mark(node, mark));
    }

    /// Returns the files of this log and of the copies, or `None` if auditing is disabled.
    #[must_use]
    pub fn logs(&self) -> Option<Arc<StoredLogs>> {
        self.0.as_ref().map(|shared| Arc::clone(&shared.logs))
    }

    /// Waits until no other task changes the copies.
    pub(crate) async fn lock_transfers(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        Some(self.0.as_ref()?.transfers.lock().await)
    }
}

/// Returns the HMAC that represents a key in the log. It reveals nothing about the key without the cluster secret.
#[must_use]
pub fn keyed(secret: Option<&ClusterSecret>, key: &[u8]) -> String {
    let secret = secret.map_or([0; 32], |secret| secret.derive("audit"));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), key);
    tag.as_ref().iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests;
