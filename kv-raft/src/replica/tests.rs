//! Tests that need a replica's internals: voting after a restart, and logs that do not match the data.

mod disk_waits;
mod dormancy;
mod expiry;
mod flow_control;
mod interruptions;
mod key_index;
mod load;
mod locks;
mod orphan_logs;
mod stale_reads;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use kv_net::tls::connector::Connector;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::levels::{FIRST, NEWEST};
use kv_proto::pb::raft::v1::{FrameKind, Hello};
use kv_proto::timestamp::Timestamp;
use kv_tier::HANG_TIMEOUT;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::storage::{RaftLogStorage as _, Snapshot};
use prometheus_client::registry::Registry as MetricsRegistry;

use super::{ContextParts, ProposeError, RaftContext, ReadError, ReadMode, Replica, ReplicaSpec, StartError};
use crate::clock::{Clock, SystemClock, TimeSource};
use crate::command::{Command, EncodedCommand, Operation};
use crate::data_engine::{DataEngine, DataOptions, NewReplica};
use crate::log_store::{LogEngine, LogMetrics, LogOptions};
use crate::metrics::RaftMetrics;
use crate::state_machine::SnapshotData;
use crate::timing::Timing;
use crate::transport::{
    Directory, Inbound as _, KnownStarts, Origin, Registry, Transport, TransportConfig, decode_agreement,
    decode_vote_response, encode_vote_alone, encode_vote_request,
};
use crate::types::{Entry, LeaderId, LogId, Role, SnapshotMeta, Vote};

const CLOCK_OFFSET_MAX: Duration = Duration::from_millis(500);

/// An election timeout that never passes during a test.
const HOUR: Duration = Duration::from_secs(3600);

struct Nowhere;

impl Directory for Nowhere {
    fn address(&self, _: NodeId) -> Option<String> {
        None
    }
}

fn engines(folder: &Path) -> (LogEngine, DataEngine) {
    let options = LogOptions { memory_bytes: 16 << 20, metrics: LogMetrics::unregistered() };
    let log = LogEngine::open(&folder.join("log"), options).unwrap();
    (log, DataEngine::open(&folder.join("data"), &DataOptions::default()).unwrap())
}

fn context(engines: &(LogEngine, DataEngine), timing: &Timing) -> RaftContext {
    context_at(engines, timing, Clock::new(CLOCK_OFFSET_MAX))
}

fn context_at((log, data): &(LogEngine, DataEngine), timing: &Timing, clock: Clock) -> RaftContext {
    let metrics = Arc::new(RaftMetrics::new(&mut MetricsRegistry::default()));
    let config = TransportConfig {
        compression: kv_net::compression::Compression::Auto,
        known_level: NEWEST,
        cluster_id: "test".to_owned(),
        node: NodeId(1),
        address: String::new(),
        incarnation: 1,
        past: KnownStarts::default(),
        timing: timing.clone(),
        tls: Connector::default(),
    };
    let transport = Transport::new(config, Arc::new(Nowhere), Registry::new(), clock.clone(), Arc::clone(&metrics));
    let (log, data, timing) = (log.clone(), data.clone(), timing.clone());
    RaftContext::new(ContextParts { log, data, transport, clock, metrics, timing }).unwrap()
}

fn spec(replica: u64, voters: u64) -> ReplicaSpec {
    let voters: BTreeMap<_, _> = (1..=voters).map(|id| (ReplicaId(id), NodeId(id))).collect();
    let (shard, replica, range) = (ShardId(7), ReplicaId(replica), KeyRange::all());
    let initialize = (!voters.is_empty()).then_some(super::InitialGroup { voters, first_leader: replica });
    let retention = Duration::ZERO;
    ReplicaSpec { shard, replica, range, range_epoch: 0, retention, counts_revisions: false, initialize }
}

/// One of three voters, the others of which are nowhere.
async fn start(context: &RaftContext) -> Arc<Replica> {
    Replica::start(context, spec(1, 3)).await.unwrap()
}

