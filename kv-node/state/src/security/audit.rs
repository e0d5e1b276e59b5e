//! The node's tamper-evident audit log.
//!
//! Logins, denied requests and administrative changes are always recorded. Reads and writes are recorded if their
//! keyspace enables auditing. The lines form a hash chain, and nodes record each other's latest hashes, so hiding an
//! edit requires changing the files of all nodes.
//!
//! Invariants:
//! - data requests never wait for the log; the next line counts the events that were dropped;
//! - an administrative change is acknowledged only after its line is on disk;
//! - lines contain no keys or values, only HMACs of keys.
//!
//! Not here: the line format (`chain`); the files (`files`); queries (`services::admin::audit`).

pub mod chain;
pub mod files;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use kv_net::tls::secret::ClusterSecret;
use kv_node_base::data_path::DataPath;
use kv_node_base::log;
use kv_proto::pb::access::v1::AuditMark;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::chain::Event;
use self::files::AuditFiles;

/// Capacity of the queue to the writer thread. Further events are dropped and counted.
const QUEUE_CAPACITY: usize = 8192;

/// Maximum number of queued events that join one write.
const BATCH_EVENTS_MAX: usize = 1024;

/// Repeated denials are summarized in one line with a count per window of this length.
const DENIAL_WINDOW: Duration = Duration::from_secs(60);

/// Maximum number of distinct denials that are counted separately.
const DISTINCT_DENIALS_MAX: usize = 1024;

/// Interval between records of each peer's latest line.
const PEER_MARK_INTERVAL: Duration = Duration::from_secs(60);

/// A handle to the node's audit log. Clones share the files. The default handle records nothing.
#[derive(Clone, Default)]
pub struct Audit(Option<Arc<Shared>>);

struct Shared {
    events: SyncSender<(Event, Option<oneshot::Sender<()>>)>,
    directory: Arc<Mutex<AuditFiles>>,
    lost: Arc<AtomicU64>,
    mark: Arc<Mutex<AuditMark>>,
    refused: Mutex<BTreeMap<[String; 4], RepeatedDenial>>,
    noted: Mutex<BTreeMap<u64, Instant>>,
}

/// A denial, and how often it has recurred since it was last logged.
struct RepeatedDenial {
    last: Event,
    logged: Instant,
    again: u64,
}

impl Audit {
    /// Opens the audit log in a directory and continues its hash chain.
    ///
    /// # Errors
    /// Fails if the files cannot be read or written.
    pub fn open(path: DataPath, node: u64) -> std::io::Result<Self> {
        let directory = AuditFiles::open(path, node)?;
        let mark = Arc::new(Mutex::new(directory.mark()));
        let directory = Arc::new(Mutex::new(directory));
        let (events, waiting) = sync_channel(QUEUE_CAPACITY);
        let lost = Arc::<AtomicU64>::default();
        let writes = Arc::clone(&directory);
        let marks = Arc::clone(&mark);
        let counts = Arc::clone(&lost);
        let writer = std::thread::Builder::new().name("audit".to_owned());
        writer.spawn(move || write(&waiting, &writes, &marks, &counts))?;
        let refused = Mutex::default();
        let noted = Mutex::default();
        Ok(Self(Some(Arc::new(Shared { events, directory, lost, mark, refused, noted }))))
    }

    /// Queues an event without waiting for the disk.
    pub fn record(&self, event: Event) {
        let Some(shared) = &self.0 else { return };
        if let Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) =
            shared.events.try_send((event.truncated(), None))
        {
            shared.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records an event; it is on disk when this returns, or counted as lost.
    pub async fn record_durably(&self, event: Event) {
        let Some(shared) = &self.0 else { return };
        let (done, written) = oneshot::channel();
        if shared.events.try_send((event.truncated(), Some(done))).is_err() {
            shared.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        // The writer thread runs until the process exits.
        let _ = written.await;
    }

    /// Records a denied request. Repeats within a minute are only counted, so that a client cannot flood other lines
    /// out of the log.
    pub fn refused(&self, event: Event) {
        let Some(shared) = &self.0 else { return };
        let event = event.truncated();
        let mut logged = Vec::new();
        let mut refused = shared.refused.lock();
        refused.retain(|_, refused| {
            let is_over = refused.logged.elapsed() >= DENIAL_WINDOW;
            if is_over && refused.again > 0 {
                logged.push(Event { again: refused.again, ..refused.last.clone() });
            }
            !is_over
        });
        let mut same = [event.who.clone(), event.from.clone(), event.keyspace.clone(), event.does.clone()];
        if refused.len() >= DISTINCT_DENIALS_MAX && !refused.contains_key(&same) {
            // A client may be inventing names, so group further denials by method alone.
            same = [String::new(), String::new(), String::new(), event.does.clone()];
        }
        if let Some(refused) = refused.get_mut(&same) {
            refused.again += 1;
            refused.last = event;
        } else {
            refused.insert(same, RepeatedDenial { last: event.clone(), logged: Instant::now(), again: 0 });
            logged.push(event);
        }
        drop(refused);
        logged.into_iter().for_each(|event| self.record(event));
    }

    /// Returns the number and hash of the latest line.
    #[must_use]
    pub fn mark(&self) -> Option<AuditMark> {
        self.0.as_ref().map(|shared| shared.mark.lock().clone())
    }

    /// Records a peer's latest line, at most once per interval.
    pub fn saw(&self, node: u64, mark: &AuditMark) {
        let Some(shared) = &self.0 else { return };
        let mut noted = shared.noted.lock();
        if noted.get(&node).is_some_and(|at| at.elapsed() < PEER_MARK_INTERVAL) || mark.number == 0 {
            return;
        }
        noted.insert(node, Instant::now());
        drop(noted);
        self.record(Event::of_mark(node, mark));
    }

    /// Returns a reader for the files, or `None` if auditing is disabled. Blocks on disk I/O.
    #[must_use]
    pub fn reader(&self) -> Option<files::Reader> {
        self.0.as_ref().map(|shared| shared.directory.lock().reader())
    }
}

/// Returns the HMAC that represents a key in the log. It reveals nothing about the key without the cluster secret.
#[must_use]
pub fn keyed(secret: Option<&ClusterSecret>, key: &[u8]) -> String {
    let secret = secret.map_or([0; 32], |secret| secret.derive("audit"));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), key);
    tag.as_ref().iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

type QueuedEvent = (Event, Option<oneshot::Sender<()>>);

fn write(waiting: &Receiver<QueuedEvent>, directory: &Mutex<AuditFiles>, mark: &Mutex<AuditMark>, lost: &AtomicU64) {
    let mut has_warned = false;
    while let Ok(first) = waiting.recv() {
        let (events, done): (Vec<Event>, Vec<_>) =
            std::iter::once(first).chain(waiting.try_iter().take(BATCH_EVENTS_MAX)).unzip();
        let before = lost.swap(0, Ordering::Relaxed);
        let appended = {
            let mut directory = directory.lock();
            directory.append(events, before).map(|()| directory.mark())
        };
        if let Err(error) = appended.map(|newest| *mark.lock() = newest) {
            lost.fetch_add(before + done.len() as u64, Ordering::Relaxed);
            if !std::mem::replace(&mut has_warned, true) {
                log::error!(%error, "the audit log cannot be written: events are dropped and counted");
            }
        } else {
            has_warned = false;
        }
        done.into_iter().flatten().for_each(|done| _ = done.send(()));
    }
}
