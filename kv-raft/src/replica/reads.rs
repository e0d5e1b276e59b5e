//! Read consistency: determines the log index that a read must see, and waits until this replica has applied it.
//!
//! Linearizable reads use ReadIndex. One quorum round serves all reads that are waiting when it starts, and later reads
//! wait for the next. A busy node starts the rounds of all its shards together (`grouping`), so that they share one
//! message per peer. Only lease reads replace the round with trust in clocks.
//!
//! A snapshot read at T must see every commit at or before T, including future ones. Commit timestamps increase in log
//! order, so any replica that has applied a commit at or after T can serve it. If there is no such commit, the leader
//! proposes a no-op.
//!
//! For bounded staleness, a follower requests the leader's read index. Once applied, its state is no older than that
//! request, so the response serves every read whose bound reaches back to it.
//!
//! Invariants: a linearizable read sees every write acknowledged before it began; a bounded-staleness read sees every
//! write acknowledged at least the bound earlier, if this node's monotonic clock runs at nearly the true rate; no
//! read sees a replica that is still being filled, whose missing keys would look deleted.
//!
//! Not here: reading keys (`data_engine`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::ids::ReplicaId;
use kv_proto::pb::raft::v1::FrameKind;
use kv_proto::timestamp::Timestamp;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::confirm::SlowVoters;
use super::{ReadError, Replica};
use crate::data_engine::{DataError, ReadView, SearchedRowVersions};
use crate::failpoint;
use crate::metrics::Stage;
use crate::transport;
use crate::types::ShardRaft;

/// The maximum reads waiting for a quorum round. Each is only a few words, but more means that the shard is overloaded.
const READERS_MAX: usize = 65_536;

/// The usable fraction of the leader lease or of a staleness bound. The rest allows for clock drift.
const LEASE_USED: f64 = 0.9;

/// The heartbeat intervals that a follower gets to apply the read index before the read is redirected to the leader. It
/// may be far behind, out of disk space, or removed without knowing it.
const CATCH_UP_HEARTBEATS: u32 = 2;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// Sees every write acknowledged before the read began. Contacts a quorum.
    Linearizable,
    /// Linearizable if clocks run at nearly the same rate. Sends no messages while the leader lease is valid, unless
    /// the leader has waived it for fast failover.
    Lease,
    /// Reads the local state of any replica that [has its data](Replica::has_data). With a bound, it sees every write
    /// acknowledged at least that long ago, and contacts the leader unless it did so within the bound.
    Stale {
        /// The maximum age of the state. `None` accepts any age.
        max_staleness: Option<Duration>,
    },
    /// Reads the state at a timestamp, repeatably.
    Snapshot {
        /// A commit timestamp.
        at: Timestamp,
    },
}

type Reader = oneshot::Sender<Result<u64, ReadError>>;

#[derive(Default)]
struct Round {
    waiting: Vec<Reader>,
    running: bool,
    /// The number of reads that the current round serves.
    served: usize,
}

/// The source that confirms a read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadIndexSource {
    /// A majority that still follows this leader.
    Quorum,
    /// The leader, which asks a majority.
    Leader,
}

/// A replica's ReadIndex rounds. Concurrent reads of the same kind share a round.
#[derive(Default)]
pub(super) struct Reads {
    quorum: Mutex<Round>,
    leader: Mutex<Round>,
    /// The send time and result of the last successful request to the leader.
    leader_index: Mutex<Option<(Instant, u64)>>,
    /// The voters to contact last in a quorum round.
    slow_voters: Mutex<SlowVoters>,
}

impl Reads {
    pub(super) fn is_idle(&self) -> bool {
        !self.quorum.lock().running && !self.leader.lock().running
    }

    /// Returns the number of reads that are waiting for a quorum.
    pub(super) fn readers(&self) -> usize {
        let round = self.quorum.lock();
        round.waiting.len() + round.served
    }

    fn round(&self, witness: ReadIndexSource) -> &Mutex<Round> {
        match witness {
            ReadIndexSource::Quorum => &self.quorum,
            ReadIndexSource::Leader => &self.leader,
        }
    }

    pub(super) fn slow_voters(&self) -> MutexGuard<'_, SlowVoters> {
        self.slow_voters.lock()
    }

    /// Returns the cached read index if it was requested within `bound` before `begun`.
    fn within(&self, bound: Duration, begun: Instant) -> Option<u64> {
        let (asked, index) = (*self.leader_index.lock())?;
        (begun.saturating_duration_since(asked) <= bound.mul_f64(LEASE_USED)).then_some(index)
    }
}