async fn end(context: RaftContext, replica: Arc<Replica>) {
    replica.stop().await;
    context.shutdown().await;
    context.transport().shutdown().await;
}

/// Whether it grants its vote to replica 2, which has every entry, in this term.
async fn grants(replica: &Arc<Replica>, kind: FrameKind, term: u64) -> bool {
    let last = LogId::new(LeaderId { term: 5, node_id: 2 }, 100);
    let body: Bytes = encode_vote_request(&VoteRequest::new(Vote::new(term, 2), Some(last)));
    let from = Origin { node: NodeId(2), replica: ReplicaId(2), waives_lease: false };
    let answer = Arc::clone(replica).handle(from, kind, body).await.unwrap();
    decode_vote_response(&answer).unwrap().vote_granted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_of_two_concurrent_starts_finds_the_replica_running() {
    let directory = tempfile::tempdir().unwrap();
    let engines = engines(directory.path());
    let context = context(&engines, &Timing::default());
    let (first, second) = tokio::join!(start(&context), Replica::start(&context, spec(1, 3)));
    assert!(matches!(second, Err(super::StartError::Running(_))), "{:?}", second.err());
    end(context, first).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_follower_grants_no_votes_until_the_lease_of_its_leader_has_expired() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let timing = Timing { election_max: Duration::from_secs(2), hibernate_after: None, ..Timing::default() };

    let first = context(&engines, &timing);
    let replica = start(&first).await;
    assert!(grants(&replica, FrameKind::Vote, 1000).await, "a new replica has granted no lease");
    let vote = Vote::new_committed(1000, 3);
    let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    assert!(replica.raft.append_entries(heartbeat).await.unwrap().is_ok());
    end(first, replica).await;

    let second = context(&engines, &Timing { election_max: HOUR, ..timing.clone() });
    let replica = start(&second).await;
    assert!(!grants(&replica, FrameKind::PreVote, 2000).await);
    assert!(!grants(&replica, FrameKind::Vote, 2000).await);
    end(second, replica).await;

    let began = Instant::now();
    let third = context(&engines, &timing);
    let replica = start(&third).await;
    let deadline = began + HANG_TIMEOUT;
    while !grants(&replica, FrameKind::Vote, 3000).await {
        assert!(Instant::now() < deadline, "it must grant votes in the end");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(began.elapsed() >= timing.election_max);
    end(third, replica).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_committed_entries_is_acknowledged_only_when_they_are_durable() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let context = context(&engines, &Timing::default());
    let replica = Replica::start(&context, spec(1, 0)).await.unwrap();
    let vote = Vote::new_committed(5, 2);
    let log_id = |index| LogId::new(vote.leader_id, index);
    let append = |index: u64| {
        replica.raft.append_entries(AppendEntriesRequest {
            vote,
            prev_log_id: index.checked_sub(1).map(log_id),
            entries: vec![Entry { log_id: log_id(index), payload: EntryPayload::Blank }],
            leader_commit: Some(log_id(index)),
        })
    };
    assert!(append(0).await.unwrap().is_ok());

    let stalled_disk = engines.0.fault().hold();
    assert!(append(1).now_or_never().is_none());
    let wait = replica.raft.wait(Some(HANG_TIMEOUT));
    wait.metrics(|metrics| metrics.local_committed == Some(log_id(1)), "committed").await.unwrap();
    let meta = SnapshotMeta { last_log_id: Some(log_id(1)), ..SnapshotMeta::default() };
    let mut installed = Arc::clone(&replica).install_snapshot(vote, meta.clone(), SnapshotData::Durable);
    assert!((&mut installed).now_or_never().is_none());
    // openraft handles snapshots in order, so its rejection of a deposed leader's shows that it has handled the first.
    let deposed = Vote::new_committed(4, 3);
    let second = replica.raft.install_full_snapshot(deposed, Snapshot { meta, snapshot: SnapshotData::Durable });
    tokio::time::timeout(HANG_TIMEOUT, second).await.expect("a rejection does not wait for the disk").unwrap();
    assert!((&mut installed).now_or_never().is_none(), "entry 1 is not durable");

    drop(stalled_disk);
    assert_eq!(installed.await, Ok(vote));
    end(context, Arc::clone(&replica)).await;
}

/// Whether it says that its vote is for this replica in this term.
async fn confirms(replica: &Arc<Replica>, term: u64, leader: u64) -> bool {
    let from = Origin { node: NodeId(leader), replica: ReplicaId(leader), waives_lease: false };
    let question = encode_vote_alone(&Vote::new_committed(term, leader));
    let answer = Arc::clone(replica).handle(from, FrameKind::Confirm, question).await.unwrap();
    decode_agreement(&answer).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_confirms_the_leader_it_voted_for_until_it_votes_for_another() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let context = context(&engines, &Timing::default());
    let replica = start(&context).await;
    assert!(!confirms(&replica, 1000, 2).await, "it has not voted for it yet");
    assert!(grants(&replica, FrameKind::Vote, 1000).await);
    assert!(confirms(&replica, 1000, 2).await);
    assert!(!confirms(&replica, 1000, 3).await, "another of the same term");
    assert!(!confirms(&replica, 999, 2).await, "an earlier term");
    assert!(!confirms(&replica, 1001, 2).await, "a later term");
    assert!(grants(&replica, FrameKind::Vote, 2000).await);
    assert!(!confirms(&replica, 1000, 2).await, "it has voted in a later term");
    end(context, replica).await;
}

/// It finds its vote for itself, and what it had acknowledged need not be applied yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_process_confirms_no_index_with_its_stored_vote() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let timing = Timing { election_max: Duration::from_secs(5), hibernate_after: None, ..Timing::default() };
    let first = context(&engines, &timing);
    let replica = lead(&first).await;
    let of_old_term = replica.confirmed_index().await.unwrap();
    end(first, replica).await;

    let second = context(&engines, &Timing { election_max: HOUR, ..timing });
    let replica = Replica::start(&second, spec(1, 0)).await.unwrap();
    assert_eq!(replica.log.vote().map(|vote| vote.leader_id.node_id), Some(1));
    // The only voter campaigns at once. If it has already won, it confirms the first entry of its new term.
    let confirmed = replica.confirmed_index().await;
    assert!(confirmed.is_none_or(|index| index > of_old_term), "it confirmed {confirmed:?} in its old term");
    end(second, replica).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_leader_leads_only_after_a_new_election() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let timing = Timing { election_max: Duration::from_secs(2), hibernate_after: None, ..Timing::default() };
    let first = context(&engines, &timing);
    let replica = lead(&first).await;
    let term = replica.status().term;
    end(first, replica).await;

    let second = context(&engines, &timing);
    let replica = Replica::start(&second, spec(1, 0)).await.unwrap();
    let mut leader = replica.watch_leader();
    let found = replica.status();
    let leads = found.role == Role::Leader || found.leader.is_some();
    assert!(!leads || found.term > term, "the vote it finds is for itself: {found:?}");
    let first_known = leader.wait_for(Option::is_some).await.unwrap().unwrap();
    assert!(first_known.term > term, "{first_known:?}");
    end(second, replica).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_index_is_confirmed_only_in_the_term_of_the_last_applied_entry() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let context = context(&engines, &Timing::default());
    let replica = lead(&context).await;
    let applied = replica.view().unwrap().applied().unwrap().index;
    assert_eq!(replica.confirmed_index().await, Some(applied));
    replica.log.clone().save_vote(&Vote::new(1000, 1)).await.unwrap();
    assert_eq!(replica.confirmed_index().await, None, "of this term nothing is applied");
    end(context, replica).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_index_request_flushes_the_deferred_entries_of_that_follower() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let context = context(&engines, &Timing::default());
    let replica = lead(&context).await;
    let [asks, silent] = [2, 3].map(|follower| replica.outbound.hurry_of(ReplicaId(follower)));
    let from = Origin { node: NodeId(2), replica: ReplicaId(2), waives_lease: false };
    Arc::clone(&replica).handle(from, FrameKind::ReadIndex, Bytes::new()).await.unwrap();
    assert!(asks.notified().now_or_never().is_some());
    assert!(silent.notified().now_or_never().is_none());
    end(context, replica).await;
}

fn put() -> EncodedCommand {
    let operations = vec![Operation::Put { key: b"k", value: b"v" }];
    EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations })
}

