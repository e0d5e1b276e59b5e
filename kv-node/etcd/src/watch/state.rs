//! One watch of a stream: its validation, its state and its memory.

use std::sync::Arc;

use kv_proto::limits::KEY_BYTES_MAX;

use super::events::WatchSpec;
use super::queue::AttachmentId;
use crate::error::Error;

/// The memory that is charged for a watch beside its keys.
const WATCH_BYTES: usize = 512;

const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The watch waits for its stream to move it to the feed or the backlog.
    Behind,
    /// The watch waits for its stream to read its next events, because the backlog could not.
    Rejected,
    InBacklog(AttachmentId),
    Attached(AttachmentId),
    /// The watch has ended. As in etcd, it keeps its id until the client cancels it.
    Compacted,
}

pub(super) struct Watch {
    pub(super) spec: Arc<WatchSpec>,
    pub(super) phase: Phase,
    /// Whether the watch has had no event in this progress interval.
    pub(super) is_quiet: bool,
    /// Whether the watch began at a future revision, or has joined the feed. If it falls behind, its reads are
    /// continuations, which no compaction ends.
    pub(super) is_live: bool,
}

impl Watch {
    pub(super) fn is_behind(&self) -> bool {
        matches!(self.phase, Phase::Behind | Phase::Rejected | Phase::InBacklog(_))
    }

    pub(super) fn may_report(&self, revision: i64) -> bool {
        matches!(self.phase, Phase::Attached(_)) && self.spec.start_revision <= revision
    }
}

pub(super) fn watch_memory(spec: &WatchSpec) -> usize {
    WATCH_BYTES + spec.keys().key.len() + spec.keys().range_end.len()
}

/// Returns the `cancel_reason` of an invalid watch.
pub(super) fn refusal(spec: &WatchSpec) -> Option<String> {
    if spec.start_revision < 0 {
        return Some(Error::Compacted.text().to_owned());
    }
    if spec.keys().range().is_none() {
        return Some(EMPTY_RANGE.to_owned());
    }
    // A bound may be the successor of the longest key.
    if spec.keys().key.len().max(spec.keys().range_end.len()) > KEY_BYTES_MAX + 1 {
        return Some(Error::TooLarge.cancel_reason());
    }
    None
}