impl Replica {
    /// Returns a view with the requested consistency.
    pub async fn read(&self, mode: ReadMode) -> Result<ReadView, ReadError> {
        let begun = Instant::now();
        if self.is_quarantined() {
            return Err(ReadError::NotLeader { leader: self.leader().filter(|leader| leader.replica != self.replica) });
        }
        #[cfg(feature = "sim")]
        let floor = crate::simulated::read_begins(self.shard);
        let view = match mode {
            ReadMode::Linearizable => {
                self.check_reads_here()?;
                let index = self.read_index().await?;
                self.view_at(index).await
            }
            ReadMode::Lease => {
                self.check_reads_here()?;
                let index = self.lease_index().await?;
                self.view_at(index).await
            }
            ReadMode::Stale { max_staleness: Some(bound) } => {
                let index = self.recent_index(bound, begun).await?;
                self.recent_view(index).await
            }
            ReadMode::Stale { max_staleness: None } => match self.view()? {
                view if view.is_member() => Ok(view),
                _ => Box::pin(self.first_view()).await,
            },
            ReadMode::Snapshot { at } if !self.is_leader() => Box::pin(self.snapshot_here(at)).await,
            ReadMode::Snapshot { at } => {
                self.check_reads_here()?;
                Box::pin(self.snapshot_view(at)).await
            }
        }?;
        // The replica may have been quarantined while the read waited.
        if self.is_quarantined() {
            return Err(ReadError::NotLeader { leader: self.leader().filter(|leader| leader.replica != self.replica) });
        }
        #[cfg(feature = "sim")]
        if matches!(mode, ReadMode::Linearizable | ReadMode::Lease) {
            let applied = view.applied().map_or(0, |applied| applied.index);
            crate::simulated::saw(self.shard, crate::simulated::Event::Served { floor, applied });
        }
        self.context.metrics.observe(Stage::Read, begun);
        Ok(view)
    }

