//! A log-linear latency histogram of fixed size. Each power of two of microseconds is divided into eight buckets, so a
//! bucket's upper bound exceeds its values by less than an eighth: 1, 2, … 16, 18, 20, … 32, 36, 40, …
//!
//! Invariants: recording a value is one atomic addition, in the stripe of its client.

use std::array;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::STRIPES;

const STEP_BITS: u32 = 3;
/// The number of buckets for each power of two.
const STEPS: usize = 1 << STEP_BITS;
/// The last bucket ends at 2^27 µs, or 134 s, and also takes all larger values.
const BUCKETS: usize = 25 * STEPS;

#[repr(align(64))]
struct Stripe([AtomicU64; BUCKETS]);

impl Default for Stripe {
    fn default() -> Self {
        Self(array::from_fn(|_| AtomicU64::new(0)))
    }
}

#[derive(Default)]
pub(crate) struct Histogram([Stripe; STRIPES]);

fn bucket_of(micros: u64) -> usize {
    // Upper bounds are inclusive.
    let below = micros.saturating_sub(1);
    let shift = below.max(1).ilog2().saturating_sub(STEP_BITS);
    (shift as usize * STEPS + (below >> shift) as usize).min(BUCKETS - 1)
}

fn upper_bound(bucket: usize) -> u64 {
    let shift = (bucket / STEPS).saturating_sub(1);
    ((bucket - shift * STEPS + 1) as u64) << shift
}

impl Histogram {
    pub(super) fn record(&self, client: u64, micros: u64) {
        if let Some(count) = self.0.get(client as usize % STRIPES).and_then(|stripe| stripe.0.get(bucket_of(micros))) {
            count.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().flat_map(|stripe| &stripe.0).map(|count| count.load(Relaxed)).sum()
    }

    /// Returns the upper bound of each filled bucket in microseconds, with the number of values up to that bound.
    fn cumulative(&self) -> Vec<(u64, u64)> {
        let mut sum = 0;
        let filled = (0..BUCKETS).filter_map(|bucket| {
            let counts = self.0.iter().filter_map(|stripe| stripe.0.get(bucket));
            let count: u64 = counts.map(|count| count.load(Relaxed)).sum();
            sum += count;
            (count > 0).then(|| (upper_bound(bucket), sum))
        });
        filled.collect()
    }

    /// Returns the cumulative counts with powers of two as their bounds, as LATENCY HISTOGRAM reports them.
    pub(crate) fn by_powers_of_two(&self) -> Vec<(u64, u64)> {
        let rounded: Vec<_> = self.cumulative().iter().map(|&(bound, sum)| (bound.next_power_of_two(), sum)).collect();
        rounded.chunk_by(|one, next| one.0 == next.0).filter_map(|buckets| buckets.last().copied()).collect()
    }

    /// Returns upper bounds in microseconds for quantiles that are given in thousandths, or `None` without any value.
    pub(crate) fn quantiles<const N: usize>(&self, thousandths: [u64; N]) -> Option<[u64; N]> {
        let buckets = self.cumulative();
        let &(highest, total) = buckets.last()?;
        Some(thousandths.map(|share| {
            let rank = total.saturating_mul(share).div_ceil(1000);
            buckets.iter().find(|(_, sum)| *sum >= rank).map_or(highest, |(bound, _)| *bound)
        }))
    }

    pub(super) fn reset(&self) {
        self.0.iter().flat_map(|stripe| &stripe.0).for_each(|count| count.store(0, Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_exceeds_its_values_by_less_than_an_eighth() {
        for micros in (1..5000).chain((12..27).flat_map(|power| [(1 << power) - 1, 1 << power, (1 << power) + 1])) {
            let bound = upper_bound(bucket_of(micros));
            assert!(micros <= bound && (bound - micros) * 8 < micros, "{micros} has the bound {bound}");
            assert_eq!(bound.next_power_of_two(), micros.next_power_of_two());
        }
        assert_eq!([0, u64::MAX].map(|micros| upper_bound(bucket_of(micros))), [1, 1 << 27]);
    }

    #[test]
    fn quantiles_cover_all_clients() {
        let histogram = Histogram::default();
        assert_eq!(histogram.quantiles([500]), None);
        for (calls, micros) in [(500, 100), (490, 120), (9, 3000), (1, 1_000_000)] {
            (0..calls).for_each(|client| histogram.record(client, micros));
        }
        assert_eq!(histogram.quantiles([500, 990, 999, 1000]), Some([104, 120, 3072, 1 << 20]));
        assert_eq!(histogram.by_powers_of_two(), [(128, 990), (4096, 999), (1 << 20, 1000)]);
        histogram.reset();
        assert_eq!(histogram.count(), 0);
    }
}
