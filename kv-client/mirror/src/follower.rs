//! Asynchronously replicates one keyspace from a primary cluster to a standby cluster.
//!
//! The initial copy compares the keyspaces range by range, each against a recent snapshot, and applies new changes to
//! the ranges that are already copied. An interrupted copy therefore resumes where it stopped, and the primary must
//! retain changes only for as long as one round of ranges takes.
//!
//! Invariants: only one process writes at a time; the standby is a consistent snapshot of the primary, or its
//! replication state says that it is not.
//!
//! Not here: choosing the keyspaces (`pair`); switchover (`switch`).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join;
use kv_backup::keyspaces::is_recreated;
use kv_client::latest::admin::GetCatalogRequest;
use kv_client::{Client, Keyspace, SnapshotGuard, Timestamp};
use kv_proto::levels::ETCD_COPIES;
use tokio::time::Instant;

use crate::compare::{Comparison, ComparisonRules, RangeDiff, RoutedKeyspace};
use crate::error::{ErrorContext as _, MirrorError, Result};
use crate::feed::{Checkpoint, Feed, Window};
use crate::pieces::{Write, pieces, take_leading, unaligned_pieces};
use crate::state::{Phase, State};
use crate::writer::FencedWriter;

/// Ranges are compared for this long before new changes are applied. The primary must retain the changes until then.
const COMPARISON_ROUND: Duration = Duration::from_secs(10);

/// How long the snapshot of a comparison round stays readable: long enough for the round's last range.
const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(60);

/// The buffer is large, because an inconsistent standby is of little use in a failover.
const BUFFER_BYTES_MAX: usize = 256 << 20;

