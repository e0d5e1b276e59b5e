//! Sizes the batches of a range deletion that is not atomic, by the latency of its earlier batches. Does no I/O.
//!
//! The fastest batch so far stands for the latency that no smaller batch avoids, such as a slow fsync. Only the time
//! beyond it counts, so a slow disk does not shrink the batches, and a slow CPU does.
//!
//! Not here: ending a batch by the size of its values (`deletion`).

use kv_proto::limits::DELETE_RANGE_KEYS_MAX;

const FIRST_KEYS: usize = 512;
const KEYS_MIN: usize = 8;

/// Batches grow while they take at most half of this many milliseconds longer than the fastest one, and shrink once
/// they take more than this.
const EXTRA_MS_MAX: u64 = 500;

/// The state of the sizing. It is a part of the cursor, so tags never change.
#[derive(Clone, Copy, prost::Message)]
pub(super) struct BatchSize {
    /// 0 before the first batch.
    #[prost(uint64, tag = "1")]
    keys: u64,
    #[prost(uint64, optional, tag = "2")]
    fastest_ms: Option<u64>,
}

impl BatchSize {
    /// Returns the most keys of the next batch.
    pub(super) fn keys(self) -> usize {
        match usize::try_from(self.keys) {
            Ok(0) | Err(_) => FIRST_KEYS,
            Ok(keys) => keys.clamp(KEYS_MIN, DELETE_RANGE_KEYS_MAX),
        }
    }

    /// Returns the state after a batch of `keys` keys that took `took_ms`.
    pub(super) fn after(self, keys: usize, took_ms: u64) -> Self {
        let fastest_ms = self.fastest_ms.map_or(took_ms, |fastest_ms| fastest_ms.min(took_ms));
        let next = match took_ms - fastest_ms {
            extra_ms if extra_ms > EXTRA_MS_MAX => (keys / 2).max(KEYS_MIN),
            extra_ms if extra_ms > EXTRA_MS_MAX / 2 => self.keys(),
            _ => self.keys() * 2,
        };
        Self { keys: next as u64, fastest_ms: Some(fastest_ms) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sizes of the first batches, given the latency of the batch with each number and size.
    fn sizes(took_ms: impl Fn(usize, u64) -> u64) -> Vec<usize> {
        let mut size = BatchSize::default();
        let next = |number| {
            let keys = size.keys();
            size = size.after(keys, took_ms(number, keys as u64));
            keys
        };
        (0..8).map(next).collect()
    }

    #[test]
    fn a_slow_fsync_does_not_shrink_batches() {
        assert_eq!(sizes(|_, _| 1500), [512, 1024, 2048, 4095, 4095, 4095, 4095, 4095]);
    }

    #[test]
    fn batches_stop_growing_on_a_slow_cpu() {
        assert_eq!(sizes(|_, keys| keys / 4), [512, 1024, 2048, 2048, 2048, 2048, 2048, 2048]);
    }

    #[test]
    fn batches_shrink_while_the_node_is_busy_and_grow_afterwards() {
        let took_ms = |number, keys| if (2..5).contains(&number) { 2 * keys } else { 10 };
        assert_eq!(sizes(took_ms), [512, 1024, 2048, 1024, 512, 256, 512, 1024]);
    }
}
