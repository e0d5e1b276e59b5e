//! Keeps client libraries from repeating an applied write. Pure.
//!
//! Libraries take `LOADING`, `TRYAGAIN`, `READONLY` and a closed connection to mean that a whole pipeline did not run,
//! and send it again (`docs/reference/redis-errors.md`). RESP does not mark the bounds of a pipeline, and the network may
//! delay any part of one, so any two commands of a connection may belong to the same pipeline.
//!
//! Invariants:
//! - A refusal has one of these codes only if no earlier write of its connection can be repeated because of it.
//! - The code *fences* the connection, which then starts no write. Closing it repeats nothing, and lets the library
//!   retry on a new one. The fence ends once a library with default settings would have timed out.
//!
//! A *burst* is the requests that arrive before the connection is next out of work. It only approximates a pipeline, so
//! these invariants do not depend on it.
//!
//! Not here: the codes of node errors (`failure`); waiting for a rate limit (`session`); the timeouts of libraries
//! (`connection`).

use std::borrow::Cow;
use std::time::Duration;

use kv_resp::error_code;
use tokio::time::Instant;

use crate::failure::{Failure, Result, error};

/// The longest default timeout of a library that repeats pipelines.
pub(crate) const LIBRARY_TIMEOUT: Duration = Duration::from_secs(5);
/// go-redis has one timeout for sending a pipeline, and another for its replies.
const FENCE_DURATION: Duration = LIBRARY_TIMEOUT.saturating_mul(2);

const AFTER_UNKNOWN: Failure =
    error("NOTAPPLIED an earlier command of this pipeline was not completed, and this write must not overtake it");

/// The state of a connection when one of its commands is refused.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Circumstances {
    /// An earlier write may have been applied.
    pub(crate) has_written: bool,
    /// A later write has started.
    pub(crate) is_writing: bool,
    /// The selected database refuses all writes.
    pub(crate) is_standby: bool,
}

/// How a refusal is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// As it is: no library repeats a write because of it.
    Send,
    /// As it is, and the connection starts no further write.
    Fence,
    /// As it is, and the connection starts no further write in this database.
    FenceStandby,
    /// Behind the code `NOTAPPLIED`, which no library retries.
    Wrap,
}

/// Decides how to send the error of a command that was not applied.
pub(crate) fn decide(refusal: &str, circumstances: Circumstances) -> Decision {
    match (error_code(refusal), circumstances) {
        // go-redis repeats a pipeline whose first command has this code, including the writes that followed.
        (Some("LOADING" | "TRYAGAIN" | "READONLY"), Circumstances { is_writing: true, .. }) => Decision::Wrap,
        // Libraries need this code to leave a demoted primary, and by default repeat no earlier write because of it.
        (Some("READONLY"), Circumstances { is_standby: true, .. }) => Decision::FenceStandby,
        // redis-py repeats the earlier writes too: after `LOADING`, and after the close that ends a fence.
        (Some("LOADING" | "TRYAGAIN" | "READONLY"), Circumstances { has_written: true, .. }) => Decision::Wrap,
        (Some("LOADING" | "TRYAGAIN" | "READONLY"), _) => Decision::Fence,
        _ => Decision::Send,
    }
}

fn wrapped(refusal: &str) -> Cow<'static, str> {
    format!("NOTAPPLIED {refusal}").into()
}

/// Returns the form of a refusal within the reply of an applied transaction.
pub(crate) fn within_transaction(refusal: Cow<'static, str>) -> Cow<'static, str> {
    let circumstances = Circumstances { has_written: true, ..Circumstances::default() };
    if decide(&refusal, circumstances) == Decision::Wrap { wrapped(&refusal) } else { refusal }
}

/// What a library could repeat on one connection. It outlasts parking.
#[derive(Debug, Default)]
pub(crate) struct RetryGuard {
    has_written: bool,
    has_run_transaction: bool,
    /// A command of the current burst may still be applied.
    has_unknown_outcome: bool,
    fence: Option<Box<Fence>>,
}

#[derive(Debug)]
struct Fence {
    /// The error that the client was sent.
    refusal: Cow<'static, str>,
    /// The database, if the fence applies only to a standby.
    standby: Option<u32>,
    is_of_current_burst: bool,
    since: Instant,
}

impl RetryGuard {
    /// Records that a write may have been applied.
    pub(crate) fn note_write(&mut self) {
        self.has_written = true;
    }

    /// Records that a transaction which may write has started.
    pub(crate) fn note_transaction(&mut self) {
        self.has_run_transaction = true;
    }

    pub(crate) fn note_unknown_outcome(&mut self) {
        self.has_unknown_outcome = true;
    }

    pub(crate) fn end_burst(&mut self) {
        self.has_unknown_outcome = false;
        if let Some(fence) = &mut self.fence {
            fence.is_of_current_burst = false;
        }
    }

    /// Returns whether `MOVED` is safe. After it, ioredis repeats a pipeline whose only applied writes are transactions.
    pub(crate) fn allows_redirect(&self) -> bool {
        !self.has_run_transaction
    }

    /// Ends a fence that is older than any pipeline, so that a pooled connection can write again. `now` reads the clock.
    pub(crate) fn expire_fence(&mut self, now: impl FnOnce() -> Instant) {
        self.fence.take_if(|fence| !fence.is_of_current_burst && now() > fence.since + FENCE_DURATION);
    }

    /// Checks that a write may start.
    pub(crate) fn check_write(&self, database: u32, is_standby: impl FnOnce() -> bool) -> Result<()> {
        if self.has_unknown_outcome {
            return Err(AFTER_UNKNOWN);
        }
        let fence = self.fence.as_ref().filter(|fence| fence.standby.is_none_or(|standby| standby == database));
        let Some(fence) = fence else { return Ok(()) };
        let is_still_refused = fence.is_of_current_burst || (fence.standby.is_some() && is_standby());
        Err(if is_still_refused { Failure::Error(fence.refusal.clone()) } else { Failure::Close })
    }

    /// Returns the error to send for a command that was not applied. See [`Circumstances`] for the flags.
    pub(crate) fn refuse(
        &mut self,
        refusal: Cow<'static, str>,
        database: u32,
        is_writing: bool,
        is_standby: bool,
        now: Instant,
    ) -> Cow<'static, str> {
        let standby = match decide(&refusal, Circumstances { has_written: self.has_written, is_writing, is_standby }) {
            Decision::Send => return refusal,
            Decision::Wrap => return wrapped(&refusal),
            Decision::Fence => None,
            Decision::FenceStandby => Some(database),
        };
        self.fence = Some(Box::new(Fence { refusal: refusal.clone(), standby, is_of_current_burst: true, since: now }));
        refusal
    }
}
