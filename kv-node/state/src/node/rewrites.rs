//! The one background job that rewrites the node's files: it frees garbage, merges small files, compacts the replicas of
//! tenants with a space quota, and re-encrypts (docs/adr/0100). This file is what the rest of the node sees of the job.
//!
//! Not here: which files are rewritten, and how (kv-raft, `data_engine::rewrite`); measuring the disk (`disk`).

pub(super) mod job;
pub(super) mod reencryption;
mod replicas;
mod pacing;

use kv_raft::data_engine::Usage;
use parking_lot::Mutex;

/// Work that is due, but makes no progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stall {
    /// When the progress ended, in Unix milliseconds.
    pub since_ms: u64,
    /// The cause.
    pub reason: String,
}

/// The job's progress since the process started.
#[derive(Clone, Debug, Default)]
pub struct RewriteStatus {
    /// The last ticket of [`Rewrites::request_compaction`].
    pub requested: u64,
    /// The last ticket whose compaction has finished.
    pub completed: u64,
    /// The bytes that the job is about to free.
    pub pending_bytes: u64,
    /// The bytes that the job has written.
    pub rewritten_bytes: u64,
    /// The job's last measurement.
    pub usage: Usage,
    /// Why the job makes no progress.
    pub stall: Option<Stall>,
}

/// The requests to the job, and its status.
#[derive(Debug, Default)]
pub struct Rewrites(Mutex<RewriteStatus>);

impl Rewrites {
    /// Asks the job to flush and to free all garbage now. The work is done once `completed` reaches the returned ticket.
    pub fn request_compaction(&self) -> u64 {
        let mut status = self.0.lock();
        status.requested += 1;
        // The request may use the disk's reserve, so an earlier lack of space says nothing about it.
        status.stall = None;
        status.requested
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> RewriteStatus {
        self.0.lock().clone()
    }
}
