//! Resumable transfer of Raft snapshots. Each uses its own connection, and sends SST files in checksummed chunks.
//!
//! The sender announces the shard, replica and snapshot metadata. The receiver responds with the key prefix (extent) to
//! use. The sender then sends the files one by one, and builds the next meanwhile. An end marker follows, to which the
//! receiver responds after installing the snapshot.
//!
//! If the stream breaks, the sender keeps its view and the unconfirmed file for a while, and the receiver keeps the
//! received data. The sender reconnects with the same header, which identifies the process and the transfer, and
//! continues from the position that the receiver reports. After any other failure both sides clean up, and the next
//! attempt uses a new snapshot.
//!
//! Invariants: a transfer is never resumed under a different header; each side buffers only a few chunks; a stalled
//! transfer is aborted; a node's outgoing transfers share one rate limit; interrupted transfers are bounded in number
//! and time on both sides.
//!
//! Not here: building and ingesting the files (`state_machine`); deciding that a snapshot is needed (openraft).

mod send;

mod receive;

mod arriving;

mod rate;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::raft::v1::SnapshotProgress;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::arriving::IncomingTransfers;
use self::rate::Rate;
pub(super) use self::receive::serve;
pub(super) use self::send::{TransferSpec, send};
use crate::timing::Timing;

/// The version of the snapshot protocol. A receiver rejects versions that it does not support.
const SNAPSHOT_FORMAT: u32 = 1;

/// Large enough for efficient disk I/O, and small enough for a smooth rate limit and little memory.
const CHUNK_BYTES: usize = 256 << 10;
const _: () = assert!(2 * CHUNK_BYTES <= MESSAGE_BYTES_MAX);

/// Chunks handed to HTTP/2 ahead of its flow control.
const CHUNKS_AHEAD: usize = 2;

/// The maximum concurrent incoming transfers. More would only compete for one disk. A rejected sender retries.
pub const RECEIVED_AT_ONCE: usize = 4;

/// The maximum interrupted incoming transfers that are kept. Each can use as much disk space as a shard.
const KEPT_AT_ONCE: usize = 4;

/// The maximum concurrent outgoing transfers. When a returning node needs hundreds of snapshots, the rest wait without
/// using disk space.
pub const SENT_AT_ONCE: usize = 4;

/// The maximum interrupted outgoing transfers. Each pins a view and keeps two files, but holds no send permit.
const INTERRUPTED_AT_ONCE: usize = 4;

/// Either side aborts a transfer after this long without progress. It includes building one file.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a sender tries to resume without progress. It outlasts a reconnect or rerouting, and after that the log's
/// growth soon outweighs the saving.
const RESUME_WITHIN: Duration = Duration::from_secs(15);

/// How long a receiver keeps a partial snapshot. It may notice the break well before the sender.
const KEEP_FOR: Duration = Duration::from_secs(60);
const _: () = assert!(KEEP_FOR.as_secs() >= 2 * RESUME_WITHIN.as_secs());

/// The timeout for installation, before which Raft finishes its current work.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

/// A transfer's progress: all files before `file`, and `offset` bytes of that file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    file: u32,
    offset: u64,
}

impl From<SnapshotProgress> for Position {
    fn from(progress: SnapshotProgress) -> Self {
        Self { file: progress.file, offset: progress.offset }
    }
}

impl From<Position> for SnapshotProgress {
    fn from(position: Position) -> Self {
        Self { file: position.file, offset: position.offset }
    }
}

/// A permit to send one snapshot.
pub(super) type SendPermit = OwnedSemaphorePermit;

/// The state and limits of a node's snapshot transfers.
pub(super) struct Transfers {
    rate: Rate,
    /// The next transfer number of this process, from 1.
    next_sending: AtomicU64,
    sending: Arc<Semaphore>,
    interrupted: Semaphore,
    receiving: Arc<Semaphore>,
    kept: Semaphore,
    arriving: IncomingTransfers,
    resume_within: Duration,
    keep_for: Duration,
}

impl Transfers {
    pub(super) fn set_rate(&self, bytes_per_second: u64) {
        self.rate.set(bytes_per_second);
    }

    pub(super) fn new(timing: &Timing) -> Self {
        Self {
            rate: Rate::new(timing.snapshot_bytes_per_second),
            next_sending: AtomicU64::new(1),
            sending: Arc::new(Semaphore::new(SENT_AT_ONCE)),
            interrupted: Semaphore::new(INTERRUPTED_AT_ONCE),
            receiving: Arc::new(Semaphore::new(RECEIVED_AT_ONCE)),
            kept: Semaphore::new(KEPT_AT_ONCE),
            arriving: IncomingTransfers::default(),
            resume_within: RESUME_WITHIN,
            keep_for: KEEP_FOR,
        }
    }

    /// Returns a send permit if one is free.
    pub(super) fn try_send_permit(&self) -> Option<SendPermit> {
        Arc::clone(&self.sending).try_acquire_owned().ok()
    }

    /// Waits for a send permit.
    pub(super) async fn permit(&self) -> Option<SendPermit> {
        Arc::clone(&self.sending).acquire_owned().await.ok()
    }
}
