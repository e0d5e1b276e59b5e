//! Schedules garbage collection of the rows (pages) left behind by large Redis values. Three loops run independently,
//! so that a long search delays neither deleted nor expired values:
//!
//! - The leader of each shard collects its garbage rows.
//! - Any node frees the values in its schedule when they expire.
//! - The leader searches its slots for the remaining orphans.
//!
//! A copy of a database under another name has no schedule, so the search finds its expired values.
//!
//! Invariants: a shard that has not changed since its last sweep is read only once an hour, so it can hibernate.
//!
//! Not here: deciding which pages are garbage (kv-values, `sweep`).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::{log, stalls};
use kv_node_catalog::ShardInfo;
use kv_proto::ids::ShardId;
use kv_proto::keys::{self, SLOT_PREFIX_BYTES};
use kv_proto::redis_rows::{self, ValueId, holds_redis_rows};
use kv_proto::slot::{SLOTS, Slot};
use kv_proto::timestamp::Timestamp;
use kv_values::rows::keyspace;
use kv_values::sweep::{LinkedValues, LiveHead, ROWS_AT_ONCE, collect, free_expired, garbage_keys, orphans};
use tokio::time::{Instant, sleep};

use super::database::check_level;
use super::stalled_shards::STALL_PAUSE;
use super::sweep_workers::{Swept, Workers};
use super::{COMMAND_TIMEOUT, Redis};

/// The interval between the sweeps of a shard that changes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
// A value that was skipped is due again only after the pause of its shard.
const _: () = assert!(STALL_PAUSE.as_secs() < SWEEP_INTERVAL.as_secs());

/// The interval between the sweeps of an unchanged shard, which find the pages whose grace period has ended.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// A search for orphans reads the head row of every large value, so the node pauses for this multiple of its duration.
const SEARCH_PAUSE_FACTOR: u32 = 20;

/// The least delay before an expiry is checked again. The leader's clock may be behind this node's.
const RECHECK_DELAY_MS: u64 = 1000;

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
    keyspace: String,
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

/// Collects the garbage rows of some slots, and returns whether nothing interrupted that.
async fn collect_slots(workers: &Workers, slots: &RangeInclusive<Slot>) -> bool {
    let mut from = None;
    loop {
        let listed = workers.run(Some(slots.clone()), move |rows, _| garbage_keys(rows, from.as_ref())).await;
        let Ok((keys, next)) = listed.result else { return false };
        if workers.run_each(keys, collect).await.iter().any(|(_, collected)| collected.is_err()) {
            log::debug!("a Redis sweep was interrupted; the next one will continue");
            return false;
        }
        if next.is_none() {
            return true;
        }
        from = next;
    }
}

/// Records a round of a sweep, with a shard whose sweep has failed if there is one.
fn record_round(job: &'static str, failed: Option<ShardId>) {
    stalls::record(job, failed.map(|shard| format!("the rows of shard {shard} cannot be read or deleted")));
}

impl Redis {
    pub(super) async fn sweep(self: Arc<Self>) {
        tokio::join!(self.collect_garbage(), self.free_expired_values(), self.search_orphans());
    }

    async fn collect_garbage(&self) {
        // The last commit of each shard before its last complete collection.
        let mut collected = BTreeMap::<ShardId, Timestamp>::new();
        loop {
            sleep(SWEEP_INTERVAL).await;
            let shards = self.led_shards();
            collected.retain(|shard, _| shards.contains_key(shard));
            let mut failed = None;
            for (id, LedShard { keyspace, slots, commits }) in shards {
                if collected.get(&id) != Some(&commits.shard)
                    && let Some(workers) = self.workers(keyspace)
                {
                    if collect_slots(&workers, &slots).await {
                        collected.insert(id, commits.shard);
                    } else {
                        failed = Some(id);
                    }
                }
            }
            record_round("Redis garbage collection", failed);
        }
    }

