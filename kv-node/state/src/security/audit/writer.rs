//! The thread that appends the queued events of all trails to their files, and records checkpoints of the trails.
//!
//! Invariants: a waiting caller is released only after all events that were queued before its own, in any trail.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use kv_node_base::data_path::DataPath;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_proto::pb::access::v1::AuditMark;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::chain::Event;
use super::files::{AuditFiles, file_bytes};
use super::queue::TrailQueue;
use super::trail::Trail;

/// Interval between checks for counts of repeated events that are due.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between checkpoints of a trail, whether it is this node's or a peer's.
pub(super) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// A file takes at least this many writes, so that its last write exceeds the size limit by little.
const WRITES_PER_FILE_MIN: u64 = 8;

/// Further events of a trail are dropped and counted once this many bytes of it wait.
const TRAIL_QUEUED_BYTES_MAX: u64 = 8 << 20;

/// Once this much waits in all tenants' trails, each is limited to an equal share of it. They then hold less than twice
/// this size, and no tenant can take the share of another.
const TENANTS_QUEUED_BYTES: u64 = 16 << 20;

/// The state that requests share with the writer thread. Its lock is never held during I/O.
#[derive(Default)]
pub(super) struct Inbox {
    pub(super) queues: BTreeMap<Trail, TrailQueue>,
    /// The bytes that [`Inbox::offer`] has queued in the trails of tenants.
    tenant_bytes: u64,
    /// Each learns whether the events of the cluster's trail that waited with it were written.
    pub(super) waiters: Vec<oneshot::Sender<bool>>,
    /// Whether to write all counts and checkpoints without waiting until they are due.
    pub(super) flushes: bool,
    /// The number of the cluster's tenants.
    pub(super) tenants: u64,
    /// The latest line of each trail that has been opened.
    pub(super) latest: BTreeMap<Trail, AuditMark>,
}

impl Inbox {
    /// Queues an event, or counts it as lost if its trail's queue is full.
    pub(super) fn offer(&mut self, trail: Trail, event: Event) {
        let queue = self.queues.entry(trail).or_default();
        if !matches!(trail, Trail::Tenant(_)) {
            return queue.offer(event, TRAIL_QUEUED_BYTES_MAX);
        }
        let sharers = if self.tenant_bytes < TENANTS_QUEUED_BYTES { 1 } else { self.tenants.max(1) };
        let before = queue.bytes;
        queue.offer(event, TENANTS_QUEUED_BYTES.div_ceil(sharers).min(TRAIL_QUEUED_BYTES_MAX));
        self.tenant_bytes += queue.bytes - before;
    }
}

pub(super) struct Writer {
    path: DataPath,
    node: u64,
    inbox: Arc<Mutex<Inbox>>,
    files: BTreeMap<Trail, AuditFiles>,
    /// The events that could not be written since each trail's last line.
    unwritten: BTreeMap<Trail, u64>,
    /// The trails that have grown since their last checkpoint.
    grown: BTreeSet<Trail>,
}

impl Writer {
    /// Opens the cluster's trail. The others are opened when they get an event.
    pub(super) fn open(path: DataPath, node: u64, inbox: Arc<Mutex<Inbox>>) -> io::Result<Self> {
        let cluster = AuditFiles::open(path.clone(), Trail::Cluster, node)?;
        inbox.lock().latest.insert(Trail::Cluster, cluster.mark());
        let files = BTreeMap::from([(Trail::Cluster, cluster)]);
        Ok(Self { path, node, inbox, files, unwritten: BTreeMap::new(), grown: BTreeSet::new() })
    }

