//! The limits after which a node forgets something. The simulation lowers them, so that things expire within its short
//! runs. In every other build, [`Limit::of`] returns its argument.
//!
//! Not here: the values, which are constants beside the state that they bound; the limits of requests
//! (`kv_proto::limits`).

use std::time::Duration;

/// Returns a limit's simulated value, given its real value.
#[cfg(feature = "sim")]
pub(crate) static SIMULATED: std::sync::OnceLock<fn(Limit, u64) -> u64> = std::sync::OnceLock::new();

/// A kind of limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Milliseconds that are a multiple of the longest request timeout. All of these shrink by the same factor.
    TimeoutMultipleMs,
    /// The milliseconds after which an unused session expires.
    SessionIdleMs,
    /// The sessions of a shard.
    Sessions,
    /// The stored replies of all sessions of a shard.
    Replies,
    /// The pinned snapshots of a shard.
    Pins,
    /// The milliseconds for which changes stay buffered.
    ChangeLingerMs,
    /// The bytes of all change buffers of a node.
    ChangeBufferBytes,
}

impl Limit {
    /// Returns the limit that is in effect, given its real value.
    #[inline]
    #[must_use]
    pub fn of(self, real: u64) -> u64 {
        #[cfg(feature = "sim")]
        let real = SIMULATED.get().map_or(real, |lower| lower(self, real));
        real
    }

    #[inline]
    pub(crate) fn of_count(self, real: usize) -> usize {
        usize::try_from(self.of(real as u64)).unwrap_or(real)
    }

    #[inline]
    pub(crate) fn of_duration(self, real: Duration) -> Duration {
        u64::try_from(real.as_millis()).map_or(real, |real| Duration::from_millis(self.of(real)))
    }
}
