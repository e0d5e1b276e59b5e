//! Has the pages of values deleted that are gone. Whoever leads the first shard of a database does that for all of it.
//!
//! Not here: which pages (kv-values, sweep).

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::slot::Slot;
use kv_values::fault::Fault;
use kv_values::rows::{Batch, DATABASES, Rows};
use kv_values::sweep::{garbage, orphans};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::calls::Database;
use super::rows::Reader;
use super::{PATIENCE, Redis};

/// Between two looks for garbage, each of which wakes the shards of a database.
const EVERY: Duration = Duration::from_secs(30);

/// One look in so many is also for orphans, which reads the head of every large value.
const ORPHANS: u32 = 120;

impl Redis {
    pub(super) async fn sweep(self: Arc<Self>) {
        for look in (1..=ORPHANS).cycle() {
            sleep(EVERY).await;
            for database in 0..DATABASES {
                let first = self.shard(database, Slot::of(b""));
                if first.and_then(|shard| self.leader(shard)) == Some(self.shared().node())
                    && let Ok(database) = self.open(database, Instant::now() + PATIENCE).await
                {
                    self.sweep_one(database, look == ORPHANS).await;
                }
            }
        }
    }

    async fn sweep_one(&self, database: Database, finds_orphans: bool) {
        let (reader, runtime, stop) = (Reader::new(database.clone(), None), Handle::current(), self.stop.clone());
        let now = self.shared().clock.wall_millis();
        let swept = kv_raft::blocking::spawn_blocking(move || {
            let commit = |batch: Batch| {
                let (began, database) =
                    (Instant::now(), Database { until: Instant::now() + PATIENCE, ..database.clone() });
                let done = runtime.block_on(stop.run_until_cancelled(database.commit(batch)));
                // Half of the time is for others.
                std::thread::sleep(began.elapsed());
                done.and_then(Result::ok).map(drop).ok_or(Fault::Unreadable)
            };
            let rows: Rc<dyn Rows> = Rc::new(reader);
            finds_orphans.then(|| orphans(&rows, now, &commit)).transpose().and_then(|_| garbage(&rows, &commit))
        });
        if !matches!(swept.await, Ok(Ok(()))) {
            tracing::debug!("a sweep was cut short; the next one goes on");
        }
    }
}