/// How often the standby of an etcd keyspace that lacks its leases checks whether both clusters have been upgraded.
const LEVEL_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Returns whether two clusters can replicate the leases and versions of etcd keyspaces. A lease without the order of
/// its keys could give a lock two holders, so it is both or neither.
///
/// # Errors
/// If a cluster does not respond.
pub async fn can_copy_leases(clusters: [&Client; 2]) -> Result<bool> {
    for client in clusters {
        let response = client.admin().latest().get_catalog(GetCatalogRequest {}).await;
        if response.doing(|| "read the catalog".to_owned())?.catalog.unwrap_or_default().feature_level < ETCD_COPIES {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replicates one keyspace to a standby cluster.
#[derive(Clone, Debug)]
pub struct Follower {
    source: Keyspace,
    source_id: u32,
    target: Keyspace,
    /// The number of the target's link.
    link: u64,
    /// Whether the standby also accepts local writes.
    merges: bool,
    owner: u64,
    /// The clients of both clusters, if the keyspace is an etcd keyspace.
    pub(crate) etcd_clusters: Option<[Client; 2]>,
}

/// A progress report from [`Follower::follow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowerEvent {
    /// Another process is replicating the keyspace. This one takes over if that process stops.
    Waits,
    /// The standby's phase, and the timestamp that it has reached.
    Shows(Phase, Timestamp),
}

#[doc(hidden)]
pub use self::FollowerEvent as News;

/// A running replication: the primary's change feed and the standby's writer.
pub(crate) struct Replication<'a> {
    follower: &'a Follower,
    source: RoutedKeyspace,
    target: RoutedKeyspace,
    feed: Feed,
    /// The snapshot of the last comparison round. It also keeps the changes that the feed has yet to read.
    snapshot: Option<SnapshotGuard>,
    pub(crate) writer: FencedWriter,
}

impl Follower {
    /// Creates a follower from the primary's keyspace with its ID, and the standby's keyspace with its link number.
    #[must_use]
    pub fn new((source, source_id): (Keyspace, u32), (target, link): (&Keyspace, u64), merges: bool) -> Self {
        Self {
            source,
            source_id,
            target: target.following(link),
            link,
            merges,
            owner: rand::random(),
            etcd_clusters: None,
        }
    }

    /// The keyspace's name, in both clusters.
    #[must_use]
    pub fn name(&self) -> &str {
        self.source.name()
    }

    /// Returns the keyspace's ID in the primary cluster.
    pub(crate) fn source_id(&self) -> u32 {
        self.source_id
    }

    /// Returns the number of the link under which the follower writes.
    #[must_use]
    pub fn link(&self) -> u64 {
        self.link
    }

    /// Replicates changes once per `interval` until the future is dropped, and reports the progress.
    ///
    /// # Errors
    /// If a cluster fails. Another call resumes from the stored checkpoint.
    pub async fn follow(&self, interval: Duration, report: impl Fn(FollowerEvent)) -> Result<()> {
        loop {
            let writer = FencedWriter::acquire(&self.target, self.owner, || report(FollowerEvent::Waits)).await?;
            match self.replicate(writer, interval, &report).await {
                Err(MirrorError::Overtaken(_)) => {}
                ended => return ended,
            }
        }
    }

    /// Lets another process take over immediately. Call it after dropping [`Follower::follow`].
    ///
    /// # Errors
    /// If the cluster fails. The other process then takes over once this one's heartbeats have timed out.
    pub async fn resign(&self) -> Result<()> {
        FencedWriter::resign(&self.target, self.owner).await
    }

    async fn replicate(
        &self,
        writer: Option<FencedWriter>,
        interval: Duration,
        report: &impl Fn(FollowerEvent),
    ) -> Result<()> {
        let mut replication = self.begin(writer, interval).await?;
        let mut next_level_poll = Instant::now();
        loop {
            if Instant::now() >= next_level_poll {
                replication.include_leases().await?;
                next_level_poll = Instant::now() + LEVEL_POLL_INTERVAL;
            }
            let result = if replication.writer.state.compared.is_some() {
                replication.compare_some().await
            } else {
                replication.next().await
            };
            match result {
                Err(error) if error.is_gap() => {
                    let state = self.resync_state(&replication.writer.state).await?;
                    replication.writer.write(Vec::new(), state).await?;
                    replication = self.begin(Some(replication.writer), interval).await?;
                }
                result => result?,
            }
            let state = &replication.writer.state;
            report(FollowerEvent::Shows(state.phase(), state.place.reached));
        }
    }

    /// Takes over from the current process for a switchover. This follower's link has just replaced link number
    /// `replaced`, whose progress it inherits.
    pub(crate) async fn take_over(&self, replaced: u64) -> Result<Replication<'_>> {
        let writer = FencedWriter::take(&self.target, self.owner, replaced, self.link).await?;
        self.begin(writer, Duration::ZERO).await
    }

    /// Resumes from the stored checkpoint, or starts a full comparison if that checkpoint is unusable.
    async fn begin(&self, writer: Option<FencedWriter>, interval: Duration) -> Result<Replication<'_>> {
        let source = RoutedKeyspace::of(&self.source).await?;
        let target = RoutedKeyspace::of(&self.target).await?;
        let mut writer = match writer {
            Some(writer) => writer,
            None => FencedWriter::begin(&self.target, self.resync_state(&State::default()).await?).await?,
        };
        // A rollback would also revert local writes.
        writer.keeps_undo_log = !self.merges;
        if !self.is_of(&writer.state) {
            writer.copies_leases = false;
            let state = self.resync_state(&writer.state).await?;
            writer.write(Vec::new(), state).await?;
        }
        loop {
            let opened = Feed::open(self.source.clone(), writer.state.place.clone(), interval).await;
            match opened.doing(|| self.reading()) {
                Ok(feed) => {
                    return Ok(Replication {
                        follower: self,
                        source,
                        target,
                        feed: feed.with_room(BUFFER_BYTES_MAX),
                        snapshot: None,
                        writer,
                    });
                }
                Err(error) if error.is_gap() => {
                    let state = self.resync_state(&writer.state).await?;
                    writer.write(Vec::new(), state).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether a state belongs to this primary keyspace and link, so that no other writes can have intervened.
    fn is_of(&self, state: &State) -> bool {
        (state.source, state.link) == (self.source_id, self.link)
    }

    async fn resync_state(&self, before: &State) -> Result<State> {
        let place = Checkpoint::now(&self.source).await.doing(|| self.reading())?;
        // The last consistent timestamp of a different copy does not apply to this one.
        let whole = if self.is_of(before) { before.whole } else { Timestamp(0) };
        let source = self.source_id;
        let link = self.link;
        let owner = self.owner;
        Ok(State { source, link, owner, place, compared: Some(Bytes::new()), is_torn: false, whole })
    }

    /// Fails if a restore has given the name of the primary's etcd keyspace to another one, because reads go by name.
    async fn check_not_replaced(&self) -> Result<()> {
        if let Some([primary, _]) = &self.etcd_clusters
            && is_recreated(primary, self.name(), self.source_id).await?
        {
            return Err(MirrorError::NotYet(format!("keyspace {} of the primary was replaced", self.name())));
        }
        Ok(())
    }

    fn reading(&self) -> String {
        format!("read the changes of keyspace {} from the primary", self.source.name())
    }
}

impl Replication<'_> {
    /// The keyspace's name.
    pub(crate) fn name(&self) -> &str {
        self.follower.name()
    }

    /// Starts to copy the leases and versions of an etcd keyspace once that is possible, with a comparison of all keys.
    pub(crate) async fn include_leases(&mut self) -> Result<()> {
        if let Some(clusters) = &self.follower.etcd_clusters
            && !self.writer.copies_leases
            && self.writer.with_heartbeats(can_copy_leases(clusters.each_ref())).await??
        {
            // A rollback of the comparison must not return to leases whose keys an earlier release has deleted.
            self.writer.delete_leases().await?;
            let state = State { compared: Some(Bytes::new()), ..self.writer.state.clone() };
            self.writer.write(Vec::new(), state).await?;
            self.writer.copies_leases = true;
        }
        Ok(())
    }

    /// Applies the next window, which may be empty.
    async fn next(&mut self) -> Result<()> {
        let window = self.writer.with_heartbeats(self.feed.next()).await?;
        self.apply(window.doing(|| self.follower.reading())?).await
    }

    /// Applies all changes up to now, or as many as fit into the feed's buffer.
    pub(crate) async fn catch_up(&mut self) -> Result<()> {
        let window = self.writer.with_heartbeats(self.feed.now(Duration::from_millis(1))).await?;
        self.apply(window.doing(|| self.follower.reading())?).await
    }

    /// Compares the next ranges, after advancing the earlier ones to the same timestamp.
    pub(crate) async fn compare_some(&mut self) -> Result<()> {
        let guard = self.follower.source.snapshot_guard("replication");
        let snapshot = guard.snapshot().keep(SNAPSHOT_LIFETIME);
        let window =
            self.writer.with_heartbeats(self.feed.now_at(snapshot)).await?.doing(|| self.follower.reading())?;
        let is_whole = window.is_whole;
        let at = window.place.reached;
        self.apply(window).await?;
        let Some(after) = self.writer.state.compared.clone().filter(|_| is_whole) else { return Ok(()) };
        self.snapshot = Some(guard);
        let source = &self.source;
        let target = &self.target;
        let writer = &mut self.writer;
        let rules = ComparisonRules { keeps_others: self.follower.merges, copies_leases: writer.copies_leases };
        let mut comparison = Comparison::new(source, at, target, &after, rules);
        let mut compared = Some(comparison.next().await?);
        let until = Instant::now() + COMPARISON_ROUND;
        while let Some(diff) = compared.take() {
            self.follower.check_not_replaced().await?;
            // The next range is read while this one is written.
            let has_more = diff.up_to.is_some() && Instant::now() < until;
            let next = async { if has_more { comparison.next().await.map(Some) } else { Ok(None) } };
            compared = try_join(next, write_range(writer, target, diff)).await?.0;
        }
        Ok(())
    }

    /// Applies a window to the keys that are already compared. The comparison reads the others later.
    async fn apply(&mut self, Window { changes, place, is_whole }: Window) -> Result<()> {
        drop(self.snapshot.take_if(|_| is_whole));
        let compared = self.writer.state.compared.clone();
        let end = compared.map(|last| if last.is_empty() { Bytes::new() } else { self.target.sort_key(&last) });
        let is_here = |write: &Write| end.as_ref().is_none_or(|end| self.target.sort_key(&write.key) <= *end);
        let now = Instant::now();
        let written = changes.into_iter().filter_map(|change| Write::of(change, now, self.writer.copies_leases));
        let mut written: VecDeque<_> = written.filter(|(_, write)| is_here(write)).collect();
        let shard_of = |key: &[u8]| self.target.shard_of(key);
        let state = &self.writer.state;
        let was_torn = state.is_torn;
        let batch_capacity =
            state.batch_capacity().min(State { place: place.clone(), ..state.clone() }.batch_capacity());
        let mut last = None;
        while !written.is_empty() {
            let leading = take_leading(&mut written, self.writer.batch_bytes(), is_whole);
            let mut pieces = if is_whole {
                pieces(leading, batch_capacity, shard_of)
            } else {
                unaligned_pieces(leading.into_iter().map(|(_, write)| write), batch_capacity, shard_of)
            };
            last = pieces.pop_if(|_| written.is_empty());
            self.writer.write_all(pieces, |state, piece| state.after_piece(piece.reached, was_torn)).await?;
        }
        let state = &self.writer.state;
        let state = if is_whole { state.at(place) } else { State { place, is_torn: true, ..state.clone() } };
        self.writer.write(last.unwrap_or_default().writes, state).await
    }
}

/// Writes the differences of a range, and records the range as compared.
async fn write_range(
    writer: &mut FencedWriter,
    target: &RoutedKeyspace,
    RangeDiff { writes, up_to }: RangeDiff,
) -> Result<()> {
    let mut writes: VecDeque<_> = writes.into_iter().map(|write| (Timestamp(0), write)).collect();
    let mut last = None;
    while !writes.is_empty() {
        let leading = take_leading(&mut writes, writer.batch_bytes(), false).into_iter().map(|(_, write)| write);
        let mut pieces = unaligned_pieces(leading, writer.state.batch_capacity(), |key| target.shard_of(key));
        last = pieces.pop_if(|_| writes.is_empty());
        writer.write_all(pieces, |state, _| state.clone()).await?;
    }
    let state = State { compared: up_to, ..writer.state.clone() };
    let state = state.at(state.place.clone());
    writer.write(last.unwrap_or_default().writes, state).await
}
