//! Who did what on this node, in files that show whether somebody changed them.
//!
//! Logins, refusals and changes of the cluster are always recorded, reads and writes of keys where a keyspace asks for it. Each line
//! holds the hash of the one before; nodes note each other's latest ones, so that whoever changes a line unnoticed has to change the files
//! of all nodes.
//!
//! Invariants: no request of the data interface waits for the disk; what could not be recorded is counted in the next line; the answer to a
//! change of the cluster comes once its line is on disk; no key and no value stands in a line, but a keyed hash of a key.
//!
//! Not here: the form of lines (chain), the files (folder), asking for them (services, access).

pub mod chain;
pub mod folder;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::access::v1::AuditMark;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::chain::Event;
use self::folder::Folder;

/// Events that wait for the disk; beyond that they are counted and lost.
const WAITING: usize = 8192;

/// Written at once.
const AT_ONCE: usize = 1024;

/// What is refused again and again is told once in this time, with its number.
const REPEATED: Duration = Duration::from_secs(60);

/// Different refusals that are told apart.
const TOLD_APART: usize = 1024;

/// How often each node's latest line is noted.
const NOTED: Duration = Duration::from_secs(60);

/// Records what happens on a node; clones share the files. The default records nothing.
#[derive(Clone, Default)]
pub struct Audit(Option<Arc<Shared>>);

struct Shared {
    events: SyncSender<(Event, Option<oneshot::Sender<()>>)>,
    folder: Arc<Mutex<Folder>>,
    lost: Arc<AtomicU64>,
    mark: Arc<Mutex<AuditMark>>,
    refused: Mutex<BTreeMap<[String; 3], Refused>>,
    noted: Mutex<BTreeMap<u64, Instant>>,
}

/// What was refused, and how often since that was told.
struct Refused {
    last: Event,
    told: Instant,
    again: u64,
}

impl Audit {
    /// Goes on with the files in a folder.
    ///
    /// # Errors
    /// If they cannot be read or written.
    pub fn open(path: &Path, node: u64) -> std::io::Result<Self> {
        let folder = Folder::open(path, node)?;
        let mark = Arc::new(Mutex::new(folder.mark()));
        let folder = Arc::new(Mutex::new(folder));
        let (events, waiting) = sync_channel(WAITING);
        let lost = Arc::<AtomicU64>::default();
        let (writes, marks, counts) = (Arc::clone(&folder), Arc::clone(&mark), Arc::clone(&lost));
        let writer = std::thread::Builder::new().name("audit".to_owned());
        writer.spawn(move || write(&waiting, (&writes, &marks), &counts))?;
        let (refused, noted) = (Mutex::default(), Mutex::default());
        Ok(Self(Some(Arc::new(Shared { events, folder, lost, mark, refused, noted }))))
    }

    /// Records an event, soon.
    pub fn record(&self, event: Event) {
        let Some(shared) = &self.0 else { return };
        if let Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) = shared.events.try_send((event.cut(), None))
        {
            shared.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records an event; it is on disk when this returns, or counted as lost.
    pub async fn record_durably(&self, event: Event) {
        let Some(shared) = &self.0 else { return };
        let (done, written) = oneshot::channel();
        if shared.events.try_send((event.cut(), Some(done))).is_err() {
            shared.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        // The writer ends with the process only.
        let _ = written.await;
    }

    /// Records that somebody was refused; the same again only once its minute is over, with its number: nobody pushes other lines out so.
    pub fn refused(&self, event: Event) {
        let Some(shared) = &self.0 else { return };
        let event = event.cut();
        let mut told = Vec::new();
        let mut refused = shared.refused.lock();
        refused.retain(|_, refused| {
            let is_over = refused.told.elapsed() >= REPEATED;
            if is_over && refused.again > 0 {
                told.push(Event { again: refused.again, ..refused.last.clone() });
            }
            !is_over
        });
        let mut same = [event.who.clone(), event.from.clone(), event.does.clone()];
        if refused.len() >= TOLD_APART && !refused.contains_key(&same) {
            // Somebody invents names: calls alone are told apart then.
            same = [String::new(), String::new(), event.does.clone()];
        }
        if let Some(refused) = refused.get_mut(&same) {
            refused.again += 1;
            refused.last = event;
        } else {
            refused.insert(same, Refused { last: event.clone(), told: Instant::now(), again: 0 });
            told.push(event);
        }
        drop(refused);
        told.into_iter().for_each(|event| self.record(event));
    }

    /// The latest line.
    #[must_use]
    pub fn mark(&self) -> Option<AuditMark> {
        self.0.as_ref().map(|shared| shared.mark.lock().clone())
    }

    /// Notes another node's latest line now and then.
    pub fn saw(&self, node: u64, mark: &AuditMark) {
        let Some(shared) = &self.0 else { return };
        let mut noted = shared.noted.lock();
        if noted.get(&node).is_some_and(|at| at.elapsed() < NOTED) || mark.number == 0 {
            return;
        }
        noted.insert(node, Instant::now());
        drop(noted);
        self.record(Event::of_mark(node, mark));
    }

    /// Reads the files; None if nothing is recorded. Blocking.
    #[must_use]
    pub fn folder(&self) -> Option<folder::Reader> {
        self.0.as_ref().map(|shared| shared.folder.lock().reader())
    }
}

/// What stands for a key in the log, which tells nothing of it to whoever does not know the cluster's secret.
#[must_use]
pub fn keyed(secret: Option<&ClusterSecret>, key: &[u8]) -> String {
    let secret = secret.map_or([0; 32], |secret| secret.derive("audit"));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), key);
    tag.as_ref().iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

type Waiting = (Event, Option<oneshot::Sender<()>>);

fn write(waiting: &Receiver<Waiting>, (folder, mark): (&Mutex<Folder>, &Mutex<AuditMark>), lost: &AtomicU64) {
    let mut said = false;
    while let Ok(first) = waiting.recv() {
        let (events, done): (Vec<Event>, Vec<_>) =
            std::iter::once(first).chain(waiting.try_iter().take(AT_ONCE)).unzip();
        let before = lost.swap(0, Ordering::Relaxed);
        let appended = {
            let mut folder = folder.lock();
            folder.append(events, before).map(|()| folder.mark())
        };
        if let Err(error) = appended.map(|newest| *mark.lock() = newest) {
            lost.fetch_add(before + done.len() as u64, Ordering::Relaxed);
            if !std::mem::replace(&mut said, true) {
                tracing::error!(%error, "the audit log cannot be written: events are counted, and lost");
            }
        } else {
            said = false;
        }
        done.into_iter().flatten().for_each(|done| _ = done.send(()));
    }
}
