//! The one rule for slow clients: while the account is contended, a client that holds memory must keep sending or
//! reading, at a rate in proportion to that memory. Otherwise its request, response or connection is dropped.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::account::{Account, Charge};

/// How long a client may take to move its [`required_bytes`].
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A client must move the memory that it holds within this many stall timeouts.
const STALL_TIMEOUTS_MAX: usize = 8;

const REQUIRED_BYTES_MIN: usize = 64 << 10;

/// 2.5 Mbit/s, which leaves a margin on a link of 4 Mbit/s.
const REQUIRED_BYTES_MAX: usize = 3 << 20;

/// How often a stalled client's timer checks whether the account has become contended.
const CONTENTION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns how much a client that holds this much memory must send or read per [`STALL_TIMEOUT`].
fn required_bytes(held_bytes: usize) -> usize {
    (held_bytes / STALL_TIMEOUTS_MAX).clamp(REQUIRED_BYTES_MIN, REQUIRED_BYTES_MAX)
}

/// A client's progress. Only the time for which the node waits for the client counts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stall {
    /// The start of the current wait.
    since: Option<Instant>,
    /// The total time of the earlier waits.
    waited: Duration,
    moved_bytes: usize,
}

impl Stall {
    /// Records that the node is waiting for the client. Returns the time from which the client counts as stalled.
    pub fn wait(&mut self) -> Instant {
        *self.since.get_or_insert_with(Instant::now) + STALL_TIMEOUT.saturating_sub(self.waited)
    }

    /// Records that the client, which holds `held_bytes`, has sent or read `bytes`. That ends the current wait.
    pub fn moved(&mut self, bytes: usize, held_bytes: usize) {
        self.moved_bytes += bytes;
        if self.moved_bytes >= required_bytes(held_bytes) {
            *self = Self::default();
        } else if let Some(since) = self.since.take() {
            self.waited += since.elapsed();
        }
    }
}

/// A [`Stall`] that wakes its task.
#[derive(Debug, Default)]
pub struct StallTimer {
    stall: Stall,
    timer: Option<Pin<Box<Sleep>>>,
}

impl StallTimer {
    /// See [`Stall::moved`].
    pub fn moved(&mut self, bytes: usize, held_bytes: usize) {
        self.stall.moved(bytes, held_bytes);
        self.timer = None;
    }

    /// Waits for the `next` piece from the client that holds `charge`. Returns `None` if the client must be dropped.
    pub async fn unless_stalled<T>(&mut self, charge: &Charge, next: impl Future<Output = T>) -> Option<T> {
        let mut next = pin!(next);
        poll_fn(|context| match next.as_mut().poll(context) {
            Poll::Pending if self.poll_stalled(charge.account(), context) => Poll::Ready(None),
            polled @ (Poll::Pending | Poll::Ready(_)) => polled.map(Some),
        })
        .await
    }

    /// Returns whether the client must be dropped. Call it while waiting for a client that holds memory.
    pub fn poll_stalled(&mut self, account: &Account, context: &mut Context<'_>) -> bool {
        let deadline = self.stall.wait();
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        while timer.as_mut().poll(context).is_ready() {
            if account.is_contended() {
                return true;
            }
            timer.as_mut().reset(Instant::now() + CONTENTION_POLL_INTERVAL);
        }
        false
    }
}
