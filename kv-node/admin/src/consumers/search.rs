//! Finds the consumer groups in the shards that this node leads.
//!
//! Invariants: a search reads only the keys of the local replica, with one seek per occupied hash slot; a shard is
//! searched again only after it has written a group's first position; long searches take a hundredth of one thread's time.
//!
//! Not here: whether the keys that were found hold a valid group (kv-client).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kv_node_base::time::now_ms;
use kv_node_catalog::view::{layout, serves};
use kv_node_state::node::NodeShared;
use kv_proto::ids::{CONSUMER_PREFIX, FIRST_PART_SUFFIX, KeyspaceId, SYSTEM_SHARD, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::admin::v1::{Keyspace, LinkRole};
use kv_proto::slot::Slot;
use kv_raft::blocking::spawn_blocking;
use kv_raft::data_engine::{ReadView, ScanAction, ScanSpec};
use kv_raft::replica::{ReadMode, Replica};
use kv_raft::ticks;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// How often the node looks for shards to search. It looks more often just after its start, while it gains leaders.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// A search drains the shard's write buffer, so it waits for such a pause in the writes, up to [`BUSY_INTERVAL`].
const QUIET_PERIOD: Duration = Duration::from_secs(2);
const BUSY_INTERVAL: Duration = Duration::from_secs(60);

/// A step ends after this many keys, including deleted ones.
const STEP_KEYS_MAX: usize = 512;

/// The pause after a step, as a multiple of its duration. A step that took very long has waited for the CPU or disk.
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// A shard with no more keys than this is searched without a pause.
const UNPACED_KEYS_MAX: usize = 32;

/// The most groups that a node monitors, which bounds its status and its time series.
const GROUPS_MAX: usize = 1000;

/// A group with a longer name is not monitored, because the statuses of all nodes must fit in one message.
const NAME_BYTES_MAX: usize = 255;

/// The node's status names this many keyspaces with groups that are not monitored.
const UNMONITORED_KEYSPACES_MAX: usize = 16;

/// Identifies a consumer group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    pub(super) keyspace: String,
    pub(super) name: String,
    /// The keyspace's generation. A forced recovery changes it, which invalidates earlier measurements.
    generation: u64,
}

/// The last search of a shard.
struct Search {
    /// The version of the shard's first positions, and its range, at that time; `None` before the first search.
    covered: Option<(u64, KeyRange)>,
    at: Instant,
    found: GroupNames,
}

/// The groups of one shard. The search ends once it has more than [`GROUPS_MAX`] names.
#[derive(Default)]
struct GroupNames {
    names: Vec<String>,
    has_long_names: bool,
}

impl GroupNames {
    fn add(&mut self, name: String) {
        if name.len() <= NAME_BYTES_MAX { self.names.push(name) } else { self.has_long_names = true }
    }
}

/// Selects the groups to monitor. They are ranked within their keyspace, so that the limit drops those of the keyspace
/// with the most.
#[derive(Default)]
struct Selection {
    ranked: BTreeSet<(usize, Group)>,
    counts: BTreeMap<u32, usize>,
    /// The keyspaces with groups that were not selected.
    unmonitored: BTreeSet<String>,
}

impl Selection {
    fn add(&mut self, keyspace: &Keyspace, found: &GroupNames) {
        let generation = keyspace.lineage.as_ref().map_or(0, |lineage| lineage.generation);
        let count = self.counts.entry(keyspace.keyspace_id).or_default();
        let room = GROUPS_MAX.saturating_sub(*count);
        if found.has_long_names || found.names.len() > room {
            self.unmonitored.insert(keyspace.name.clone());
        }
        for name in found.names.iter().take(room) {
            *count += 1;
            self.ranked.insert((*count, Group { keyspace: keyspace.name.clone(), name: name.clone(), generation }));
            if self.ranked.len() > GROUPS_MAX {
                self.unmonitored.extend(self.ranked.pop_last().map(|(_, group)| group.keyspace));
            }
        }
    }
}

