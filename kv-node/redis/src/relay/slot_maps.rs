//! Computes the slot maps of the cluster port, and finds the slots that clients may expect from this node.
//!
//! A cluster client scans each primary of its map, and SCAN names neither the map nor the slots. The map may come from
//! any node, and leaders may have moved since. Each node therefore remembers its maps, and a scan covers every slot
//! that a recent map of any node has assigned to the scanned node (ADR 0128).
//!
//! Invariants: a map is recorded before a client receives it; a node whose maps are unknown counts as having assigned
//! all slots to every node.
//!
//! Not here: the commands (`commands::cluster`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_proto::pb::redis::v1::{RelayRequest, SlotQuery, SlotRange, SlotRanges};
use kv_proto::slot::SLOTS;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Relay;
use super::slot_history::{Assignment, RETENTION, SlotHistory};
use crate::node::{Node, ShardSlots};

/// How often the current map is recorded. A client's map stays current for as long as no leader moves.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);

/// Ranges of slots that ascend and do not touch.
pub(crate) type Slots = Vec<RangeInclusive<u16>>;

/// A node of a slot map.
pub(crate) struct Primary {
    pub(crate) node: u64,
    pub(crate) is_own: bool,
    pub(crate) host: String,
    pub(crate) port: i64,
    /// The slots that the node leads.
    pub(crate) slots: Slots,
}

pub(crate) struct SlotMaps {
    node: Arc<dyn Node>,
    relay: Arc<Relay>,
    history: Mutex<SlotHistory>,
    /// The nodes that are unreachable or have left the cluster, and when this node noticed.
    missing: Mutex<BTreeMap<u64, Instant>>,
    /// The slots of the latest scan, and when it began. They include the slots that earlier scans need.
    scanned: Mutex<Option<(Instant, Slots)>>,
}

/// Sorts ranges, and joins those that touch or overlap.
pub(crate) fn union(mut ranges: Vec<RangeInclusive<u16>>) -> Slots {
    ranges.sort_unstable_by_key(|range| *range.start());
    ranges.dedup_by(|next, joined| {
        let touches = *next.start() <= joined.end().saturating_add(1);
        if touches {
            *joined = *joined.start()..=*joined.end().max(next.end());
        }
        touches
    });
    ranges
}

impl SlotMaps {
    pub(crate) fn new(node: Arc<dyn Node>, relay: Arc<Relay>) -> Self {
        let history =
            if node.has_lost_slot_maps() { SlotHistory::after_restart(Instant::now()) } else { SlotHistory::default() };
        Self { node, relay, history: Mutex::new(history), missing: Mutex::default(), scanned: Mutex::default() }
    }

    /// Returns the nodes that have a cluster port, given this node's address. Slots whose leader has none are assigned
    /// to another node, which all nodes choose identically.
    pub(crate) fn assign(&self, own_address: String, shards: Vec<ShardSlots>) -> Vec<Primary> {
        let own = self.node.node_info().node;
        let others =
            self.node.reachable_nodes().into_iter().filter_map(|other| Some((other, self.relay.address(other)?)));
        let primary = |(node, address): (u64, String)| {
            let (host, port) = address.rsplit_once(':')?;
            let host = host.trim_matches(['[', ']']).to_owned();
            let port = port.parse().ok()?;
            Some((node, Primary { node, is_own: node == own, host, port, slots: Vec::new() }))
        };
        let mut all: BTreeMap<_, _> = others.chain([(own, own_address)]).filter_map(primary).collect();
        for shard in shards {
            let leader = shard.nodes.iter().chain(all.keys()).copied().find(|node| all.contains_key(node));
            if let Some(leader) = leader.and_then(|leader| all.get_mut(&leader)) {
                leader.slots.push(shard.slots);
            }
        }
        all.into_values().map(|primary| Primary { slots: union(primary.slots), ..primary }).collect()
    }