/// The only voter, which leads and has written.
async fn lead(context: &RaftContext) -> Arc<Replica> {
    let replica = Replica::start(context, spec(1, 1)).await.unwrap();
    until("it leads", || replica.is_leader()).await;
    replica.propose(put()).await.unwrap();
    replica
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + HANG_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// openraft#2116: a core that panics kills only its own group, which would be dead for good, unnoticed by its node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_consensus_is_detected_at_once_and_stops_acknowledgements() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let context = context(&engines, &Timing::default());
    let replica = lead(&context).await;
    engines.0.fault().panic_next_append();
    let answer = replica.propose(put()).await;
    assert!(matches!(answer, Err(ProposeError::OutcomeUnknown | ProposeError::Fatal(_))), "{answer:?}");
    let reason = tokio::time::timeout(kv_tier::limit(Duration::from_secs(5)), context.failed()).await.unwrap();
    assert!(reason.contains("shard 7"), "{reason}");
    assert!(matches!(replica.propose(put()).await, Err(ProposeError::Fatal(_))));
    assert!(!replica.is_leader());
    end(context, replica).await;
}

/// A shard of one voter wrote, its data is durable, and then its log goes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_with_a_missing_or_foreign_log_is_refused_and_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let timing = Timing::default();
    let engines = engines(folder.path());
    let first = context(&engines, &timing);
    let replica = lead(&first).await;
    first.flush().await.unwrap();
    end(first, replica).await;

    let (log, data) = &engines;
    for found in [None, Some(ReplicaId(2))] {
        log.destroy(ShardId(7)).await.unwrap();
        if let Some(other) = found {
            log.store(ShardId(7), other).unwrap();
        }
        let context = context(&engines, &timing);
        let refused = Replica::start(&context, spec(1, 0)).await;
        let Err(StartError::LogLost { folder: named, found: named_found, .. }) = &refused else {
            panic!("started: {:?}", refused.err());
        };
        assert_eq!((named.as_path(), *named_found), (folder.path().join("log").as_path(), found));
        assert_eq!(log.shards().get(&ShardId(7)).copied(), found, "the log was left as it was");
        assert!(data.replicas().iter().any(|record| record.applied.is_some()));
        context.shutdown().await;
        context.transport().shutdown().await;
    }
}

