//! Schedules garbage collection of the rows (pages) left behind by large Redis values. The leader of each shard sweeps
//! its slots.
//!
//! Invariants: a shard that has not changed since its last sweep is read only once an hour, so it can hibernate.
//!
//! Not here: deciding which pages are garbage (kv-values, `sweep`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::ShardId;
use kv_proto::keys::{self, SLOT_PREFIX_BYTES};
use kv_proto::slot::{SLOTS, Slot};
use kv_proto::timestamp::Timestamp;
use kv_values::errors::CommandError;
use kv_values::rows::{Batch, DATABASES, Rows, keyspace};
use kv_values::sweep::{LinkedValues, garbage, orphans};
use tokio::time::{Instant, sleep};

use super::blocking::spawn_blocking;
use super::calls::Database;
use super::rows::RowReader;
use super::{COMMAND_TIMEOUT, Redis};
use crate::catalog::ShardInfo;

/// The interval between the sweeps of a shard that changes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);

/// The interval between the sweeps of an unchanged shard, which find the pages whose grace period has ended.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// A search for orphans reads the head row of every large value, so the node pauses for this multiple of its duration.
const SEARCH_PAUSE_FACTOR: u32 = 20;

/// The latest commits that this node has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Commits {
    shard: Timestamp,
    /// In any replica of the database.
    database: Timestamp,
}

/// The last complete search of a shard for orphans.
struct Search {
    began: Instant,
    commits: Commits,
    has_renamed_values: bool,
}

impl Search {
    /// Returns whether the shard may have new garbage.
    fn is_outdated(&self, commits: Commits, now: Instant) -> bool {
        commits.shard != self.commits.shard
            || (self.has_renamed_values && commits.database != self.commits.database)
            || now >= self.began + IDLE_SWEEP_INTERVAL
    }
}

/// A shard that this node leads.
struct LedShard {
    database: u32,
    slots: RangeInclusive<Slot>,
    commits: Commits,
}

/// Returns the slots of which a shard holds at least a part.
fn slots_of(shard: &ShardInfo) -> Option<RangeInclusive<Slot>> {
    let first = keys::slot_of(shard.range.start()).map_or(0, Slot::get);
    let end = shard.range.end();
    let end = keys::slot_of(end).map_or(SLOTS, |slot| slot.get() + u16::from(end.len() > SLOT_PREFIX_BYTES));
    Some(Slot::new(first)?..=Slot::new(end.checked_sub(1)?)?)
}

impl Redis {
    pub(super) async fn sweep(self: Arc<Self>) {
        let mut searches = BTreeMap::<ShardId, Search>::new();
        let mut linked_values = BTreeMap::<ShardId, LinkedValues>::new();
        let mut paused_until = Instant::now();
        loop {
            sleep(SWEEP_INTERVAL).await;
            let written = std::mem::take(&mut *self.written_values.lock());
            let shards = self.led_shards();
            linked_values.retain(|shard, _| shards.contains_key(shard));
            searches.retain(|shard, _| shards.contains_key(shard));
            let may_search = Instant::now() >= paused_until;
            let mut search_time = Duration::ZERO;
            for (id, LedShard { database, slots, commits }) in shards {
                let linked = linked_values.entry(id).or_default();
                if let Some(written) = written.get(&database) {
                    linked.merge(written, &slots);
                }
                let began = Instant::now();
                if searches.get(&id).is_some_and(|last| !last.is_outdated(commits, began)) {
                    continue;
                }
                let Ok(database) = self.open(database, began + COMMAND_TIMEOUT).await else { continue };
                let (found, time) = self.sweep_slots(database, slots, may_search.then(|| linked.clone())).await;
                search_time += time;
                if let Some(found) = found {
                    searches.insert(id, Search { began, commits, has_renamed_values: found.has_renamed() });
                    *linked = found;
                }
            }
            if may_search {
                paused_until = Instant::now() + (search_time * SEARCH_PAUSE_FACTOR).min(IDLE_SWEEP_INTERVAL);
            }
        }
    }

    fn led_shards(&self) -> BTreeMap<ShardId, LedShard> {
        let shared = self.shared();
        let mut led = BTreeMap::new();
        for database in 0..DATABASES {
            let Ok(space) = self.space(keyspace(database)) else { continue };
            let shards = shared.view.load().shards_of(space.id);
            let replicas = || shards.iter().filter_map(|shard| Some((shard, shared.host.replica(shard.id())?)));
            let Some(latest) = replicas().map(|(_, replica)| replica.last_commit()).max() else { continue };
            for (shard, replica) in replicas().filter(|(_, replica)| replica.is_leader()) {
                let commits = Commits { shard: replica.last_commit(), database: latest };
                led.extend(slots_of(shard).map(|slots| (shard.id(), LedShard { database, slots, commits })));
            }
        }
        led
    }

    /// Deletes the garbage of some slots, after a search for orphans if `earlier` is set. Returns the linked values
    /// after a complete sweep, and the time that the search spent reading.
    async fn sweep_slots(
        &self,
        database: Database,
        slots: RangeInclusive<Slot>,
        earlier: Option<LinkedValues>,
    ) -> (Option<LinkedValues>, Duration) {
        let mut reader = RowReader::new(database.clone(), None);
        reader.limit_scans(slots);
        let now = self.shared().clock.millis().unwrap_or(0);
        let swept = spawn_blocking(move || {
            let reader = Rc::new(reader);
            let commit_time = Cell::new(Duration::ZERO);
            let commit = |batch: Batch| {
                let began = Instant::now();
                let database = Database { until: began + COMMAND_TIMEOUT, ..database.clone() };
                let committed = reader.wait(async {
                    database.commit(batch).await.map_err(|_| CommandError::Unreadable)?;
                    // Throttle to a 50% duty cycle, to leave time for client requests.
                    sleep(began.elapsed()).await;
                    Ok(())
                });
                commit_time.update(|time| time + began.elapsed());
                committed
            };
            let rows = Rc::clone(&reader) as Rc<dyn Rows>;
            let began = Instant::now();
            let found = earlier.map(|earlier| orphans(&rows, now, &earlier, &commit)).transpose();
            let search_time = began.elapsed().saturating_sub(commit_time.get());
            let swept = garbage(&rows, &commit).and(found);
            if swept.is_err() {
                tracing::debug!("a Redis sweep was interrupted; the next one will continue");
            }
            (swept.ok().flatten(), search_time)
        });
        swept.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_shard_is_swept_only_hourly_or_for_a_renamed_value() {
        let began = Instant::now();
        let commits = |shard, database| Commits { shard: Timestamp(shard), database: Timestamp(database) };
        let mut search = Search { began, commits: commits(1, 1), has_renamed_values: false };
        assert!(!search.is_outdated(commits(1, 2), began + 10 * SWEEP_INTERVAL));
        assert!(search.is_outdated(commits(2, 2), began));
        assert!(search.is_outdated(commits(1, 1), began + IDLE_SWEEP_INTERVAL));
        search.has_renamed_values = true;
        assert!(search.is_outdated(commits(1, 2), began) && !search.is_outdated(commits(1, 1), began));
    }
}
