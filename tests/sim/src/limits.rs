//! The lifetimes and capacities that a seed draws, so that sessions, stored replies, pins and buffered changes are
//! forgotten within its run.
//!
//! Invariants: every lifetime that the product derives from the longest request timeout keeps its ratio to that timeout,
//! and no client of the seed has a longer timeout.
//!
//! Not here: the real values, which are constants of the product (`kv_raft::limits`).

use std::time::Duration;

use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_raft::limits::Limit;
use rand::RngExt as _;
use rand::rngs::StdRng;

/// The longest timeout of the register clients, plus the time for which a fault holds a message back.
pub(crate) const TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// The share of the seeds that lower each limit.
const LOWERED_SHARE: f64 = 0.5;

/// The limits of a seed. `None` stands for the real value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits {
    timeout_ms: Option<u64>,
    session_idle_ms: Option<u64>,
    sessions: Option<u64>,
    replies: Option<u64>,
    pins: Option<u64>,
    change_linger_ms: Option<u64>,
    change_buffer_bytes: Option<u64>,
}

impl Limits {
    /// Draws the limits of a seed whose longest request takes `timeout`.
    pub(crate) fn draw(mut rng: StdRng, timeout: Duration) -> Self {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let mut lower = |values| rng.random_bool(LOWERED_SHARE).then(|| rng.random_range(values));
        Self {
            timeout_ms: Some(timeout_ms),
            session_idle_ms: lower(2 * timeout_ms + 1..3 * timeout_ms),
            // A full table refuses new clients for two timeouts, which must not outlast the recovery after the heal.
            sessions: lower(8..64).filter(|_| timeout == TIMEOUT_MIN),
            replies: lower(2..64),
            pins: lower(1..4),
            change_linger_ms: lower(1_000..10_000),
            change_buffer_bytes: lower(2 << 10..256 << 10),
        }
    }

    /// Returns the value of a limit, given its real value.
    pub(crate) fn value(&self, limit: Limit, real: u64) -> u64 {
        let lowered = match limit {
            Limit::TimeoutMultipleMs => self.timeout_ms.map(|timeout_ms| real * timeout_ms / u64::from(TIMEOUT_MS_MAX)),
            Limit::SessionIdleMs => self.session_idle_ms,
            Limit::Sessions => self.sessions,
            Limit::Replies => self.replies,
            Limit::Pins => self.pins,
            Limit::ChangeLingerMs => self.change_linger_ms,
            Limit::ChangeBufferBytes => self.change_buffer_bytes,
        };
        lowered.unwrap_or(real)
    }

    /// Whether a shard can forget a session within the run.
    pub(crate) fn forgets_sessions(&self) -> bool {
        self.session_idle_ms.is_some() || self.sessions.is_some()
    }

    /// The longest request timeout, for which a client may also resend a write.
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.value(Limit::TimeoutMultipleMs, TIMEOUT_MS_MAX.into()))
    }
}
