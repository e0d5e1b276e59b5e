//! In-memory time series: a day of request counts, p99 latency and use of resources, and an hour's heat map by key
//! range. No I/O.
//!
//! Not here: the copies of other nodes' series (`history`); Prometheus metrics, for longer retention (`metrics`).

use std::collections::BTreeMap;

use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::pb::admin::v1::{ActivityPoint, GetActivityResponse, HeatCell, HeatRow, HistoryTick, NodeActivity};
use kv_proto::slot::{SLOTS, Slot};

/// The resolution of the series.
pub const TICK_MS: u64 = 10_000;
/// The number of points in a response.
pub const STEPS: usize = 60;
/// Ticks kept: one day.
pub const TICKS_MAX: usize = 8640;
/// One in this many requests is sampled for the heat map.
pub const HEAT_ONE_IN: u32 = 64;
/// An hour of the busiest parts of each tick.
const HEAT_TICKS_MAX: usize = 360;
const HEAT_PARTS_MAX: usize = 128;
/// The number of rows of a heat map.
const ROWS: u16 = 32;
/// A latency's histogram bucket is its `f32` exponent and the first three bits of the mantissa.
const BUCKET_SHIFT: u32 = 20;

/// The counter that a request adds to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestClass {
    /// A successful read.
    Read,
    /// A request that went through the Raft log.
    Write,
    /// A failed request.
    Failure,
    /// None: the forwarding node, or the node that the client is redirected to, counts the request.
    Elsewhere,
}

/// The counts and latency histogram of the current tick.
pub(super) struct Tally {
    point: ActivityPoint,
    buckets: [u64; 256],
}

impl Default for Tally {
    fn default() -> Self {
        Self { point: ActivityPoint::default(), buckets: [0; 256] }
    }
}

impl Tally {
    #[inline]
    pub(super) fn count(&mut self, counted: RequestClass, took_us: u32) {
        match counted {
            RequestClass::Read => self.point.reads += 1,
            RequestClass::Write => self.point.writes += 1,
            RequestClass::Failure => self.point.failures += 1,
            RequestClass::Elsewhere => return,
        }
        let bucket = (took_us as f32).to_bits().saturating_sub(1_f32.to_bits()) >> BUCKET_SHIFT;
        if let Some(count) = self.buckets.get_mut(bucket as usize) {
            *count += 1;
        }
    }

    pub(super) fn note_resources(&mut self, sample: &ActivityPoint) {
        combine_point(&mut self.point, sample, u64::max);
    }

    fn p99_us(&self) -> u64 {
        let above = self.buckets.iter().sum::<u64>() / 100;
        let mut seen = 0;
        let bucket = self.buckets.iter().rposition(|count| {
            seen += count;
            seen > above
        });
        bucket.map_or(0, |bucket| f32::from_bits(1_f32.to_bits() + ((bucket as u32 + 1) << BUCKET_SHIFT)) as u64)
    }
}

/// A row of a heat map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The hash slots of a hash keyspace that start at this slot.
    Slots(u16),
    /// A shard of a range keyspace.
    Shard(ShardId),
}

impl Part {
    /// Returns the row that contains a slot.
    #[must_use]
    pub fn of(slot: Slot) -> Self {
        Self::Slots(slot.get() - slot.get() % (SLOTS / ROWS))
    }
}

/// The sampled requests of the current tick.
#[derive(Default)]
pub struct HeatSamples(BTreeMap<(KeyspaceId, Part), u64>);

impl HeatSamples {
    /// Counts a request that was sampled.
    pub fn sample(&mut self, keyspace: KeyspaceId, part: Part) {
        *self.0.entry((keyspace, part)).or_default() += u64::from(HEAT_ONE_IN);
    }

    fn into_cells(self) -> impl Iterator<Item = HeatCell> {
        self.0.into_iter().map(|((KeyspaceId(keyspace_id), part), requests)| match part {
            Part::Slots(first) => HeatCell { keyspace_id, first_slot: first.into(), shard_id: 0, requests },
            Part::Shard(shard) => HeatCell { keyspace_id, first_slot: 0, shard_id: shard.0, requests },
        })
    }
}

/// The time range and keyspace of a query: [`STEPS`] steps that end at `until_ms`.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// The end of the last step.
    pub until_ms: u64,
    /// The number of ticks in a step, at least 1.
    pub step_ticks: u64,
    /// The keyspace of the heat map.
    pub keyspace: Option<KeyspaceId>,
}