    async fn free_expired_values(&self) {
        let (schedule, clock) = (&self.server.redis_deadlines().values, &self.shared().clock);
        loop {
            let mut by_database = BTreeMap::<u32, Vec<(ValueId, u64)>>::new();
            for ((database, id), version) in schedule.take_due(clock, ROWS_AT_ONCE).await {
                by_database.entry(database).or_default().push((id, version));
            }
            for (database, values) in by_database {
                let Some(workers) = self.workers(keyspace(database)) else { continue };
                let freed =
                    workers.run_each(values, |rows, (id, version), commit| free_expired(rows, id, version, commit));
                for ((id, version), result) in freed.await {
                    let now = clock.millis_or_wall();
                    match result {
                        Ok(Some(LiveHead { version: current, expires: Some(at) })) => {
                            schedule.insert((database, id), at.max(now + RECHECK_DELAY_MS), version.max(current));
                        }
                        Ok(Some(LiveHead { expires: None, .. }) | None) => {}
                        Err(_) => schedule.insert((database, id), now + SWEEP_INTERVAL.as_millis() as u64, version),
                    }
                }
            }
        }
    }

    async fn search_orphans(&self) {
        let mut searches = BTreeMap::<ShardId, Search>::new();
        let mut linked_values = BTreeMap::<ShardId, LinkedValues>::new();
        let mut paused_until = Instant::now();
        loop {
            sleep(SWEEP_INTERVAL).await;
            let written = self.executor.take_written_values();
            let shards = self.led_shards();
            linked_values.retain(|shard, _| shards.contains_key(shard));
            searches.retain(|shard, _| shards.contains_key(shard));
            let may_search = Instant::now() >= paused_until;
            let mut search_time = Duration::ZERO;
            let mut failed = None;
            for (id, LedShard { keyspace, slots, commits }) in shards {
                let linked = linked_values.entry(id).or_default();
                if let Some(written) = redis_rows::database(&keyspace).and_then(|database| written.get(&database)) {
                    linked.merge(written, &slots);
                }
                let began = Instant::now();
                if !may_search || searches.get(&id).is_some_and(|last| !last.is_outdated(commits, began)) {
                    continue;
                }
                let Some(workers) = self.workers(keyspace) else { continue };
                let (now, earlier) = (self.shared().clock.millis().unwrap_or(0), linked.clone());
                let Swept { result, commit_time } =
                    workers.run(Some(slots.clone()), move |rows, commit| orphans(rows, now, &earlier, commit)).await;
                search_time += began.elapsed().saturating_sub(commit_time.unwrap_or_default());
                if let Ok(found) = result {
                    searches.insert(id, Search { began, commits, has_renamed_values: found.has_renamed() });
                    *linked = found;
                } else {
                    failed = Some(id);
                }
                if commit_time.is_some() {
                    collect_slots(&workers, &slots).await;
                }
            }
            if may_search {
                record_round("Redis orphan search", failed);
                paused_until = Instant::now() + (search_time * SEARCH_PAUSE_FACTOR).min(IDLE_SWEEP_INTERVAL);
            }
        }
    }

    fn led_shards(&self) -> BTreeMap<ShardId, LedShard> {
        let view = self.shared().view.load();
        let mut led = BTreeMap::new();
        for keyspace in view.catalog().keyspaces.iter().filter(|keyspace| holds_redis_rows(keyspace)) {
            let Some(space) = self.writable_space(keyspace.name.clone()) else { continue };
            let shards = view.shards_of(space.id).into_iter();
            let local: Vec<_> =
                shards.filter_map(|info| Some((self.shared().host.replica(info.id())?, info))).collect();
            let database = local.iter().map(|(replica, _)| replica.last_commit()).max().unwrap_or_default();
            for (replica, info) in local {
                let Some(slots) = slots_of(&info).filter(|_| replica.is_leader()) else { continue };
                let commits = Commits { shard: replica.last_commit(), database };
                led.insert(info.id(), LedShard { keyspace: keyspace.name.clone(), slots, commits });
            }
        }
        led
    }

    /// Returns `None` for a keyspace that cannot be swept now. An ordinary keyspace may have taken the name of a copy.
    fn workers(&self, name: String) -> Option<Workers> {
        check_level(self.shared()).ok()?;
        self.shared().view.load().keyspace(&name).filter(|keyspace| holds_redis_rows(keyspace))?;
        let space = self.writable_space(name.clone())?;
        let database = self.databases.open_space(name, space, Instant::now() + COMMAND_TIMEOUT).ok()?;
        Some(Workers::new(database, Arc::clone(&self.stalled_shards)))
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
