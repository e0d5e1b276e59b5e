//! The revision counters of an etcd keyspace, which are a part of its shard's applied state. No I/O.
//!
//! Invariants: `raised <= released <= compacted <= current`, and none decreases; the safepoint is at most
//! `released_at`, so the state at `released` and all events from it on are stored.
//!
//! Not here: choosing the revision to release (`replica::retention`).

use kv_proto::etcd::raised_revision;
use kv_proto::pb::etcd::shard::Refusal;
use kv_proto::timestamp::Timestamp;
use prost::Message;

use super::usage::SizeCounters;

/// The counters, which are also their stored form.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Revisions {
    /// The revision of the last change.
    #[prost(int64, tag = "1")]
    pub(crate) current: i64,
    /// The oldest revision at which a read or watch may begin.
    #[prost(int64, tag = "2")]
    pub(crate) compacted: i64,
    /// The oldest revision at which a read or watch may continue.
    #[prost(int64, tag = "3")]
    pub(crate) released: i64,
    /// The commit timestamp of `released`.
    #[prost(uint64, tag = "4")]
    pub(crate) released_at: u64,
    /// The revision of the last raise. Keys report no lower `mod_revision`.
    #[prost(int64, tag = "5")]
    pub(crate) raised: i64,
    /// The keyspace's generation at the last raise.
    #[prost(uint64, tag = "6")]
    pub(crate) generation: u64,
    /// Whether there was a forced recovery since the last raise.
    #[prost(bool, tag = "7")]
    pub(crate) is_recovered: bool,
    /// Whether no lease ends until the next raise. This field and the next two are set from feature level 23 on.
    #[prost(bool, tag = "8")]
    pub(crate) is_paused: bool,
    /// The session time at which the last pause ended, or 0.
    #[prost(uint64, tag = "9")]
    pub(crate) resumed_at: u64,
    /// The largest `create_revision` of a copied key. A raise exceeds it, whatever the clocks say.
    #[prost(int64, tag = "10")]
    pub(crate) copied_max: i64,
    /// Present once counting has begun. From feature level 23 on.
    #[prost(message, optional, tag = "11")]
    pub(crate) sizes: Option<SizeCounters>,
}

impl Revisions {
    /// The counters of a new keyspace. As in etcd, it can still be compacted to revision 0.
    pub(crate) const NEW: Self = Self {
        current: 1,
        compacted: -1,
        released: -1,
        released_at: 0,
        raised: -1,
        generation: 0,
        is_recovered: false,
        is_paused: false,
        resumed_at: 0,
        copied_max: 0,
        sizes: None,
    };

    /// Returns whether clients may remember revisions that this shard has not reached.
    pub(crate) fn must_raise(&self, generation: u64) -> bool {
        self.is_recovered || self.is_paused || generation > self.generation
    }

    /// Skips past every revision that clients may remember, and compacts, just before the command at `commit`.
    pub(crate) fn raise(&mut self, generation: u64, commit: Timestamp) {
        // A watcher resumes at the next revision, so that one must be compacted too.
        self.current = (self.current.max(self.copied_max) + 2).max(raised_revision(commit));
        self.raised = self.current;
        self.generation = self.generation.max(generation);
        self.is_recovered = false;
        if let Some(sizes) = &mut self.sizes {
            sizes.replaced_bytes_at_raise = sizes.replaced_bytes;
        }
        self.release(self.current, Timestamp(commit.0.saturating_sub(1)));
    }

    /// Ends a pause, if there is one, at this time of the session clock.
    pub(crate) fn resume(&mut self, now: u64) {
        if std::mem::take(&mut self.is_paused) {
            self.resumed_at = now;
        }
    }

    /// Returns when a lease with the stored deadline `until` ends. The end of a pause has restarted its TTL.
    pub(crate) fn lease_deadline(&self, until: u64, ttl_ms: u64) -> u64 {
        if self.resumed_at == 0 { until } else { until.max(self.resumed_at.saturating_add(ttl_ms)) }
    }

    /// Hides the revisions before `revision`.
    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), Refusal> {
        if revision == self.compacted {
            return Err(Refusal::Compacted);
        }
        self.check_readable(revision, false)?;
        self.compacted = revision;
        Ok(())
    }

    /// Gives up the history before `revision`, which was committed at `commit`.
    pub(crate) fn release(&mut self, revision: i64, commit: Timestamp) {
        if self.released < revision && revision <= self.current {
            self.released = revision;
            self.released_at = commit.0;
            self.compacted = self.compacted.max(revision);
        }
    }

    /// Like [`Revisions::release`], and keeps the retention from holding that history.
    pub(crate) fn trim(&mut self, revision: i64, commit: Timestamp) {
        self.release(revision, commit);
        if let Some(sizes) = &mut self.sizes {
            sizes.trimmed_at = sizes.trimmed_at.max(commit.0);
        }
    }

    /// Starts the size counters with the command at `commit`, unless they exist.
    pub(crate) fn begin_counting(&mut self, commit: Timestamp) {
        self.sizes.get_or_insert(SizeCounters::begin(self.current, commit));
    }

    /// Returns whether the size counters cover all data.
    pub(crate) fn is_counted(&self) -> bool {
        self.sizes.is_some_and(|sizes| sizes.is_complete)
    }

    /// Returns whether there is a change that has not been released.
    pub(crate) fn has_history(&self) -> bool {
        self.current > self.released.max(Self::NEW.current)
    }

    /// Returns the oldest revision at which a read may begin or continue.
    pub(crate) fn oldest(&self, is_continuation: bool) -> i64 {
        if is_continuation { self.released } else { self.compacted }
    }

    /// Fails unless the state at `revision` may be read.
    pub(crate) fn check_readable(&self, revision: i64, is_continuation: bool) -> Result<(), Refusal> {
        if revision > self.current {
            Err(Refusal::FutureRevision)
        } else if revision < self.oldest(is_continuation) {
            Err(Refusal::Compacted)
        } else {
            Ok(())
        }
    }
}