impl Window {
    fn step_of(self, tick: u64) -> Option<usize> {
        let age = (self.until_ms / TICK_MS).checked_sub(tick)?.checked_sub(1)?;
        (STEPS - 1).checked_sub(usize::try_from(age / self.step_ticks).ok()?)
    }

    pub(super) fn response(self, total: NodeActivity, nodes: Vec<NodeActivity>) -> GetActivityResponse {
        GetActivityResponse {
            until_ms: self.until_ms,
            step_seconds: u32::try_from(self.step_ticks * TICK_MS / 1000).unwrap_or(u32::MAX),
            points: total.points,
            heat: busiest(total.heat),
            nodes,
            unreached_node_ids: Vec::new(),
        }
    }
}

/// The ticks during which one node was running, numbered from the Unix epoch.
#[derive(Default)]
pub(super) struct Series {
    points: BTreeMap<u64, ActivityPoint>,
    heat: BTreeMap<u64, Vec<HeatCell>>,
}

impl Series {
    /// Adds a tick of this node. A clock that steps back closes a tick twice.
    pub(super) fn close(&mut self, number: u64, tally: &Tally, samples: HeatSamples) {
        let mut point = ActivityPoint { p99_us: tally.p99_us(), recorded: true, ..tally.point.clone() };
        combine_point(&mut point, &self.points.remove(&number).unwrap_or_default(), u64::saturating_add);
        let mut heat = self.heat.remove(&number).unwrap_or_default();
        heat.extend(samples.into_cells());
        self.insert(HistoryTick { number, point: Some(point), heat });
    }

    /// Stores a tick. Storing it again changes nothing.
    pub(super) fn insert(&mut self, HistoryTick { number, point, mut heat }: HistoryTick) {
        combine_point(self.points.entry(number).or_default(), &point.unwrap_or_default(), u64::max);
        if self.points.len() > TICKS_MAX {
            self.points.pop_first();
        }
        heat.sort_by_key(|cell| std::cmp::Reverse(cell.requests));
        heat.truncate(HEAT_PARTS_MAX);
        heat.shrink_to_fit();
        self.heat.entry(number).or_insert(heat);
        if self.heat.len() > HEAT_TICKS_MAX {
            self.heat.pop_first();
        }
    }

    pub(super) fn last_tick(&self) -> Option<u64> {
        self.points.keys().next_back().copied()
    }

    pub(super) fn since(&self, since_ms: u64) -> Vec<HistoryTick> {
        let ticks = self.points.range(since_ms / TICK_MS..).map(|(number, point)| HistoryTick {
            number: *number,
            point: Some(point.clone()),
            heat: self.heat.get(number).cloned().unwrap_or_default(),
        });
        ticks.collect()
    }

    pub(super) fn read(&self, node_id: u64, window: Window) -> NodeActivity {
        let mut points = vec![ActivityPoint::default(); STEPS];
        let mut rows = BTreeMap::new();
        for (tick, point) in &self.points {
            if let Some(sum) = window.step_of(*tick).and_then(|step| points.get_mut(step)) {
                combine_point(sum, point, u64::saturating_add);
            }
        }
        for (step, cells) in self.heat.iter().filter_map(|(tick, cells)| Some((window.step_of(*tick)?, cells))) {
            for cell in cells.iter().filter(|cell| Some(KeyspaceId(cell.keyspace_id)) == window.keyspace) {
                let row = rows.entry((cell.shard_id, cell.first_slot)).or_insert_with(|| empty_row(cell));
                if let Some(sum) = row.requests.get_mut(step) {
                    *sum = sum.saturating_add(cell.requests);
                }
            }
        }
        NodeActivity { node_id, points, heat: busiest(rows.into_values().collect()) }
    }
}

fn empty_row(&HeatCell { first_slot, shard_id, .. }: &HeatCell) -> HeatRow {
    let last_slot = if shard_id == 0 { first_slot.saturating_add((SLOTS / ROWS - 1).into()) } else { 0 };
    HeatRow { first_slot, last_slot, shard_id, requests: vec![0; STEPS] }
}

/// Combines two counts: the sum for different nodes or ticks, and the maximum for copies of the same history.
type Combine = fn(u64, u64) -> u64;

