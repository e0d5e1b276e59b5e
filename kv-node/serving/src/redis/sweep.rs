//! Schedules garbage collection of the rows (pages) left behind by large Redis values. Three loops run independently,
//! so that a long search delays neither deleted nor expired values:
//!
//! - The leader of each shard collects its garbage rows.
//! - Any node frees the values in its schedule when they expire.
//! - The leader searches its slots for the remaining orphans.
//!
//! A copy of a database under another name has no schedule, so the search finds its expired values.
//!
//! Invariants: a shard that has not changed since its last sweep is read only once an hour, so it can hibernate. A
//! scan seeks in every slot, so it is repeated only if its result may differ: writes of small values cause none.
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
use kv_raft::data_engine::SearchedRowVersions;
use kv_values::rows::keyspace;
use kv_values::sweep::{
    LinkedValues, LiveHead, OrphanSearch, ROWS_AT_ONCE, collect, free_expired, garbage_keys, search_orphans,
};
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

/// The inputs of a scan for one kind of row. While they stay the same, so does its result.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ScanInputs {
    slots: RangeInclusive<Slot>,
    /// The replica's version of those rows.
    version: u64,
}

/// The last complete collection of a shard's garbage.
struct Collection {
    inputs: ScanInputs,
    /// The shard's last commit before the collection, if that found rows. Some may have had to wait for a later write.
    found_at: Option<Timestamp>,
}

impl Collection {
    fn is_outdated(&self, inputs: &ScanInputs, commit: Timestamp) -> bool {
        *inputs != self.inputs || self.found_at.is_some_and(|found_at| found_at != commit)
    }
}

/// The last complete search of a shard for orphans.
struct Search {
    /// The start of the last search that scanned the shard.
    scanned: Instant,
    inputs: ScanInputs,
    commits: Commits,
    /// See [`OrphanSearch::values`].
    values: Option<Vec<ValueId>>,
    has_renamed_values: bool,
}

impl Search {
    /// Returns whether the next search must scan for owner rows, because they may have changed.
    fn needs_scan(&self, inputs: &ScanInputs, now: Instant) -> bool {
        *inputs != self.inputs || now >= self.scanned + IDLE_SWEEP_INTERVAL
    }

    /// Returns whether the shard may have new garbage.
    fn is_outdated(&self, inputs: &ScanInputs, commits: Commits, now: Instant) -> bool {
        let has_values = self.values.as_ref().is_none_or(|values| !values.is_empty());
        self.needs_scan(inputs, now)
            || (has_values && commits.shard != self.commits.shard)
            || (self.has_renamed_values && commits.database != self.commits.database)
    }
}

/// A shard that this node leads.
struct LedShard {
    keyspace: String,
    slots: RangeInclusive<Slot>,
    commits: Commits,
    versions: SearchedRowVersions,
}

/// Returns the slots of which a shard holds at least a part.
fn slots_of(shard: &ShardInfo) -> Option<RangeInclusive<Slot>> {
    let first = keys::slot_of(shard.range.start()).map_or(0, Slot::get);
    let end = shard.range.end();
    let end = keys::slot_of(end).map_or(SLOTS, |slot| slot.get() + u16::from(end.len() > SLOT_PREFIX_BYTES));
    Some(Slot::new(first)?..=Slot::new(end.checked_sub(1)?)?)
}

