//! The time series and events of this node, and copies of those of its neighbours. No I/O.
//!
//! The members form a ring in the order of their ids, and each copies the history of two neighbours on either side.
//! A history therefore outlives its node, at a cost per node that does not grow with the cluster.
//!
//! Invariants: merging is idempotent; memory is bounded.
//!
//! Not here: fetching the copies (`node::history`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::pb::admin::v1::{ClusterEvent, FetchHistoryResponse, GetActivityResponse};

use super::series::{Series, TICK_MS, Window};

const NEIGHBOURS_PER_SIDE: usize = 2;
/// The most histories that a node holds: its own, and those of current and former neighbours and removed nodes.
const HISTORIES_MAX: usize = 12;
/// The number of events kept of each node.
const EVENTS_MAX: usize = 256;

/// Returns the nodes with which `own` exchanges histories.
#[must_use]
pub fn neighbours(own: u64, members: &BTreeSet<u64>) -> BTreeSet<u64> {
    let ring = || members.range(own..).chain(members.range(..own)).copied().filter(|node| *node != own);
    ring().take(NEIGHBOURS_PER_SIDE).chain(ring().rev().take(NEIGHBOURS_PER_SIDE)).collect()
}

/// The ticks and events that one node recorded.
#[derive(Default)]
pub(super) struct NodeHistory {
    pub(super) series: Series,
    /// By time and text.
    events: BTreeMap<(u64, String), ClusterEvent>,
}

/// The histories that a node holds, by the id of the node that recorded them.
#[derive(Default)]
pub struct History(BTreeMap<u64, NodeHistory>);

impl History {
    /// Returns a node's history. A new history may evict the one that ended first.
    pub(super) fn of(&mut self, node: u64) -> &mut NodeHistory {
        if self.0.len() >= HISTORIES_MAX && !self.0.contains_key(&node) {
            let oldest = self.0.iter().min_by_key(|(_, history)| history.series.last_tick()).map(|(id, _)| *id);
            self.0.retain(|id, _| Some(*id) != oldest);
        }
        self.0.entry(node).or_default()
    }

    /// Stores an event that `node` observed.
    pub fn record(&mut self, node: u64, event: ClusterEvent) {
        let events = &mut self.of(node).events;
        events.insert((event.time_ms, event.what.clone()), event);
        if events.len() > EVENTS_MAX {
            events.pop_first();
        }
    }

    /// Returns the events of all histories.
    #[must_use]
    pub fn events(&self) -> Vec<ClusterEvent> {
        self.0.values().flat_map(|history| history.events.values().cloned()).collect()
    }

    /// Returns a node's history from `since_ms` on, for another node to [merge](Self::merge).
    #[must_use]
    pub fn export(&self, node: u64, since_ms: u64, now_ms: u64) -> FetchHistoryResponse {
        self.0.get(&node).map_or_else(FetchHistoryResponse::default, |history| FetchHistoryResponse {
            ticks: history.series.since(since_ms),
            events: history.events.values().filter(|event| event.time_ms >= since_ms).cloned().collect(),
            // The previous tick may not be closed yet.
            next_since_ms: now_ms.saturating_sub(TICK_MS),
        })
    }

    /// Adds a copy of a node's history.
    pub fn merge(&mut self, node: u64, copy: FetchHistoryResponse) {
        copy.ticks.into_iter().for_each(|tick| self.of(node).series.insert(tick));
        copy.events.into_iter().for_each(|event| self.record(node, event));
    }

    /// Returns the series of the node `own`, with the other nodes' series as copies.
    #[must_use]
    pub fn read(&self, own: u64, window: Window) -> GetActivityResponse {
        let empty = Series::default();
        let series = self.0.get(&own).map_or(&empty, |history| &history.series);
        let others = self.0.iter().filter(|(node, _)| **node != own);
        window.response(series.read(own, window), others.map(|(node, copy)| copy.series.read(*node, window)).collect())
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{KeyspaceId, ShardId};

    use super::super::series::{HeatSamples, Part, RequestClass, TICKS_MAX, Tally, sum};
    use super::*;

    const WINDOW: Window = Window { until_ms: 600 * TICK_MS, step_ticks: 6, keyspace: Some(KeyspaceId(2)) };

    fn serve_one_read(history: &mut History, node: u64, tick: u64) {
        let mut tally = Tally::default();
        let mut samples = HeatSamples::default();
        tally.count(RequestClass::Read, 100);
        samples.sample(KeyspaceId(2), Part::Shard(ShardId(node)));
        history.of(node).series.close(tick, &tally, samples);
    }

    fn total(running: &[(u64, &History)]) -> GetActivityResponse {
        sum(WINDOW, running.iter().map(|(node, history)| (*node, history.read(*node, WINDOW))).collect())
    }

    #[test]
    fn a_dead_or_restarted_node_does_not_change_the_past() {
        let [mut first, mut second, mut restarted] = <[History; 3]>::default();
        serve_one_read(&mut first, 1, 595);
        serve_one_read(&mut second, 2, 595);
        let before = total(&[(1, &first), (2, &second)]);
        assert_eq!((before.points[59].reads, before.heat.len(), before.points[58].recorded), (2, 2, false));
        for _ in 0..2 {
            first.merge(2, second.export(2, 0, 0));
        }
        assert_eq!(total(&[(1, &first), (2, &second)]), before);
        assert_eq!(total(&[(1, &first)]), before);
        assert_eq!(total(&[(1, &first), (2, &restarted)]), before);
        serve_one_read(&mut restarted, 2, 598);
        for node in [1, 2] {
            restarted.merge(node, first.export(node, 0, 0));
        }
        assert_eq!(total(&[(2, &restarted)]).points[59].reads, 3);
    }

    #[test]
    fn neighbours_wrap_around_the_ring() {
        let of = |own, count: u64| Vec::from_iter(neighbours(own, &(1..=count).collect()));
        assert_eq!([of(1, 1), of(2, 3), of(1, 300)], [vec![], vec![1, 3], vec![2, 3, 299, 300]]);
    }

    #[test]
    fn the_oldest_histories_ticks_and_events_are_dropped() {
        let mut history = History::default();
        for number in 1..10_000 {
            let node = u64::min(number, 20);
            serve_one_read(&mut history, node, number);
            history.record(node, ClusterEvent { time_ms: number, ..Default::default() });
        }
        let kept = history.export(20, 0, 0);
        assert_eq!((history.0.len(), kept.ticks.len(), kept.events.len()), (HISTORIES_MAX, TICKS_MAX, EVENTS_MAX));
        assert!(history.0.contains_key(&19) && kept.events[0].time_ms > 9000);
    }
}