    /// Records a map on which a client may rely.
    pub(crate) fn record(&self, map: &[Primary]) {
        let mut assignments = BTreeSet::new();
        for Primary { node, slots, .. } in map {
            let assignment =
                |slots: &RangeInclusive<u16>| Assignment { node: *node, first: *slots.start(), last: *slots.end() };
            assignments.extend(slots.iter().map(assignment));
        }
        self.history.lock().record(assignments, Instant::now());
    }

    /// Keeps recording the current map, once a client may have a map of this node or of a missing node.
    pub(crate) async fn track(&self) {
        loop {
            let has_missing_nodes = self.note_missing_nodes(&self.node.reachable_nodes()).is_some();
            if (has_missing_nodes || self.history.lock().is_in_use()) && !self.node.known_slots().is_empty() {
                self.relay.learn().await;
                self.record(&self.assign(self.relay.own_address(), self.node.known_slots()));
            }
            sleep(RECORD_INTERVAL).await;
        }
    }

    /// Returns the latest time at which a node that is still missing was first missed.
    fn note_missing_nodes(&self, reachable: &[u64]) -> Option<Instant> {
        let others = self.node.other_nodes();
        let mut missing = self.missing.lock();
        for other in others {
            missing.entry(other).or_insert_with(Instant::now);
        }
        missing.retain(|other, _| !reachable.contains(other));
        missing.values().max().copied()
    }

    fn last_node_id(&self) -> u64 {
        self.node.other_nodes().into_iter().fold(self.node.node_info().node, u64::max)
    }

    /// Answers another node's query. Returns `None` if the answers that it collects would be incomplete.
    pub(crate) fn answer(&self, query: &SlotQuery) -> Option<SlotRanges> {
        if query.last_node_id < self.last_node_id() {
            return None;
        }
        let age_max = Duration::from_millis(query.age_max_ms);
        let slots = self.history.lock().slots_of(query.node_id, age_max, Instant::now())?;
        let range =
            |slots: RangeInclusive<u16>| SlotRange { first: (*slots.start()).into(), last: (*slots.end()).into() };
        Some(SlotRanges { ranges: union(slots).into_iter().map(range).collect() })
    }

    /// Returns the slots that the maps of all nodes may have assigned to this node within `age_max`.
    pub(crate) async fn recent_slots(&self, age_max: Duration) -> Slots {
        self.query_all(age_max).await.map_or_else(|| vec![RangeInclusive::new(0, SLOTS - 1)], union)
    }

    async fn query_all(&self, age_max: Duration) -> Option<Vec<RangeInclusive<u16>>> {
        let query = SlotQuery {
            node_id: self.node.node_info().node,
            age_max_ms: age_max.as_millis() as u64,
            last_node_id: self.last_node_id(),
        };
        let reachable = self.node.reachable_nodes();
        if self.note_missing_nodes(&reachable).is_some_and(|since| since.elapsed() <= age_max) {
            return None;
        }
        let mut slots = self.history.lock().slots_of(query.node_id, age_max, Instant::now())?;
        let ask = |other| self.node.relay(other, RelayRequest { slot_query: Some(query), ..RelayRequest::default() });
        for response in join_all(reachable.into_iter().map(ask)).await {
            for SlotRange { first, last } in response?.assigned_slots?.ranges {
                let slot = |number: u32| u16::try_from(number).ok().filter(|slot| *slot < SLOTS);
                slots.push(slot(first)?..=slot(last.max(first))?);
            }
        }
        Some(slots)
    }

    /// Returns the slots for a page of SCAN. Only a first page asks the other nodes, because its client already has
    /// its map.
    pub(crate) async fn scanned_slots(&self, is_first_page: bool) -> Slots {
        if !is_first_page && let Some((_, slots)) = &*self.scanned.lock() {
            return slots.clone();
        }
        let began = Instant::now();
        let slots = self.recent_slots(RETENTION).await;
        let mut scanned = self.scanned.lock();
        if scanned.as_ref().is_none_or(|(latest, _)| *latest <= began) {
            *scanned = Some((began, slots.clone()));
        }
        slots
    }
}