/// Collects the garbage rows of some slots. Returns whether there were any, or `None` if the collection was interrupted.
async fn collect_slots(workers: &Workers, slots: &RangeInclusive<Slot>) -> Option<bool> {
    let mut from = None;
    let mut has_found = false;
    loop {
        let listed = workers.run(Some(slots.clone()), move |rows, _| garbage_keys(rows, from.as_ref())).await;
        let (keys, next) = listed.result.ok()?;
        has_found |= !keys.is_empty();
        if workers.run_each(keys, collect).await.iter().any(|(_, collected)| collected.is_err()) {
            log::debug!("a Redis sweep was interrupted; the next one will continue");
            return None;
        }
        if next.is_none() {
            return Some(has_found);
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
        let mut collected = BTreeMap::<ShardId, Collection>::new();
        loop {
            sleep(SWEEP_INTERVAL).await;
            let shards = self.led_shards();
            collected.retain(|shard, _| shards.contains_key(shard));
            let mut failed = None;
            for (id, LedShard { keyspace, slots, commits, versions }) in shards {
                let inputs = ScanInputs { slots, version: versions.garbage };
                if collected.get(&id).is_none_or(|last| last.is_outdated(&inputs, commits.shard))
                    && let Some(workers) = self.workers(keyspace)
                {
                    if let Some(has_found) = collect_slots(&workers, &inputs.slots).await {
                        collected.insert(id, Collection { inputs, found_at: has_found.then_some(commits.shard) });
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
            for (id, LedShard { keyspace, slots, commits, versions }) in shards {
                let linked = linked_values.entry(id).or_default();
                if let Some(written) = redis_rows::database(&keyspace).and_then(|database| written.get(&database)) {
                    linked.merge(written, &slots);
                }
                let began = Instant::now();
                let inputs = ScanInputs { slots: slots.clone(), version: versions.owners };
                let last = searches.get(&id);
                if !may_search || last.is_some_and(|last| !last.is_outdated(&inputs, commits, began)) {
                    continue;
                }
                let Some(workers) = self.workers(keyspace) else { continue };
                let (now, earlier) = (self.shared().clock.millis().unwrap_or(0), linked.clone());
                let reused = last.filter(|last| last.values.is_some() && !last.needs_scan(&inputs, began));
                let (scanned, values) = reused.map_or((began, None), |last| (last.scanned, last.values.clone()));
                let search = workers
                    .run(Some(slots.clone()), move |rows, commit| search_orphans(rows, now, &earlier, values, commit));
                let Swept { result, commit_time } = search.await;
                search_time += began.elapsed().saturating_sub(commit_time.unwrap_or_default());
                if let Ok(OrphanSearch { linked: found, values }) = result {
                    let has_renamed_values = found.has_renamed();
                    searches.insert(id, Search { scanned, inputs, commits, values, has_renamed_values });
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
                let versions = replica.searched_row_versions();
                led.insert(info.id(), LedShard { keyspace: keyspace.name.clone(), slots, commits, versions });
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

    fn inputs(last_slot: u16, version: u64) -> ScanInputs {
        ScanInputs { slots: Slot::new(0).unwrap()..=Slot::new(last_slot).unwrap(), version }
    }

    fn commits(shard: u64, database: u64) -> Commits {
        Commits { shard: Timestamp(shard), database: Timestamp(database) }
    }

    fn search(values: Option<Vec<ValueId>>) -> Search {
        Search {
            scanned: Instant::now(),
            inputs: inputs(9, 1),
            commits: commits(1, 1),
            values,
            has_renamed_values: false,
        }
    }

    #[test]
    fn an_unchanged_shard_is_swept_only_hourly_or_for_a_renamed_value() {
        let mut search = search(None);
        let (began, same) = (search.scanned, inputs(9, 1));
        assert!(!search.is_outdated(&same, commits(1, 2), began + 10 * SWEEP_INTERVAL));
        assert!(search.is_outdated(&same, commits(2, 2), began));
        assert!(search.is_outdated(&same, commits(1, 1), began + IDLE_SWEEP_INTERVAL));
        search.has_renamed_values = true;
        assert!(search.is_outdated(&same, commits(1, 2), began) && !search.is_outdated(&same, commits(1, 1), began));
    }

    #[test]
    fn a_shard_is_scanned_for_owners_again_only_if_they_or_its_slots_have_changed() {
        let empty = search(Some(Vec::new()));
        let now = empty.scanned;
        assert!(!empty.is_outdated(&inputs(9, 1), commits(2, 2), now));
        for changed in [inputs(9, 2), inputs(10, 1)] {
            assert!(empty.is_outdated(&changed, commits(1, 1), now) && empty.needs_scan(&changed, now));
        }
        // A blind write may have replaced the head of the known value.
        let known = search(Some(vec![ValueId { slot: Slot::of(b"a"), number: 1 }]));
        assert!(known.is_outdated(&inputs(9, 1), commits(2, 2), now) && !known.needs_scan(&inputs(9, 1), now));
    }

    #[test]
    fn other_writes_repeat_a_collection_only_if_it_found_garbage() {
        let mut collection = Collection { inputs: inputs(9, 1), found_at: None };
        assert!(!collection.is_outdated(&inputs(9, 1), Timestamp(2)));
        assert!(collection.is_outdated(&inputs(9, 2), Timestamp(1)));
        collection.found_at = Some(Timestamp(1));
        assert_eq!([1, 2].map(|commit| collection.is_outdated(&inputs(9, 1), Timestamp(commit))), [false, true]);
    }
}
