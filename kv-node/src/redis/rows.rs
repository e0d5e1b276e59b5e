//! Reads the rows that Redis commands need: directly from the local replica for the shard being evaluated, and by
//! requests for all other shards. Reads block the calling thread.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use kv_proto::limits::KEY_BYTES_MAX;
use kv_raft::data_engine::ReadView;
use kv_raft::replica::Replica;
use kv_values::errors::{CommandError, Result};
use kv_values::rows::{Among, Position, Row, Rows, is_script, user_key};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::calls::Database;

/// How long an unresponsive shard may delay a shard queue per attempt. Two attempts cover an election.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The limits of prefetching. Further rows are read one at a time.
const PREFETCH_ROWS_MAX: usize = 4096;
const PREFETCH_BYTES_MAX: usize = 8 << 20;

/// The most concurrent read requests of one round.
pub(super) const READS_AT_ONCE: usize = 128;

/// The local replica that a round reads.
#[derive(Clone)]
pub(super) struct LocalReplica {
    pub(super) replica: Arc<Replica>,
    /// The view from the start of the round. Reads see that state or a later one.
    pub(super) view: ReadView,
}

pub(super) struct RowReader {
    database: Database,
    local: Option<LocalReplica>,
    fetched: RefCell<HashMap<Bytes, Result<Option<Row>>>>,
    fetched_bytes: Cell<usize>,
    has_remote_reads: Cell<bool>,
    runtime: Handle,
}

impl RowReader {
    pub(super) fn new(database: Database, local: Option<LocalReplica>) -> Self {
        let (fetched, fetched_bytes, has_remote_reads) = Default::default();
        Self { database, local, fetched, fetched_bytes, has_remote_reads, runtime: Handle::current() }
    }

    /// Blocks this thread until the read completes or the node shuts down.
    pub(super) fn wait<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        // A timer panics if it is polled after its runtime has shut down, so a stopping node waits for this call.
        let _waiting = self.database.tasks.token();
        self.runtime.block_on(self.database.stop.run_until_cancelled(read)).unwrap_or(Err(CommandError::Unreadable))
    }

    /// Returns whether all rows were read from the local replica.
    pub(super) fn is_all_local(&self) -> bool {
        !self.has_remote_reads.get()
    }

    fn local_view(&self, key: &Bytes) -> Option<(&ReadView, Bytes)> {
        let LocalReplica { replica, view } = self.local.as_ref()?;
        let encoded = self.database.space.encode(key);
        // Script reads are not validated, so nothing would detect that an acknowledged transaction has yet to write the
        // script here.
        let is_settled = || replica.is_unlocked() && replica.last_commit() == view.last_commit();
        let may_read = !is_script(key) || is_settled();
        (may_read && view.range().contains(&encoded)).then_some((view, encoded))
    }

    fn briefly(&self) -> Database {
        Database { until: Instant::now() + READ_TIMEOUT, ..self.database.clone() }
    }

    fn ask(&self, key: &Bytes) -> impl Future<Output = Result<Option<Row>>> + use<> {
        let database = self.briefly();
        let key = key.clone();
        async move {
            if database.conflicts > 1 && user_key(&key).is_some() {
                // The first read reserves the key. Then wait for writes that were already in flight.
                let _ = database.get(&key).await;
                sleep(Duration::from_millis(database.conflicts.min(10).into())).await;
            }
            database.get(&key).await.map_err(|_| CommandError::Unreadable)
        }
    }
}

impl Rows for RowReader {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        if let Some((view, encoded)) = self.local_view(key) {
            if self.database.conflicts > 1 {
                self.database.server.shared().reservations.hold(&encoded, self.database.owner);
            }
            let found = view.get(&encoded).map_err(|_| CommandError::Unreadable)?;
            let expires = found.as_ref().and_then(|found| found.ends.at()).map(|at| at.millis());
            return Ok(found.map(|found| Row { value: found.value, version: found.commit.0, expires }));
        }
        self.has_remote_reads.set(true);
        self.fetched.borrow().get(key).cloned().unwrap_or_else(|| self.wait(self.ask(key)))
    }

    fn prefetch(&self, keys: &mut dyn Iterator<Item = Bytes>) {
        let whole = kv_proto::keys::keyspace_range(self.database.space.id);
        if self.local.as_ref().is_some_and(|local| local.view.range().covers(&whole)) {
            return;
        }
        let mut fetched = self.fetched.borrow_mut();
        let mut seen = HashSet::new();
        let is_new =
            |key: &Bytes| key.len() <= KEY_BYTES_MAX && self.local_view(key).is_none() && !fetched.contains_key(key);
        let keys: Vec<_> = keys.take(PREFETCH_ROWS_MAX).filter(is_new).filter(|key| seen.insert(key.clone())).collect();
        let mut rows =
            stream::iter(keys).map(|key| self.ask(&key).map(|row| (key, row))).buffer_unordered(READS_AT_ONCE);
        let _ = self.wait(async {
            while self.fetched_bytes.get() < PREFETCH_BYTES_MAX
                && let Some((key, row)) = rows.next().await
            {
                let bytes = key.len() + row.iter().flatten().map(|row| row.value.len()).sum::<usize>();
                self.fetched_bytes.set(self.fetched_bytes.get() + bytes);
                fetched.insert(key, row);
            }
            Ok(())
        });
    }

    fn may_be_stale(&self, key: &Bytes) -> bool {
        self.local.as_ref().is_some_and(|local| local.view.range().contains(&self.database.space.encode(key)))
    }

    fn versions(&self, keys: &[Bytes]) -> Result<Vec<Option<u64>>> {
        self.has_remote_reads.set(true);
        let rows = stream::iter(keys).map(|key| self.ask(key)).buffered(READS_AT_ONCE);
        self.wait(rows.map_ok(|row| row.map(|row| row.version)).try_collect())
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        self.wait(async { self.briefly().scan(among, from, most).await.map_err(|_| CommandError::Unreadable) })
    }
}
