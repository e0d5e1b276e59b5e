//! Runs the steps of a sweep on blocking threads. Small values are swept concurrently, so that they share commits.
//!
//! Invariants: the workers of one [`Workers`] together read or delete no more rows at a time than one large value does.
//!
//! Not here: when to sweep (`sweep`).

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kv_proto::slot::Slot;
use kv_values::errors::{CommandError, Result};
use kv_values::rows::{Among, Batch, Position, Row, Rows};
use kv_values::sweep::{Commit, ROWS_AT_ONCE};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::COMMAND_TIMEOUT;
use super::blocking::spawn_blocking;
use super::database::Database;
use super::execute::rows::{READS_AT_ONCE, RowReader};
use super::stalled_shards::StalledShards;

/// The most values that are swept concurrently.
const WORKERS: usize = 16;

/// Sweeps in one database.
pub(super) struct Workers {
    database: Database,
    /// Has a permit for each row of the largest batch.
    row_permits: Arc<Semaphore>,
    stalled_shards: Arc<StalledShards>,
}

/// The result of one step.
pub(super) struct Swept<T> {
    pub(super) result: Result<T>,
    /// The time spent in commits and their pauses, or `None` if the step wrote nothing.
    pub(super) commit_time: Option<Duration>,
}

impl Workers {
    pub(super) fn new(database: Database, stalled_shards: Arc<StalledShards>) -> Self {
        Self { database, row_permits: Arc::new(Semaphore::new(ROWS_AT_ONCE)), stalled_shards }
    }

    /// Runs one step, whose scans cover only `slots` if they are set.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        slots: Option<RangeInclusive<Slot>>,
        step: impl FnOnce(&Rc<dyn Rows>, Commit<'_>) -> Result<T> + Send + 'static,
    ) -> Swept<T> {
        let mut reader = RowReader::new(self.database.clone(), None);
        if let Some(slots) = slots {
            reader.limit_scans(slots);
        }
        let (database, row_permits) = (self.database.clone(), Arc::clone(&self.row_permits));
        let stalled_shards = Arc::clone(&self.stalled_shards);
        let swept = spawn_blocking(move || {
            let worker =
                Rc::new(Worker { reader, database, row_permits, stalled_shards, commit_time: Cell::new(None) });
            let result = step(&(Rc::clone(&worker) as Rc<dyn Rows>), &|batch| worker.commit(batch));
            Swept { result, commit_time: worker.commit_time.get() }
        });
        swept.await.unwrap_or(Swept { result: Err(CommandError::Unreadable), commit_time: None })
    }

    /// Runs a step for each item, and returns the results in any order.
    pub(super) async fn run_each<I: Clone + Send + 'static, T: Send + 'static>(
        &self,
        items: Vec<I>,
        step: fn(&Rc<dyn Rows>, I, Commit<'_>) -> Result<T>,
    ) -> Vec<(I, Result<T>)> {
        let run = |item: I| async move {
            let own = item.clone();
            (item, self.run(None, move |rows, commit| step(rows, own, commit)).await.result)
        };
        stream::iter(items).map(run).buffer_unordered(WORKERS).collect().await
    }
}

struct Worker {
    reader: RowReader,
    database: Database,
    row_permits: Arc<Semaphore>,
    stalled_shards: Arc<StalledShards>,
    commit_time: Cell<Option<Duration>>,
}

impl Worker {
    fn reserve(&self, rows: usize) -> Result<SemaphorePermit<'_>> {
        let permits = self.row_permits.acquire_many(rows.min(ROWS_AT_ONCE) as u32);
        self.reader.wait(async { permits.await.map_err(|_| CommandError::Unreadable) })
    }

    fn commit(&self, batch: Batch) -> Result<()> {
        let _permits = self.reserve(batch.edits.len())?;
        let began = Instant::now();
        let database = Database { until: began + COMMAND_TIMEOUT, ..self.database.clone() };
        let committed = self.reader.wait(async {
            database.commit(batch).await.map_err(|_| CommandError::Unreadable)?;
            // Throttle each worker to a 50% duty cycle, to leave time for client requests.
            sleep(began.elapsed()).await;
            Ok(())
        });
        self.commit_time.update(|time| Some(time.unwrap_or_default() + began.elapsed()));
        committed
    }
}

impl Rows for Worker {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        let shard = self.database.shard_of(&self.database.space.encode(key)).ok_or(CommandError::Unreadable)?;
        self.stalled_shards.read(shard, Instant::now, || self.reader.get(key))
    }

    fn versions(&self, keys: &[Bytes]) -> Result<Vec<Option<u64>>> {
        // These reads return whole pages.
        let _permits = self.reserve(keys.len() * (ROWS_AT_ONCE / READS_AT_ONCE))?;
        self.reader.versions(keys)
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        self.reader.keys(among, from, most)
    }
}
