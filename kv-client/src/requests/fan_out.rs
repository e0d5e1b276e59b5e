//! Decides which parts of a call to many shards are in flight.
//!
//! Small parts go at once, because the parts for one node share a message. The other clients have the same rule.
//!
//! Invariants: a node has at most [`PARTS_PER_NODE_MAX`] parts in flight; all parts in flight stay within the byte
//! limit, unless one part exceeds it and goes alone; the parts of a node start in order.
//!
//! Not here: forming the parts (`by_shard`).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _};
use kv_proto::ids::NodeId;
use kv_proto::limits::BATCH_BYTES_MAX;

use crate::routes::Routes;

const PARTS_PER_NODE_MAX: usize = 16;

/// The limit for writes: 16 full parts.
pub(super) const WRITE_BYTES_MAX: usize = 64 << 20;

/// The limit for reads, which count with the largest possible response: 64 parts, or more if they have one key each.
pub(super) const READ_BYTES_MAX: usize = 256 << 20;

/// An upper bound on a key with its value, also in an etcd keyspace.
const ENTRY_BYTES_MAX: usize = 2 << 20;

/// Returns an upper bound on the request and on the response of a read of this many keys.
pub(super) fn read_bytes(keys: usize) -> usize {
    keys.saturating_mul(ENTRY_BYTES_MAX).min(BATCH_BYTES_MAX)
}

/// The share of the limits that a part takes while it is in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// The shard's leader. Parts without a known leader count as parts of one node.
    node: Option<NodeId>,
    bytes: usize,
}

impl Demand {
    /// Returns the demand of a part for the shard of `key`.
    pub(super) fn of(routes: &Routes, key: Option<&Bytes>, bytes: usize) -> Self {
        Self { node: key.and_then(|key| routes.shard_of(key)?.leader()), bytes }
    }
}

struct NodeQueue<T> {
    waiting: VecDeque<(Demand, T)>,
    in_flight: usize,
}

/// The waiting parts of one call, and the account of those in flight.
pub(super) struct FanOut<T> {
    nodes: BTreeMap<Option<NodeId>, NodeQueue<T>>,
    bytes: usize,
    bytes_max: usize,
}

impl<T> FanOut<T> {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { nodes: BTreeMap::new(), bytes: 0, bytes_max }
    }

    pub(super) fn add(&mut self, demand: Demand, part: T) {
        let empty = || NodeQueue { waiting: VecDeque::new(), in_flight: 0 };
        self.nodes.entry(demand.node).or_insert_with(empty).waiting.push_back((demand, part));
    }

    /// Takes a part that may start. The least busy node goes first, so that large parts use all nodes.
    fn start(&mut self) -> Option<(Demand, T)> {
        let fits = |(demand, _): &(Demand, T)| self.bytes == 0 || self.bytes + demand.bytes <= self.bytes_max;
        let queue = self
            .nodes
            .values_mut()
            .filter(|queue| queue.in_flight < PARTS_PER_NODE_MAX && queue.waiting.front().is_some_and(fits))
            .min_by_key(|queue| queue.in_flight)?;
        let (demand, part) = queue.waiting.pop_front()?;
        queue.in_flight += 1;
        self.bytes += demand.bytes;
        Some((demand, part))
    }

    fn finish(&mut self, demand: Demand) {
        self.nodes.entry(demand.node).and_modify(|queue| queue.in_flight -= 1);
        self.bytes -= demand.bytes;
    }

    /// Sends each part as soon as it may start, and yields the results in completion order.
    pub(super) fn run<F: Future>(mut self, send: impl Fn(T) -> F) -> impl Stream<Item = F::Output> + Unpin {
        let mut in_flight = FuturesUnordered::new();
        stream::poll_fn(move |cx| {
            while let Some((demand, part)) = self.start() {
                in_flight.push(send(part).map(move |result| (demand, result)));
            }
            in_flight.poll_next_unpin(cx).map(|finished| {
                let (demand, result) = finished?;
                self.finish(demand);
                Some(result)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns 20 waiting parts of this size for each node.
    fn waiting(nodes: u64, bytes: usize, bytes_max: usize) -> FanOut<()> {
        let mut fan_out = FanOut::new(bytes_max);
        for node in (1..=nodes).flat_map(|node| [node; 20]) {
            fan_out.add(Demand { node: Some(NodeId(node)), bytes }, ());
        }
        fan_out
    }

    #[test]
    fn parts_in_flight_are_limited_by_node_and_by_bytes() {
        for (nodes, bytes, bytes_max, per_node) in [
            (12, 100, WRITE_BYTES_MAX, 16),
            (4, BATCH_BYTES_MAX, WRITE_BYTES_MAX, 4),
            (16, read_bytes(1), READ_BYTES_MAX, 8),
            (16, read_bytes(4096), READ_BYTES_MAX, 4),
            (1, WRITE_BYTES_MAX + 1, WRITE_BYTES_MAX, 1),
        ] {
            let mut fan_out = waiting(nodes, bytes, bytes_max);
            let started: Vec<Demand> = std::iter::from_fn(|| Some(fan_out.start()?.0)).collect();
            for node in (1..=nodes).map(NodeId) {
                let count = started.iter().filter(|demand| demand.node == Some(node)).count();
                assert_eq!(count, per_node, "parts of {bytes} bytes");
            }
            fan_out.finish(started[0]);
            assert_eq!(fan_out.start().unwrap().0.node, started[0].node);
            assert!(fan_out.start().is_none());
        }
    }
}
