//! Holds a chunk back until the disk has space for the old versions that it copies. A full disk would end the process,
//! and so would each replay of the log.
//!
//! Invariants: a replica waits without any lock or memory charge; only a running replica waits, so neither the start of
//! a node nor an offline command can hang.
//!
//! Not here: the account (`disk_space::account`); the estimate (`footprint`); the messages and the leadership of a
//! waiting replica (`replica::disk_waits`).

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::blocking::off_async_threads;
use crate::data_engine::{DataEngine, DataError};
use crate::disk_space::account::{Claim, DiskWait, Reservation, Shortage};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Shorter waits are not logged. They usually end with a flush, or with the deletion of another shard.
const LOG_DELAY: Duration = Duration::from_secs(10);

/// How long a stopping replica waits for Raft to shut down. Raft cannot do so while its queue of entries to apply is
/// full, and only an error ends that.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Decides whether a state machine waits for disk space, or fails.
#[derive(Default)]
pub(crate) struct DiskGate {
    /// The token of the running replica.
    stopping: OnceLock<CancellationToken>,
    has_refused: AtomicBool,
}

impl DiskGate {
    /// Lets the state machine wait from now on, until `stopping` is cancelled.
    pub(crate) fn allow_waits(&self, stopping: CancellationToken) {
        self.stopping.get_or_init(|| stopping);
    }

    /// Returns whether a chunk has failed for lack of space, because it was not allowed to wait.
    pub(crate) fn has_refused(&self) -> bool {
        self.has_refused.load(Ordering::Acquire)
    }

    /// Repeats a claim that was refused, until it is granted. Fails once `is_left` is set.
    pub(super) async fn wait(
        &self,
        engine: &DataEngine,
        claim: Claim,
        shortage: Shortage,
        is_left: &AtomicBool,
    ) -> Result<Reservation, DataError> {
        let shard = claim.shard;
        let mut wait = DiskWait { shard, since: Instant::now(), shortage };
        let Some(stopping) = self.stopping.get() else {
            self.has_refused.store(true, Ordering::Release);
            return Err(DataError::Failed(wait.to_string()));
        };
        let listed = engine.disk().begin_wait(wait);
        let mut is_logged = false;
        let mut running_at = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !stopping.is_cancelled() {
                running_at = Instant::now();
            } else if is_left.load(Ordering::Acquire) || running_at.elapsed() >= SHUTDOWN_TIMEOUT {
                return Err(DataError::NotHeld(shard));
            } else {
                continue;
            }
            match off_async_threads(|| engine.claim_disk(claim)) {
                Ok(reservation) => {
                    if is_logged {
                        tracing::info!(%shard, "the replica has the disk space that it waited for");
                    }
                    return Ok(reservation);
                }
                Err(shortage) => wait.shortage = shortage,
            }
            listed.update_wait(wait);
            if !is_logged && wait.since.elapsed() >= LOG_DELAY {
                is_logged = true;
                tracing::error!(why = %wait, "a replica stays behind for lack of disk space");
            }
        }
    }
}