/// Publishes the groups whenever they change. Runs until it is dropped.
pub(super) async fn run(shared: &NodeShared, found: watch::Sender<BTreeSet<Group>>) {
    let mut searches = BTreeMap::<ShardId, Search>::new();
    loop {
        ticks::sleep((shared.started.elapsed() / 16).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        let view = shared.view.load_full();
        let mut earlier = std::mem::take(&mut searches);
        let mut selection = Selection::default();
        for replica in shared.host.replicas() {
            let id = replica.shard();
            let Some(shard) = view.shard(id).filter(|_| id != SYSTEM_SHARD && replica.is_leader()) else { continue };
            let keyspace = view.keyspace_by_id(KeyspaceId(shard.descriptor.keyspace_id));
            let Some(keyspace) = keyspace.filter(|keyspace| may_have_groups(keyspace)) else { continue };
            let mut search = earlier.remove(&id).unwrap_or_else(|| Search {
                covered: None,
                at: Instant::now(),
                found: GroupNames::default(),
            });
            let commit = replica.last_commit();
            let covered = Some((replica.consumer_positions_version(), shard.range.clone()));
            let quiet_for = Duration::from_millis(now_ms().saturating_sub(commit.millis()));
            let is_due =
                quiet_for >= QUIET_PERIOD.min(shared.started.elapsed()) || search.at.elapsed() >= BUSY_INTERVAL;
            if search.covered != covered
                && is_due
                && let Some(names) = names_in(&replica, KeyspaceId(keyspace.keyspace_id), layout(keyspace)).await
            {
                search = Search { covered, at: Instant::now(), found: names };
            }
            selection.add(keyspace, &search.found);
            searches.insert(id, search);
        }
        *shared.unmonitored_consumer_keyspaces.lock() =
            selection.unmonitored.into_iter().take(UNMONITORED_KEYSPACES_MAX).collect();
        let groups: BTreeSet<Group> = selection.ranked.into_iter().map(|(_, group)| group).collect();
        if *found.borrow() != groups {
            found.send_replace(groups);
        }
    }
}

/// An etcd keyspace refuses groups, and nobody can read a group in a standby.
fn may_have_groups(keyspace: &Keyspace) -> bool {
    serves(keyspace)
        && keyspace.etcd.is_none()
        && keyspace.link.as_ref().is_none_or(|link| link.role() != LinkRole::Follows)
}

/// Returns the names of a replica's groups, or `None` if the replica cannot be read now.
async fn names_in(replica: &Replica, keyspace: KeyspaceId, layout: Layout) -> Option<GroupNames> {
    let mut found = GroupNames::default();
    let mut next = Some(Bytes::new());
    while found.names.len() <= GROUPS_MAX
        && let Some(from) = next.take()
    {
        let view = replica.read(ReadMode::Stale { max_staleness: None }).await.ok()?.without_caching();
        let view = if from.is_empty() { view } else { view.without_recent_writes() };
        let step = spawn_blocking(move || step(&view, keyspace, layout, from)).await.ok()??;
        step.names.into_iter().for_each(|name| found.add(name));
        next = step.next;
        sleep(step.pause).await;
    }
    Some(found)
}

/// The result of one step of a search.
struct Step {
    names: Vec<String>,
    next: Option<Bytes>,
    pause: Duration,
}

/// Searches the next keys. Blocking.
fn step(view: &ReadView, keyspace: KeyspaceId, layout: Layout, from: Bytes) -> Option<Step> {
    let began = std::time::Instant::now();
    let range = KeyRange::new(from, Bytes::new())?;
    let spec = ScanSpec {
        range,
        limit_entries: STEP_KEYS_MAX,
        limit_bytes: usize::MAX,
        keys_only: true,
        at: None,
        reverse: false,
    };
    let mut visited = 0;
    let page = view.scan_some(&spec, &mut |key, work| {
        visited += 1;
        if visited > 1 && visited + work.skipped > STEP_KEYS_MAX {
            return ScanAction::Pause(key.clone());
        }
        visit(keyspace, layout, key)
    });
    let page = page.ok()?;
    let names = page.entries.iter().filter_map(|entry| group_name(&keys::decode(layout, &entry.key)?)).collect();
    let is_small = visited <= UNPACED_KEYS_MAX && page.next.is_none();
    let pause = if is_small { Duration::ZERO } else { (began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX) };
    Some(Step { names, next: page.next, pause })
}

/// Takes the first position of each group, and seeks past the keys outside the groups' prefix.
fn visit(keyspace: KeyspaceId, layout: Layout, encoded: &Bytes) -> ScanAction {
    let prefix = CONSUMER_PREFIX.as_bytes();
    let key = keys::decode(layout, encoded).unwrap_or_default();
    if key.starts_with(prefix) {
        return if group_name(&key).is_some() { ScanAction::Take } else { ScanAction::Leave };
    }
    let slot = keys::slot_of(encoded).filter(|_| layout == Layout::Hash);
    if *key < *prefix {
        return ScanAction::Skip(keys::encode_at(keyspace, slot, prefix));
    }
    let next_slot = slot.and_then(|slot| Slot::new(slot.get() + 1));
    next_slot.map_or(ScanAction::End, |slot| ScanAction::Skip(keys::encode_at(keyspace, Some(slot), prefix)))
}

fn group_name(key: &[u8]) -> Option<String> {
    let name = std::str::from_utf8(key).ok()?.strip_prefix(CONSUMER_PREFIX)?.strip_suffix(FIRST_PART_SUFFIX)?;
    Some(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keyspaces_with_too_many_groups_or_too_long_names_are_reported() {
        let mut selection = Selection::default();
        let shards = [("few", 10, 1), ("many", GROUPS_MAX, 1), ("long", 1, NAME_BYTES_MAX + 1)];
        for ((name, groups, width), keyspace_id) in shards.into_iter().zip(1..) {
            let mut found = GroupNames::default();
            (0..groups).for_each(|number| found.add(format!("{number:width$}")));
            selection.add(&Keyspace { keyspace_id, name: name.into(), ..Keyspace::default() }, &found);
        }
        assert_eq!(selection.ranked.len(), GROUPS_MAX);
        assert!(selection.ranked.iter().all(|(_, group)| group.keyspace != "long"));
        assert_eq!(Vec::from_iter(selection.unmonitored), ["long", "many"]);
    }

    #[test]
    fn the_search_for_groups_seeks_past_other_keys() {
        let id = KeyspaceId(7);
        let prefix = |slot| ScanAction::Skip(keys::encode_at(id, slot, b"consumer:{"));
        for (layout, slot, behind) in
            [(Layout::Hash, Slot::new(5), prefix(Slot::new(6))), (Layout::Range, None, ScanAction::End)]
        {
            let action = |key: &str| visit(id, layout, &keys::encode_at(id, slot, key.as_bytes()));
            assert_eq!(action("cart"), prefix(slot));
            assert_eq!(action("consumer:{42}:email"), ScanAction::Leave);
            assert_eq!(action("consumer:{mails}:part:0"), ScanAction::Take);
            assert_eq!(action("order"), behind);
        }
    }
}