    /// Returns whether the replica has received its shard's data, and has not applied its own removal.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.view().is_ok_and(|view| view.is_member())
    }

    /// Serves a stale read on a replica without its data. A follower redirects the read. A leader has all entries in its
    /// log, and waits until it has applied them.
    async fn first_view(&self) -> Result<ReadView, ReadError> {
        self.check_reads_here()?;
        let index = self.read_index().await?;
        tokio::time::timeout(self.round_within(), self.view_at(index)).await.unwrap_or(Err(ReadError::NoQuorum))
    }

    fn check_reads_here(&self) -> Result<(), ReadError> {
        self.check_runs()?;
        if self.is_leader() { Ok(()) } else { Err(ReadError::NotLeader { leader: self.leader() }) }
    }

    fn check_runs(&self) -> Result<(), ReadError> {
        if let Some(reason) = self.failure() {
            return Err(ReadError::Fatal(reason));
        }
        if self.stopping.is_cancelled() { Err(ReadError::Stopped) } else { Ok(()) }
    }

    /// Confirms leadership, and returns an index that covers all previously acknowledged writes.
    pub(super) async fn read_index(&self) -> Result<u64, ReadError> {
        self.confirmed(ReadIndexSource::Quorum).await
    }

    /// Returns an index that covers all writes acknowledged at least `bound` before `begun`. Works on any replica.
    async fn recent_index(&self, bound: Duration, begun: Instant) -> Result<u64, ReadError> {
        self.check_runs()?;
        if self.is_leader() {
            return self.read_index().await;
        }
        match self.reads.within(bound, begun) {
            Some(index) => Ok(index),
            None => self.confirmed(ReadIndexSource::Leader).await,
        }
    }

    /// Serves a snapshot read on a follower. It needs an applied commit at or after `at`, which rules out new commits
    /// before `at`.
    async fn snapshot_here(&self, at: Timestamp) -> Result<ReadView, ReadError> {
        self.check_runs()?;
        let view = self.view()?;
        if view.last_commit() >= at {
            return Ok(view);
        }
        let index = self.confirmed(ReadIndexSource::Leader).await?;
        let view = self.recent_view(index).await?;
        if view.last_commit() >= at { Ok(view) } else { Err(ReadError::NotLeader { leader: self.leader() }) }
    }

    /// Handles a follower's request for [`Replica::read_index`].
    pub(super) async fn serve_read_index(&self, follower: ReplicaId) -> Result<Bytes, String> {
        self.check_reads_here().map_err(|e| e.to_string())?;
        let confirmed = self.read_index().await.map_err(|e| e.to_string())?;
        // A read on this leader may already have returned rows of the entry that is being applied.
        let replica_state = self.context.data.replica_state(self.shard).map_err(|e| e.to_string())?;
        let readable = replica_state.readable_index.load(Ordering::SeqCst);
        self.view_at(readable).await.map_err(|e| e.to_string())?;
        let index = confirmed.max(readable);
        self.outbound.hurry(follower);
        Ok(transport::encode_index(index))
    }

    async fn confirmed(&self, witness: ReadIndexSource) -> Result<u64, ReadError> {
        let (reader, answered) = oneshot::channel();
        let start = {
            let mut round = self.reads.round(witness).lock();
            if round.waiting.len() >= READERS_MAX {
                return Err(ReadError::Overloaded { queue: "the shard's queue of reads" });
            }
            round.waiting.push(reader);
            !std::mem::replace(&mut round.running, true)
        };
        if start && let Some(replica) = self.arc() {
            self.tasks.spawn(replica.run_rounds(witness));
        }
        answered.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Runs rounds until no read is waiting.
    async fn run_rounds(self: Arc<Self>, witness: ReadIndexSource) {
        loop {
            // Let runnable tasks add more reads. This is free if there are none.
            tokio::task::yield_now().await;
            let groups = (witness == ReadIndexSource::Quorum).then_some(&self.context.read_groups);
            if let Some(groups) =
                groups.filter(|_| !self.skips_groups() && !self.reads.quorum.lock().waiting.is_empty())
            {
                groups.turn().await;
            }
            let readers = {
                let mut round = self.reads.round(witness).lock();
                round.waiting.retain(|reader| !reader.is_closed());
                round.served = round.waiting.len();
                if round.waiting.is_empty() {
                    round.running = false;
                    return;
                }
                std::mem::take(&mut round.waiting)
            };
            self.context.metrics.read_rounds.inc();
            failpoint!("replica.read_round", await);
            let _grouped = groups.map(|groups| groups.join(readers.len(), false));
            let confirmed = match witness {
                ReadIndexSource::Quorum => self.ask_quorum().await,
                ReadIndexSource::Leader => self.ask_leader().await,
            };
            for reader in readers {
                let _ = reader.send(confirmed.clone());
            }
        }
    }

    /// Asks a majority whether this replica still leads. An occasional round leaves the shard hibernated.
    async fn ask_quorum(&self) -> Result<u64, ReadError> {
        self.count_read_round();
        match self.stopping.run_until_cancelled(self.confirmed_index()).await.flatten() {
            Some(index) => Ok(index),
            None => {
                self.context.metrics.consensus_read_rounds.inc();
                self.touch_and_wake();
                self.quorum_round().await
            }
        }
    }

    /// Confirms leadership through openraft, which also renews the leader lease and informs voters that did not know
    /// the leader.
    pub(super) async fn quorum_round(&self) -> Result<u64, ReadError> {
        self.end_silence();
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.round_within());
        self.until_resignation(self.linearizer(option)).await
    }

    /// Ends a wait when the leader resigns, because its disk may hang. Boxed, to keep the future of every read small.
    fn until_resignation<'a, T: Send + 'a>(
        &'a self,
        wait: impl Future<Output = Result<T, ReadError>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, ReadError>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                result = wait => result,
                () = self.resigned() => Err(ReadError::NotLeader { leader: None }),
            }
        })
    }

    /// Returns the timeout of a heartbeat round, which first waits for the previous heartbeat.
    pub(super) fn round_within(&self) -> Duration {
        self.context.timing.election_max + self.context.transport.farthest() * 2
    }

    /// Requests a read index from the leader. Any failure is `NotLeader`, so that the caller locates the leader itself.
    async fn ask_leader(&self) -> Result<u64, ReadError> {
        let leader = self.leader().filter(|leader| leader.replica != self.replica);
        let Some(at) = leader else { return Err(ReadError::NotLeader { leader: None }) };
        let asked = Instant::now();
        // Allow for the leader's current round and the next, each with the fast path and the openraft fallback.
        let within = (self.round_within() + self.votes_within()) * 2;
        let answer = self.send(at.node, at.replica.0, FrameKind::ReadIndex, Bytes::new(), within);
        let Some(answer) = self.stopping.run_until_cancelled(answer).await else { return Err(ReadError::Stopped) };
        let index = match answer.map(|body| transport::decode_index(&body)) {
            Ok(Ok(index)) => index,
            Ok(Err(error)) => {
                tracing::warn!(shard = %self.shard, %error, "cannot decode the leader's read index");
                return Err(ReadError::NotLeader { leader });
            }
            Err(error) => {
                tracing::debug!(shard = %self.shard, %error, "cannot get a read index from the leader");
                return Err(ReadError::NotLeader { leader });
            }
        };
        *self.reads.leader_index.lock() = Some((asked, index));
        Ok(index)
    }

    /// Returns the index that must be applied before a lease read. Sends no messages while the lease is valid.
    async fn lease_index(&self) -> Result<u64, ReadError> {
        if self.handover.lease_given_up.load(Ordering::SeqCst) || self.has_waived_lease() {
            return self.read_index().await;
        }
        self.touch_and_wake();
        let lease = self.context.timing.election_max.mul_f64(LEASE_USED);
        let option = LinearizerOption::new(Some(lease), false).with_wait_timeout(Duration::ZERO).with_relaxed(true);
        match self.linearizer(option).await {
            Err(ReadError::NoQuorum) => self.read_index().await,
            index => index,
        }
    }

    /// Gets a read index from openraft. Boxed, or its 2 KiB future would enlarge the future of every read.
    fn linearizer(&self, option: LinearizerOption) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(async move {
            match self.raft.get_read_linearizer(option).await {
                Ok(linearizer) => Ok(linearizer.read_log_id_on(&self.replica.0).index()),
                Err(error) => Err(self.not_linear(error)),
            }
        })
    }

    fn not_linear(&self, error: RaftError<ShardRaft, LinearizableReadError<ShardRaft>>) -> ReadError {
        match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
                ReadError::NotLeader { leader: self.forwarded(&forward) }
            }
            RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => ReadError::NoQuorum,
            RaftError::Fatal(_) if self.stopping.is_cancelled() => ReadError::Stopped,
            RaftError::Fatal(fatal) => ReadError::Fatal(fatal.to_string()),
        }
    }

    /// Returns a view after `index` is applied.
    async fn view_at(&self, index: u64) -> Result<ReadView, ReadError> {
        let view = self.view()?;
        if view.applied().is_some_and(|applied| applied.index >= index) {
            return Ok(view);
        }
        self.until_resignation(self.wait_applied(index)).await?;
        self.view()
    }

    /// Like [`Replica::view_at`], but a follower that is slow to catch up redirects to the leader.
    async fn recent_view(&self, index: u64) -> Result<ReadView, ReadError> {
        if self.is_leader() {
            return self.view_at(index).await;
        }
        let max_wait = self.context.timing.heartbeat * CATCH_UP_HEARTBEATS;
        let view = tokio::time::timeout(max_wait, self.view_at(index)).await;
        view.unwrap_or_else(|_| Err(ReadError::NotLeader { leader: self.leader() }))
    }

    /// Waits until this index is applied here.
    pub(super) async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let mut progress = self.raft.watch_apply_progress();
        let applied = progress.wait_until(|applied| applied.is_some_and(|applied| applied.index >= index));
        match applied.await {
            Ok(_) => Ok(()),
            Err(_) if self.stopping.is_cancelled() => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::Fatal("Raft has stopped".to_owned())),
        }
    }

    /// Returns the last applied commit timestamp, or 0 if the replica was destroyed.
    #[must_use]
    pub fn last_commit(&self) -> Timestamp {
        self.context.data.replica_state(self.shard).map_or(Timestamp(0), |held| held.last_commit())
    }

    /// Returns the versions of the Redis rows that background searches look for, or 0 if the replica was destroyed.
    #[must_use]
    pub fn searched_row_versions(&self) -> SearchedRowVersions {
        self.context.data.replica_state(self.shard).map(|held| held.searched_rows.versions()).unwrap_or_default()
    }

    /// Like [`Self::searched_row_versions`], for the first positions of consumer groups.
    #[must_use]
    pub fn consumer_positions_version(&self) -> u64 {
        self.context.data.replica_state(self.shard).map_or(0, |held| held.searched_rows.consumer_positions())
    }

    pub(super) fn view(&self) -> Result<ReadView, ReadError> {
        self.context.data.view(self.shard).map_err(|error| match error {
            DataError::NotHeld(_) => ReadError::Stopped,
            DataError::Failed(_)
            | DataError::RangeChanged
            | DataError::TooOld { .. }
            | DataError::Locked(_)
            | DataError::Cancelled
            | DataError::BadSnapshot(_)
            | DataError::OutsideRange { .. } => ReadError::Fatal(error.to_string()),
        })
    }

    async fn snapshot_view(&self, at: Timestamp) -> Result<ReadView, ReadError> {
        let index = self.read_index().await?;
        let view = self.view_at(index).await?;
        // A timestamp that the shard assigned is readable even if it is far ahead of this node's clock.
        if view.last_commit() >= at {
            return Ok(view);
        }
        // Without a time, the node cannot check whether the timestamp is too far ahead.
        self.stamp()?;
        self.context.clock.observe(at)?;
        // No commit is at or after `at`, so commit a no-op. The clock is now past `at`.
        self.reach(at).await?;
        let view = self.view()?;
        // The clock may have been set back in between.
        if view.last_commit() >= at { Ok(view) } else { Err(ReadError::NoQuorum) }
    }
}
