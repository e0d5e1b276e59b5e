//! Server-assisted client-side caching (CLIENT TRACKING). The node runs one watch of each database that its tracking
//! clients use, so it learns of expirations and of writes through any node or API.
//!
//! Invariants:
//! - A key is registered before its read is submitted, and only while the watch of its database is running. A reply
//!   that no watch covers is followed by an invalidation.
//! - When a watch ends, the clients that depended on it are told to flush their caches.
//! - An invalidation may be redundant, because the watch can lag behind a read.
//! - Lock order: the tracking state, then one client's state.
//!
//! Not here: choosing the keys of a command (`connection::caching`); parsing options (`commands::tracking`).

mod field_expiry;
mod table;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::field_expiry::HashTimers;
use self::table::TrackingTable;
use crate::client::{Client, TrackingOptions, reads_any};
use crate::node::Node;

/// How long reads wait for a new watch. After that they run, and are invalidated immediately.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before restarting a watch that has ended.
const WATCH_BACKOFF: Duration = Duration::from_millis(250);
/// A watch stops after this long without tracked keys or broadcast clients.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often timeouts are checked, and new databases are discovered for broadcast clients.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Tracking {
    node: Arc<dyn Node>,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// Whether the maintenance task runs, which it does while there are clients or watches. Written under the lock.
    is_active: AtomicBool,
    status_changed: Notify,
    state: Mutex<TrackingState>,
}

#[derive(Default)]
struct TrackingState {
    table: TrackingTable,
    watches: BTreeMap<u32, DatabaseWatch>,
    /// Hashes whose field deadlines are not known yet.
    read_hashes: HashTimers,
    /// Hashes that have a field with a deadline.
    expiring_hashes: HashTimers,
}

struct DatabaseWatch {
    status: WatchStatus,
    created: Instant,
    used: Instant,
    stop: CancellationToken,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WatchStatus {
    Starting,
    Running,
    Interrupted,
}

impl Tracking {
    pub(crate) fn new(node: Arc<dyn Node>, tasks: TaskTracker, stop: CancellationToken) -> Self {
        let (is_active, status_changed, state) = Default::default();
        Self { node, tasks, stop, is_active, status_changed, state }
    }

    /// Returns false if no client of this node tracks keys. Takes no lock.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Turns tracking on, or replaces its options. `prefixes` is empty unless the client asked for broadcasts.
    pub(crate) fn enable(
        self: &Arc<Self>,
        client: &Arc<Client>,
        options: TrackingOptions,
        prefixes: BTreeSet<Bytes>,
        redirect: Option<&Arc<Client>>,
    ) {
        let mut state = self.state.lock();
        state.table.add_client(client, prefixes, redirect);
        client.state.lock().settings.tracking = Some(options);
        self.activate();
    }

    pub(crate) fn disable(&self, client: &Client) {
        let was_enabled = client.state.lock().settings.tracking.take().is_some();
        if was_enabled {
            client.state.lock().is_caching_set = false;
            self.state.lock().table.remove_client(client.id);
        }
    }

    pub(crate) fn prefixes(&self, client: &Client) -> BTreeSet<Bytes> {
        self.state.lock().table.prefixes(client.id)
    }

    pub(crate) fn key_count(&self) -> usize {
        self.state.lock().table.key_count()
    }

    /// Waits until a database is watched, or its watch has failed to start.
    pub(crate) async fn await_watch(self: &Arc<Self>, database: u32) {
        loop {
            let changed = self.status_changed.notified();
            let status = self.watch(&mut self.state.lock(), database, true);
            if status != WatchStatus::Starting || self.stop.run_until_cancelled(changed).await.is_none() {
                return;
            }
        }
    }

    /// Registers a read before it is submitted. Returns false, and wakes the client later, if the read must wait for the
    /// database's watch.
    pub(crate) fn begin_read(self: &Arc<Self>, client: &Client, database: u32, keys: &[Bytes]) -> bool {
        let mut state = self.state.lock();
        let status = self.watch(&mut state, database, true);
        if status == WatchStatus::Starting && !client.gone.is_cancelled() {
            return false;
        }
        state.table.begin_read(client.id, (status == WatchStatus::Running).then_some(database), keys);
        true
    }

    /// Completes `begin_read`. The reply must already be in the connection's output buffer.
    pub(crate) fn end_read(&self, client: &Client, keys: &[Bytes]) {
        self.state.lock().table.end_read(client.id, keys);
    }

