//! Bounds the replies that found no memory, and whose commands cannot be repeated. If they take too much, the clients
//! that do not read them are disconnected, as by Redis's `maxmemory-clients`.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use crate::session::FrontendState;

/// The uncharged replies of a node's other connections may take 1/N of the size of its account.
const EXCESS_DIVISOR: usize = 8;

/// Beyond that, a client is disconnected once it has read nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// The uncharged replies of one connection, which count for the node until this is dropped.
pub(super) struct Excess {
    shared: Arc<FrontendState>,
    bytes: usize,
    timer: Pin<Box<Sleep>>,
}

impl Excess {
    pub(super) fn new(shared: &Arc<FrontendState>) -> Self {
        Self { shared: Arc::clone(shared), bytes: 0, timer: Box::pin(sleep(READ_TIMEOUT)) }
    }

    /// Records the size of the replies after an attempt to write, and returns whether the client must be disconnected.
    pub(super) fn poll_evicted(&mut self, bytes: usize, has_written: bool, context: &mut Context<'_>) -> bool {
        let total = &self.shared.excess_bytes;
        let others = total.fetch_add(bytes, Ordering::Relaxed) - self.bytes;
        total.fetch_sub(std::mem::replace(&mut self.bytes, bytes), Ordering::Relaxed);
        if has_written {
            self.timer.as_mut().reset(Instant::now() + READ_TIMEOUT);
        }
        while self.timer.as_mut().poll(context).is_ready() {
            if others > self.shared.node.memory().capacity() / EXCESS_DIVISOR {
                tracing::warn!(bytes, "disconnected a Redis client with unread replies to free memory");
                return true;
            }
            self.timer.as_mut().reset(Instant::now() + READ_TIMEOUT);
        }
        false
    }
}

impl Drop for Excess {
    fn drop(&mut self) {
        self.shared.excess_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
