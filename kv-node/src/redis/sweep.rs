//! Schedules garbage collection of the rows (pages) left behind by large Redis values. The leader of a database's first
//! shard sweeps the whole database.
//!
//! Not here: deciding which pages are garbage (kv-values, `sweep`).

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::slot::Slot;
use kv_values::errors::CommandError;
use kv_values::rows::{Batch, DATABASES, Rows};
use kv_values::sweep::{garbage, orphans};
use tokio::time::{Instant, sleep};

use super::blocking::spawn_blocking;
use super::calls::Database;
use super::rows::RowReader;
use super::{COMMAND_TIMEOUT, Redis};

/// The interval between sweeps. Each one wakes the database's hibernated shards.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// One in this many sweeps also searches for orphans, which reads the head row of every large value.
const SWEEPS_PER_ORPHAN_SCAN: u32 = 120;

impl Redis {
    pub(super) async fn sweep(self: Arc<Self>) {
        for sweep in (1..=SWEEPS_PER_ORPHAN_SCAN).cycle() {
            sleep(SWEEP_INTERVAL).await;
            for database in 0..DATABASES {
                let first = self.shard(database, Slot::of(b""));
                if first.and_then(|shard| self.leader(shard)) == Some(self.shared().node())
                    && let Ok(database) = self.open(database, Instant::now() + COMMAND_TIMEOUT).await
                {
                    self.sweep_one(database, sweep == SWEEPS_PER_ORPHAN_SCAN).await;
                }
            }
        }
    }

    async fn sweep_one(&self, database: Database, finds_orphans: bool) {
        let reader = RowReader::new(database.clone(), None);
        let now = self.shared().clock.millis().unwrap_or(0);
        let swept = spawn_blocking(move || {
            let reader = Rc::new(reader);
            let commit = |batch: Batch| {
                let began = Instant::now();
                let database = Database { until: began + COMMAND_TIMEOUT, ..database.clone() };
                reader.wait(async {
                    database.commit(batch).await.map_err(|_| CommandError::Unreadable)?;
                    // Throttle to a 50% duty cycle, to leave time for client requests.
                    sleep(began.elapsed()).await;
                    Ok(())
                })
            };
            let rows = Rc::clone(&reader) as Rc<dyn Rows>;
            finds_orphans.then(|| orphans(&rows, now, &commit)).transpose().and_then(|_| garbage(&rows, &commit))
        });
        if !matches!(swept.await, Ok(Ok(()))) {
            tracing::debug!("a Redis sweep was interrupted; the next one will continue");
        }
    }
}