fn combine_point(into: &mut ActivityPoint, point: &ActivityPoint, counts: Combine) {
    into.reads = counts(into.reads, point.reads);
    into.writes = counts(into.writes, point.writes);
    into.failures = counts(into.failures, point.failures);
    into.p99_us = into.p99_us.max(point.p99_us);
    into.recorded |= point.recorded;
    into.cpu_millicores = into.cpu_millicores.max(point.cpu_millicores);
    into.resident_bytes = into.resident_bytes.max(point.resident_bytes);
    into.disk_used_bytes = into.disk_used_bytes.max(point.disk_used_bytes);
    into.log_sync_us = into.log_sync_us.max(point.log_sync_us);
    into.level0_files = into.level0_files.max(point.level0_files);
    into.compaction_debt_bytes = into.compaction_debt_bytes.max(point.compaction_debt_bytes);
    into.memory_account_limit_bytes = into.memory_account_limit_bytes.max(point.memory_account_limit_bytes);
    for class in &point.memory_classes {
        match into.memory_classes.iter_mut().find(|known| known.name == class.name) {
            Some(known) => known.used_bytes = known.used_bytes.max(class.used_bytes),
            None => into.memory_classes.push(class.clone()),
        }
    }
}

fn combine(into: &mut NodeActivity, points: &[ActivityPoint], heat: Vec<HeatRow>, counts: Combine) {
    into.points.iter_mut().zip(points).for_each(|(into, point)| combine_point(into, point, counts));
    for row in heat {
        match into.heat.iter_mut().find(|known| (known.shard_id, known.first_slot) == (row.shard_id, row.first_slot)) {
            Some(known) => {
                known.requests.iter_mut().zip(row.requests).for_each(|(into, count)| *into = counts(*into, count))
            }
            None => into.heat.push(row),
        }
    }
}

fn busiest(mut rows: Vec<HeatRow>) -> Vec<HeatRow> {
    rows.sort_by_cached_key(|row| std::cmp::Reverse(row.requests.iter().map(|count| u128::from(*count)).sum::<u128>()));
    rows.truncate(ROWS.into());
    rows
}

/// Merges the responses of several nodes. Each node's history counts once, however many nodes hold a copy.
#[must_use]
pub fn sum(window: Window, responses: Vec<(u64, GetActivityResponse)>) -> GetActivityResponse {
    let empty = |node_id| Series::default().read(node_id, window);
    let mut nodes = BTreeMap::new();
    for (node_id, GetActivityResponse { mut points, heat, nodes: copies, .. }) in responses {
        // Older builds do not set `recorded`.
        points.iter_mut().for_each(|point| point.recorded = *point != ActivityPoint::default());
        for copy in copies.into_iter().chain([NodeActivity { node_id, points, heat }]) {
            let node = nodes.entry(copy.node_id).or_insert_with(|| empty(copy.node_id));
            combine(node, &copy.points, copy.heat, u64::max);
        }
    }
    let mut total = empty(0);
    for node in nodes.values_mut() {
        combine(&mut total, &node.points, std::mem::take(&mut node.heat), u64::saturating_add);
    }
    window.response(total, nodes.into_values().filter(|node| node.points.iter().any(|point| point.recorded)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_and_nodes_add_up_and_one_outlier_in_a_hundred_is_above_the_p99() {
        let (mut series, mut tally) = (Series::default(), Tally::default());
        (0..99).for_each(|_| tally.count(RequestClass::Read, 1000));
        tally.count(RequestClass::Write, 500_000);
        tally.count(RequestClass::Elsewhere, 500_000);
        for tick in [1, 997, 998, 999, 1000] {
            let mut samples = HeatSamples::default();
            samples.sample(KeyspaceId(2), Part::of(Slot::new(600).unwrap()));
            samples.sample(KeyspaceId(3), Part::Shard(ShardId(9)));
            series.close(tick, &tally, samples);
        }
        let window = Window { until_ms: 1000 * TICK_MS, step_ticks: 2, keyspace: Some(KeyspaceId(2)) };
        let all = sum(window, (1..=3).map(|node| (node, window.response(series.read(node, window), vec![]))).collect());
        let expected = ActivityPoint { reads: 594, writes: 6, p99_us: 1024, recorded: true, ..Default::default() };
        assert_eq!(all.points[59], expected);
        assert_eq!(all.points.iter().map(|point| point.writes).sum::<u64>(), 9);
        let [row] = all.heat.as_slice() else { panic!("{:?}", all.heat) };
        assert_eq!((row.first_slot, row.last_slot, &row.requests[57..]), (512, 1023, &[0, 192, 384][..]));
    }
}