/// A data folder that opens at an earlier state than it had, because its manifest was cut, knows neither the replica nor
/// its end: its log may hold the only copy of what was acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_kept_if_its_data_vanished_and_deleted_if_its_replica_was_destroyed() {
    let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (log, data) = engines(folder.path());
    let timing = Timing::default();
    log.store(ShardId(7), ReplicaId(3)).unwrap();
    let begun = context(&(log.clone(), data.clone()), &timing);
    let refused = begun.delete_left_over_logs().await;
    assert!(matches!(refused, Err(StartError::DataLost { replica: ReplicaId(3), .. })), "{refused:?}");
    assert!(log.shards().contains_key(&ShardId(7)), "it was left as it was");

    let (_, destroyed) = engines(other.path());
    let ReplicaSpec { shard, replica, range, retention, .. } = spec(3, 0);
    let new = NewReplica { shard, replica, range, range_epoch: 0, retention, counts_revisions: false };
    destroyed.create(new).unwrap();
    destroyed.destroy(shard).unwrap();
    let ended = context(&(log.clone(), destroyed), &timing);
    ended.delete_left_over_logs().await.unwrap();
    assert!(log.shards().is_empty());
    for context in [begun, ended] {
        context.shutdown().await;
        context.transport().shutdown().await;
    }
}

