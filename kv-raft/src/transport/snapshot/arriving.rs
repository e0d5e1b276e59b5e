//! Tracks incoming snapshot transfers, so that a reconnecting sender can resume one.
//!
//! Invariants: only a shard's newest transfer can be resumed, and only with an identical header; starting a transfer
//! notifies the previous one that it will not be resumed.
//!
//! Not here: receiving the data (`receive`).

use std::collections::HashMap;

use kv_proto::ids::ShardId;
use kv_proto::pb::raft::v1::SnapshotHeader;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::receive::Incoming;

/// The resuming streams that may queue while the receiver is busy with its disk. A second one means that the first is
/// dead.
const STREAMS_WAITING: usize = 1;

/// Each shard's newest snapshot transfer, while it is active, interrupted or being installed.
#[derive(Default)]
pub(super) struct IncomingTransfers(Mutex<TransferTable>);

#[derive(Default)]
struct TransferTable {
    count: u64,
    newest: HashMap<ShardId, Entry>,
}

struct Entry {
    number: u64,
    header: SnapshotHeader,
    streams: mpsc::Sender<Incoming>,
}

/// Registers a transfer until it is dropped.
pub(super) struct IncomingTransfer<'a> {
    all: &'a IncomingTransfers,
    shard: ShardId,
    number: u64,
    /// The streams that resume this transfer. Closed when a newer transfer of the shard starts.
    pub(super) streams: mpsc::Receiver<Incoming>,
}

impl IncomingTransfers {
    /// Returns the channel for resuming the transfer with this header, if there is one.
    pub(super) fn find(&self, header: &SnapshotHeader) -> Option<mpsc::Sender<Incoming>> {
        let begun = self.0.lock();
        let entry = begun.newest.get(&ShardId(header.shard_id))?;
        (is_resumable(header) && entry.header == *header).then(|| entry.streams.clone())
    }

    /// Registers a transfer, which supersedes the shard's earlier ones.
    pub(super) fn begin(&self, header: SnapshotHeader) -> IncomingTransfer<'_> {
        let (streams, waiting) = mpsc::channel(STREAMS_WAITING);
        let shard = ShardId(header.shard_id);
        let mut begun = self.0.lock();
        begun.count += 1;
        let number = begun.count;
        begun.newest.insert(shard, Entry { number, header, streams });
        IncomingTransfer { all: self, shard, number, streams: waiting }
    }
}

/// Returns whether the header has a transfer number. Older builds send none, so their transfers are indistinguishable.
fn is_resumable(header: &SnapshotHeader) -> bool {
    header.sending != 0
}

impl IncomingTransfer<'_> {
    /// Returns whether the transfer can still be resumed.
    pub(super) fn may_go_on(&self) -> bool {
        let begun = self.all.0.lock();
        let entry = begun.newest.get(&self.shard).filter(|entry| entry.number == self.number);
        entry.is_some_and(|entry| is_resumable(&entry.header))
    }
}

impl Drop for IncomingTransfer<'_> {
    fn drop(&mut self) {
        let mut begun = self.all.0.lock();
        if begun.newest.get(&self.shard).is_some_and(|entry| entry.number == self.number) {
            begun.newest.remove(&self.shard);
        }
    }
}
