//! Remembers the rows that Redis jobs are about to read from local replicas, so that the first cache miss can read all of
//! them ahead. While the rows are cached, the heads are never even listed.
//!
//! Invariants: each row is examined at most once.
//!
//! Not here: the concurrent reads (kv-raft, `data_engine::read_ahead`); prefetching by requests (`rows`).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kv_node_state::router::Space;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_raft::data_engine::{ReadAhead, ReadView, RowPart};
use kv_values::round::{JobBatch, read_keys};
use kv_values::rows::head_key;

/// The rows that one evaluation expects to read, in their order.
#[derive(Default)]
pub(super) struct UpcomingRows {
    /// The jobs whose heads are not in `heads` yet.
    unlisted: Vec<Arc<JobBatch>>,
    heads: VecDeque<Bytes>,
    /// The pages of the running command.
    pages: VecDeque<Bytes>,
    /// The replicas that the evaluation reads, besides those that its reader has opened.
    views: Vec<ReadView>,
}

impl UpcomingRows {
    pub(super) fn new(job_batches: &[Arc<JobBatch>], views: Vec<ReadView>) -> Self {
        Self { unlisted: job_batches.to_vec(), views, ..Self::default() }
    }

    /// Replaces the pages, because a command has finished with the earlier ones or has not needed the disk for them.
    pub(super) fn set_pages(&mut self, pages: Vec<Bytes>) {
        self.pages = pages.into();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unlisted.is_empty() && self.heads.is_empty() && self.pages.is_empty()
    }

    /// Removes the next rows, and returns those that a local replica would read from disk.
    pub(super) fn take_cold(&mut self, space: &Space, opened: &[&ReadView]) -> ReadAhead {
        for job_batch in self.unlisted.drain(..) {
            self.heads.extend(job_batch.jobs.iter().flat_map(read_keys).map(head_key));
        }
        let mut cold = ReadAhead::default();
        while !cold.is_full()
            && let Some(key) = self.pages.pop_front().or_else(|| self.heads.pop_front())
        {
            if key.len() > KEY_BYTES_MAX {
                continue;
            }
            let encoded = space.encode(&key);
            if let Some(view) = opened.iter().copied().chain(&self.views).find(|view| view.range().contains(&encoded)) {
                cold.add(view, &encoded, RowPart::Value);
            }
        }
        cold
    }
}