    /// Writes events until the last handle of the log is dropped.
    pub(super) fn run(mut self, wakes: &Receiver<()>) {
        let (mut summarized, mut checkpointed) = (Instant::now(), Instant::now());
        while wakes.recv_timeout(SUMMARY_INTERVAL) != Err(RecvTimeoutError::Disconnected) {
            let now = Instant::now();
            let mut inbox = self.inbox.lock();
            let flushes = std::mem::take(&mut inbox.flushes);
            if flushes || now.duration_since(summarized) >= SUMMARY_INTERVAL {
                summarized = now;
                inbox.queues.values_mut().for_each(|queue| queue.close_windows(now, flushes));
            }
            let taken: Vec<_> =
                inbox.queues.iter_mut().filter_map(|(trail, queue)| Some((*trail, queue.take()?))).collect();
            inbox.tenant_bytes = 0;
            let waiters = std::mem::take(&mut inbox.waiters);
            drop(inbox);
            let mut is_written = true;
            for (trail, (events, lost)) in taken {
                is_written &= self.write(trail, events, lost) || trail != Trail::Cluster;
            }
            if flushes || now.duration_since(checkpointed) >= CHECKPOINT_INTERVAL {
                checkpointed = now;
                self.checkpoint();
            }
            waiters.into_iter().for_each(|waiter| _ = waiter.send(is_written));
        }
    }

    /// Records the latest lines of the trails that peers do not record themselves.
    fn checkpoint(&mut self) {
        let grown = std::mem::take(&mut self.grown).into_iter();
        let trails = grown.filter(|trail| !matches!(trail, Trail::Cluster | Trail::Checkpoints));
        let marks = trails.filter_map(|trail| self.files.get(&trail).map(AuditFiles::mark));
        let events = marks.map(|mark| Event::of_mark(self.node, &mark)).collect();
        self.write(Trail::Checkpoints, events, 0);
    }

    /// Returns whether all events were written.
    fn write(&mut self, trail: Trail, events: Vec<Event>, mut dropped: u64) -> bool {
        let mut is_written = true;
        let file_bytes = file_bytes(&self.path, trail.bytes_max(self.inbox.lock().tenants));
        for batch in batches(events, file_bytes / WRITES_PER_FILE_MIN) {
            let count = batch.len() as u64;
            let unwritten = self.unwritten.remove(&trail);
            let lost = unwritten.unwrap_or_default() + std::mem::take(&mut dropped);
            let appended = self.append(trail, batch, lost, file_bytes);
            stalls::record("audit log", appended.as_ref().err());
            if let Err(error) = appended {
                is_written = false;
                self.unwritten.insert(trail, lost + count);
                if unwritten.is_none() {
                    log::error!(%error, "the audit log cannot be written: events are dropped and counted");
                }
            }
        }
        is_written
    }

    fn append(&mut self, trail: Trail, events: Vec<Event>, lost: u64, file_bytes: u64) -> io::Result<()> {
        let files = match self.files.entry(trail) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(new) => new.insert(AuditFiles::open(self.path.clone(), trail, self.node)?),
        };
        files.rotate_at(file_bytes)?;
        files.append(events, lost)?;
        self.inbox.lock().latest.insert(trail, files.mark());
        self.grown.insert(trail);
        Ok(())
    }
}

/// Divides events into batches that end once they have reached `batch_bytes`.
fn batches(events: Vec<Event>, batch_bytes: u64) -> impl Iterator<Item = Vec<Event>> {
    let mut events = events.into_iter();
    std::iter::from_fn(move || {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < batch_bytes
            && let Some(event) = events.next()
        {
            bytes += event.line_bytes();
            batch.push(event);
        }
        (!batch.is_empty()).then_some(batch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queues_of_all_tenants_are_bounded_together_and_leave_each_tenant_its_share() {
        let mut inbox = Inbox { tenants: 10, ..Inbox::default() };
        let event = Event::of_node(1, &"x".repeat(10_000));
        for tenant in 0..10 {
            (0..1000).for_each(|_| inbox.offer(Trail::Tenant(tenant), event.clone()));
        }
        let sizes: Vec<u64> = inbox.queues.values().map(|queue| queue.bytes).collect();
        assert!(sizes[0] >= TRAIL_QUEUED_BYTES_MAX && sizes[9] >= TENANTS_QUEUED_BYTES / 10, "{sizes:?}");
        assert!(sizes.iter().sum::<u64>() < 2 * TENANTS_QUEUED_BYTES, "{sizes:?}");
    }
}