    /// Invalidates keys that were written through this node without waiting for the watch, so that an application
    /// reads its own writes.
    pub(crate) fn written(&self, database: u32, keys: &[Bytes]) {
        self.state.lock().table.invalidate_readers(database, keys);
    }

    /// Stops tracking keys for a client without telling it. Returns those that were tracked.
    pub(crate) fn forget(&self, client: &Client, database: u32, keys: &[Bytes]) -> Vec<Bytes> {
        let mut state = self.state.lock();
        keys.iter().filter(|key| state.table.forget(client.id, database, key)).cloned().collect()
    }

    /// Sends invalidations to one client.
    pub(crate) fn invalidate(&self, client: &Client, keys: &[Bytes]) {
        self.state.lock().table.invalidate(client.id, keys);
    }

    /// Starts the maintenance task unless it runs. The caller holds the lock.
    fn activate(self: &Arc<Self>) {
        if !self.is_active.swap(true, Ordering::Relaxed) {
            let tracking = Arc::clone(self);
            self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(async move {
                while !tracking.node.contain(Box::pin(Arc::clone(&tracking).maintain())).await {}
            }));
        }
    }

    /// Returns the status of a database's watch, starting the watch if necessary.
    fn watch(self: &Arc<Self>, state: &mut TrackingState, database: u32, creates: bool) -> WatchStatus {
        let now = Instant::now();
        let watch = state.watches.entry(database).or_insert_with(|| {
            let stop = self.stop.child_token();
            let follow = Arc::clone(self).follow(database, creates, stop.clone());
            self.tasks.spawn(stop.clone().run_until_cancelled_owned(follow));
            self.activate();
            DatabaseWatch { status: WatchStatus::Starting, created: now, used: now, stop }
        });
        watch.used = now;
        watch.status
    }

    async fn follow(self: Arc<Self>, database: u32, mut creates: bool, stop: CancellationToken) {
        loop {
            let tracking = Arc::clone(&self);
            let own_stop = stop.clone();
            let watch = async move {
                let mut changes = tracking.node.changed_keys(database, creates);
                while let Some(keys) = changes.next().await {
                    tracking.report(database, &own_stop, WatchStatus::Running);
                    tracking.state.lock().table.changed(database, &keys);
                }
            };
            self.node.contain(Box::pin(watch)).await;
            self.report(database, &stop, WatchStatus::Interrupted);
            // A restart must not bring back a database that an operator has deleted.
            creates = false;
            sleep(WATCH_BACKOFF).await;
        }
    }

    /// Records the status of a watch, unless the watch was stopped and may have a successor.
    fn report(&self, database: u32, stop: &CancellationToken, status: WatchStatus) {
        let TrackingState { table, watches, .. } = &mut *self.state.lock();
        if let Some(watch) = watches.get_mut(&database).filter(|watch| watch.status != status && !stop.is_cancelled()) {
            watch.status = status;
            self.announce(table, database);
        }
    }

    /// Handles a change of a watch's status, before or after which writes may have been missed.
    fn announce(&self, table: &mut TrackingTable, database: u32) {
        table.flush(database);
        table.clients().for_each(|client| client.waker.wake());
        self.status_changed.notify_waiters();
    }

    async fn maintain(self: Arc<Self>) {
        let update = async {
            sleep(MAINTENANCE_INTERVAL).await;
            while self.update_watches() {
                sleep(MAINTENANCE_INTERVAL).await;
            }
        };
        tokio::select! { () = update => {}, () = self.expire_fields() => {} }
    }

    /// Starts, times out and stops watches. Returns whether tracking is still in use.
    fn update_watches(self: &Arc<Self>) -> bool {
        let databases = self.node.databases();
        let mut state = self.state.lock();
        for database in databases {
            if state.table.broadcast_clients().any(|client| reads_any(&*client.caller(), database)) {
                self.watch(&mut state, database, false);
            }
        }
        let TrackingState { table, watches, .. } = &mut *state;
        watches.retain(|&database, watch| {
            if watch.status == WatchStatus::Starting && watch.created.elapsed() >= START_TIMEOUT {
                watch.status = WatchStatus::Interrupted;
                self.announce(table, database);
            }
            if !table.has_keys(database) && watch.used.elapsed() >= IDLE_TIMEOUT {
                watch.stop.cancel();
                table.flush(database);
            }
            !watch.stop.is_cancelled()
        });
        let is_active = !watches.is_empty() || table.clients().next().is_some();
        self.is_active.store(is_active, Ordering::Relaxed);
        is_active
    }
}
