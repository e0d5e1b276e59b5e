//! In-memory time series of requests: a day of counts and p99 latency, and an hour's heat map by key range. No I/O.
//!
//! Not here: Prometheus metrics, for longer retention (`metrics`).

use std::collections::{BTreeMap, VecDeque};

use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::pb::admin::v1::{ActivityPoint, GetActivityResponse, HeatRow};
use kv_proto::slot::{SLOTS, Slot};
use kv_raft::timeline::keep;

/// The resolution of the series.
pub const TICK_MS: u64 = 10_000;
/// The number of points in a response.
pub const STEPS: usize = 60;
/// Ticks kept: one day, in 340 KiB.
pub const TICKS_MAX: usize = 8640;
/// One in this many requests is sampled for the heat map.
pub const HEAT_ONE_IN: u32 = 64;
/// An hour of the busiest parts of each tick, in 1.5 MiB at most.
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

    fn row(self) -> HeatRow {
        let row = HeatRow { requests: vec![0; STEPS], ..HeatRow::default() };
        match self {
            Self::Slots(first) => {
                HeatRow { first_slot: first.into(), last_slot: (first + SLOTS / ROWS - 1).into(), ..row }
            }
            Self::Shard(shard) => HeatRow { shard_id: shard.0, ..row },
        }
    }
}

type HeatKey = (KeyspaceId, Part);

/// The ticks that had requests, numbered from the Unix epoch.
#[derive(Default)]
pub struct Series {
    points: VecDeque<(u64, ActivityPoint)>,
    heat: VecDeque<(u64, Vec<(HeatKey, u64)>)>,
    sampled: BTreeMap<HeatKey, u64>,
}

impl Series {
    /// Counts a request that was sampled.
    pub fn sample(&mut self, keyspace: KeyspaceId, part: Part) {
        *self.sampled.entry((keyspace, part)).or_default() += u64::from(HEAT_ONE_IN);
    }

    pub(super) fn close(&mut self, tick: u64, tally: &Tally) {
        if tally.point == ActivityPoint::default() {
            return;
        }
        keep(&mut self.points, (tick, ActivityPoint { p99_us: tally.p99_us(), ..tally.point }), TICKS_MAX);
        let mut busiest = Vec::from_iter(std::mem::take(&mut self.sampled));
        busiest.sort_by_key(|(_, requests)| std::cmp::Reverse(*requests));
        busiest.truncate(HEAT_PARTS_MAX);
        busiest.shrink_to_fit();
        keep(&mut self.heat, (tick, busiest), HEAT_TICKS_MAX);
    }

    /// Returns [`STEPS`] points of `ticks` ticks each, ending at `until_ms`, and the heat map of `keyspace`.
    #[must_use]
    pub fn read(&self, until_ms: u64, ticks: u64, keyspace: Option<KeyspaceId>) -> GetActivityResponse {
        let step = |tick: u64| {
            (STEPS - 1).checked_sub(usize::try_from((until_ms / TICK_MS).checked_sub(tick + 1)? / ticks).ok()?)
        };
        let mut points = vec![ActivityPoint::default(); STEPS];
        let mut rows = BTreeMap::new();
        for (tick, point) in &self.points {
            if let Some(sum) = step(*tick).and_then(|step| points.get_mut(step)) {
                add(sum, point);
            }
        }
        for (step, places) in self.heat.iter().filter_map(|(tick, places)| Some((step(*tick)?, places))) {
            for ((_, part), requests) in places.iter().filter(|((of, _), _)| Some(*of) == keyspace) {
                if let Some(sum) = rows.entry(*part).or_insert_with(|| part.row()).requests.get_mut(step) {
                    *sum += requests;
                }
            }
        }
        let step_seconds = u32::try_from(ticks * TICK_MS / 1000).unwrap_or(u32::MAX);
        GetActivityResponse {
            until_ms,
            step_seconds,
            points,
            heat: busiest(rows.into_values().collect()),
            ..Default::default()
        }
    }
}

fn add(sum: &mut ActivityPoint, point: &ActivityPoint) {
    sum.reads = sum.reads.saturating_add(point.reads);
    sum.writes = sum.writes.saturating_add(point.writes);
    sum.failures = sum.failures.saturating_add(point.failures);
    sum.p99_us = sum.p99_us.max(point.p99_us);
}

fn busiest(mut rows: Vec<HeatRow>) -> Vec<HeatRow> {
    rows.sort_by_cached_key(|row| std::cmp::Reverse(row.requests.iter().map(|count| u128::from(*count)).sum::<u128>()));
    rows.truncate(ROWS.into());
    rows
}

/// Merges the series that several nodes return for the same time range.
#[must_use]
pub fn sum(answers: impl Iterator<Item = GetActivityResponse>) -> GetActivityResponse {
    let mut all = GetActivityResponse { points: vec![ActivityPoint::default(); STEPS], ..Default::default() };
    let mut rows = BTreeMap::new();
    for answer in answers {
        (all.until_ms, all.step_seconds) = (answer.until_ms, answer.step_seconds);
        all.points.iter_mut().zip(&answer.points).for_each(|(sum, point)| add(sum, point));
        for row in answer.heat {
            let sums = rows
                .entry((row.shard_id, row.first_slot))
                .or_insert_with(|| HeatRow { requests: vec![0; STEPS], ..row });
            sums.requests.iter_mut().zip(row.requests).for_each(|(sum, count)| *sum = sum.saturating_add(count));
        }
    }
    GetActivityResponse { heat: busiest(rows.into_values().collect()), ..all }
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
            series.sample(KeyspaceId(2), Part::of(Slot::new(600).unwrap()));
            series.sample(KeyspaceId(3), Part::Shard(ShardId(9)));
            series.close(tick, &tally);
        }
        let all = sum(std::iter::repeat_n(series.read(1000 * TICK_MS, 2, Some(KeyspaceId(2))), 3));
        assert_eq!(all.points[59], ActivityPoint { reads: 594, writes: 6, failures: 0, p99_us: 1024 });
        assert_eq!(all.points.iter().map(|point| point.writes).sum::<u64>(), 9);
        let [row] = all.heat.as_slice() else { panic!("{:?}", all.heat) };
        assert_eq!((row.first_slot, row.last_slot, &row.requests[57..]), (512, 1023, &[0, 192, 384][..]));
    }
}
