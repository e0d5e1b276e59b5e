//! Bounds the responses that found no memory, and whose requests cannot be repeated. If they take too much, the clients
//! that do not read them are disconnected, as by Redis's `maxmemory-clients`. Their producers pause meanwhile.
//!
//! Not here: clients whose memory is charged (`stall`). They get more time, because the account bounds their total.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use crate::account::Account;
use crate::counted::CountedBytes;

/// The uncharged responses of a node's other connections may take 1/N of the size of its account.
const EXCESS_DIVISOR: usize = 8;

/// Beyond that, a client is disconnected once it has read nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// A producer pauses in steps, for at most twice the read timeout. Any client that is left by then is reading.
const PAUSE_STEPS: u32 = 20;

impl Account {
    fn excess_bytes_max(&self) -> usize {
        (self.capacity() / EXCESS_DIVISOR).max(1)
    }

    /// Returns whether so many responses are uncharged that each of their clients must read or be disconnected.
    #[must_use]
    pub fn is_flooded(&self) -> bool {
        self.excess_bytes().load(Ordering::Relaxed) >= 2 * self.excess_bytes_max()
    }

    /// Pauses a producer of large responses, which could otherwise fill the memory within one read timeout.
    pub async fn pause_while_flooded(&self) {
        for _ in (0..PAUSE_STEPS).take_while(|_| self.is_flooded()) {
            sleep(2 * READ_TIMEOUT / PAUSE_STEPS).await;
        }
    }
}

/// The uncharged responses of one connection, which count for the node until this is dropped.
#[derive(Debug)]
pub struct Excess {
    account: Account,
    counted: CountedBytes,
    timer: Pin<Box<Sleep>>,
}

impl Excess {
    /// Starts the client's read timeout.
    #[must_use]
    pub fn new(account: &Account) -> Self {
        let counted = CountedBytes::new(account.excess_bytes(), 0);
        Self { account: account.clone(), counted, timer: Box::pin(sleep(READ_TIMEOUT)) }
    }

    /// Records the size of the responses after an attempt to write. Returns whether the client must be disconnected.
    pub fn poll_evicted(&mut self, bytes: usize, has_written: bool, context: &mut Context<'_>) -> bool {
        // A single client is never disconnected here, so it must not be able to pause the producers.
        let bytes = bytes.min(self.account.excess_bytes_max());
        self.counted.set(bytes);
        if has_written {
            self.timer.as_mut().reset(Instant::now() + READ_TIMEOUT);
        }
        while self.timer.as_mut().poll(context).is_ready() {
            let others = self.account.excess_bytes().load(Ordering::Relaxed) - bytes;
            if others >= self.account.excess_bytes_max() {
                return true;
            }
            self.timer.as_mut().reset(Instant::now() + READ_TIMEOUT);
        }
        false
    }
}