/// A clock ten minutes ahead of the others.
struct Ahead(SystemClock);

impl TimeSource for Ahead {
    fn wall_millis(&self) -> u64 {
        self.0.wall_millis() + 600_000
    }

    fn elapsed_millis(&self) -> u64 {
        self.0.elapsed_millis()
    }
}

/// A node whose clock was ten minutes ahead led for a moment after its start, before it could compare clocks. For ten
/// minutes nobody could read at the timestamps of what it had committed, nor at any later one of that shard: they were
/// refused as too far ahead, although the shard itself had given them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timestamp_issued_by_the_shard_is_readable_regardless_of_the_clock() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let timing = Timing::default();
    let ahead = Clock::with_source(Arc::new(Ahead(SystemClock::default())), CLOCK_OFFSET_MAX);
    let first = context_at(&engines, &timing, ahead);
    let replica = lead(&first).await;
    let given = replica.read(ReadMode::Linearizable).await.unwrap().last_commit();
    end(first, replica).await;

    let second = context(&engines, &timing);
    let replica = Replica::start(&second, spec(1, 0)).await.unwrap();
    until("it leads", || replica.is_leader()).await;
    assert!(given.millis() > second.clock().wall_millis() + 500_000, "the timestamp is far ahead");
    // It may not have applied anything of its term yet.
    let read = async {
        loop {
            match replica.read(ReadMode::Snapshot { at: given }).await {
                Err(ReadError::NotLeader { .. } | ReadError::NoQuorum) => tokio::task::yield_now().await,
                read => break read,
            }
        }
    };
    let view = tokio::time::timeout(HANG_TIMEOUT, read).await.expect("it is elected").unwrap();
    assert!(view.last_commit() >= given);
    let later = replica.read(ReadMode::Snapshot { at: Timestamp(given.0 + (1 << 30)) }).await;
    assert!(matches!(later, Err(ReadError::TooFarAhead(_))), "one that nobody gave is refused as before");
    end(second, replica).await;
}

/// The new one is created, or was created by a process that ended before it wrote anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_replaces_the_leftover_log_of_a_destroyed_one() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let (log, _) = &engines;
    log.store(ShardId(7), ReplicaId(1)).unwrap();
    for _ in 0..2 {
        let context = context(&engines, &Timing::default());
        let replica = Replica::start(&context, spec(2, 0)).await.unwrap();
        assert_eq!(log.shards()[&ShardId(7)], ReplicaId(2));
        end(context, replica).await;
        log.destroy(ShardId(7)).await.unwrap();
        log.store(ShardId(7), ReplicaId(1)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsupported_feature_level_refuses_a_peer_and_stops_the_local_process() {
    let folder = tempfile::tempdir().unwrap();
    let engines = engines(folder.path());
    let context = context(&engines, &Timing::default());
    let peer = |known_feature_level| {
        let hello = Hello { cluster_id: "test".to_owned(), from_node_id: 2, incarnation: 5, ..Hello::default() };
        let answer = context.transport().answer(&Hello { known_feature_level, ..hello });
        answer.refusal.map(|refusal| refusal.help)
    };
    assert_eq!(peer(0), None);
    context.follow_level(FIRST, NEWEST).await.unwrap();
    assert_eq!((engines.1.level(), engines.1.noted_level()), (FIRST, NEWEST));
    assert_eq!([peer(0), peer(NEWEST)], [Some("start a newer build".to_owned()), None]);

    let unknown = context.follow_level(NEWEST, NEWEST + 1).await.unwrap_err();
    assert!(unknown.contains("start a newer build"), "{unknown}");
    assert_eq!(context.failed().await, unknown);
    assert_eq!(engines.1.level(), FIRST, "nothing of it counts");
    context.shutdown().await;
    context.transport().shutdown().await;
}
