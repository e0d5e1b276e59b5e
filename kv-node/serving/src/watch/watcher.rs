//! The lifecycle of one watch: opens a part in each shard that it covers, and reopens parts after splits, merges and
//! node failures.
//!
//! Invariants: a new watch is confirmed only once every part has a position after all previously acknowledged writes,
//! or once every shard has reached the requested start timestamp; a watch ends when its caller loses read permission, or
//! when the keyspace starts a new generation, as after a forced recovery.
//!
//! Not here: following one shard (`part`); the client's gRPC stream (`stream`).

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kv_memory::{Charge, Class, Owner};
use kv_node_base::refusals::not_ready;
use kv_node_base::time::now_ms;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_node_state::errors;
use kv_node_state::node::shared::check_not_erased;
use kv_node_state::router::{Space, no_leader, replaced};
use kv_node_state::security::access::caller::{Caller, KeyScope, NamedKeyspace};
use kv_node_state::security::access::denial::AccessError;
use kv_node_state::security::audit::actor::Actor;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::levels::{LINEAGE, PEER_STREAMS};
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{
    KeyspaceIdentity, RequestHeader, StartWatch, UserRange, WatchPosition, WatchRequest, WatchResponse, WatchStarted,
};
use kv_proto::positions::{Positions, position as encode_position};
use kv_proto::slot::Slots;
use kv_proto::timestamp::Timestamp;
use kv_proto::watch_index::KeySelector;
use kv_raft::data_engine::{Change, ReadKeys, ReadView};
use kv_raft::replica::ReadMode;
use prost::Message as _;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};

use super::Feeds;
use super::credit::Credit;
use super::marker::{self, FIRST_POSITION};
use super::outbox::{Lane, Outbox, Turn};
use super::part::{PART_BYTES, ResumePoints, Source, WatchPart};
use super::relay::{Relay, WINDOW_BYTES};
use super::relay_inbox::RelayInbox;
use super::relay_memory::RelayMemory;
use crate::requests::Origin;
use crate::requests::scan::ranges::below;

/// Timeout for opening a part, long enough for a shard to replace a lost leader.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const OPEN_BACKOFF: Duration = Duration::from_millis(50);

/// How long a new watch waits for prepared transactions, which may have been acknowledged already. A transaction that
/// takes longer is delivered as a change.
const TRANSACTION_WAIT_MAX: Duration = Duration::from_secs(2);

/// Number of further nodes to try when a position is compacted on the first. This normally covers all replicas.
const OTHERS_MAX: usize = 2;

/// Timeout for connecting to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of shards that are opened concurrently.
const SHARDS_AT_ONCE: usize = 32;

/// The memory of an idle watch besides its parts, its keys and its header: its task, futures and timer.
const WATCH_BYTES: usize = 1 << 10;

const NO_HISTORY: &str = "history does not reach back to that timestamp: take a new snapshot, list the keys, and \
                          watch before it expires, or keep history with `kvctl keyspace update NAME --retention 1h`";

const NO_MEMORY: &str = "the memory for watches (raise memory_budget or request_bytes_max)";

/// Selects the changes and fields that a watch receives.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchOptions {
    pub(super) keys_only: bool,
    /// Whether to include each key's previous value.
    pub(super) previous: bool,
    pub(super) puts: bool,
    pub(super) deletes: bool,
    /// Omits changes that committed by this timestamp, whatever their position. 0 omits none.
    pub(super) committed_after: Timestamp,
}

impl WatchOptions {
    pub(super) fn takes(self, change: &Change) -> bool {
        let is_wanted = if change.version.is_some() { self.puts } else { self.deletes };
        is_wanted && change.commit > self.committed_after
    }
}

/// The server-side state of one watch.
pub(super) struct Watcher {
    pub(super) id: u64,
    pub(super) feeds: Arc<Feeds>,
    pub(super) caller: Caller,
    pub(super) origin: Origin,
    /// The client's address, for the audit log.
    pub(super) address: Option<IpAddr>,
    /// Whether the audit log has this watch. Cleared while the keyspace does not audit reads.
    pub(super) is_audited: AtomicBool,
    pub(super) header: RequestHeader,
    pub(super) space: Space,
    /// Whether the client has yet to receive the marker of its position.
    pub(super) needs_marker: AtomicBool,
    pub(super) selector: KeySelector,
    /// Restricts the watch to these hash slots, unless its encoded ranges already do.
    pub(super) slots: Option<Slots>,
    pub(super) options: WatchOptions,
    /// Keeps the messages of one batch consecutive.
    pub(super) send_lock: Mutex<()>,
    /// Limits the parts that queue for a replay, so that a watch of many shards does not hold up other watches.
    pub(super) replays: Semaphore,
    pub(super) out: Arc<Outbox>,
    /// Set if another node relays the watch, and limits what it may send.
    pub(super) credit: Option<Arc<Credit>>,
}

/// Returns a range of encoded keys that includes all watched keys, and possibly others.
pub(super) fn span(space: &Space, selector: &KeySelector) -> KeyRange {
    let whole = || keys::keyspace_range(space.id);
    match selector {
        KeySelector::Key(key) => {
            let first = space.encode(key);
            let next = [&first[..], &[0]].concat();
            KeyRange::new(first, next).unwrap_or_else(whole)
        }
        KeySelector::Prefix(prefix) => {
            let (start, end) = below(prefix.clone());
            keys::range(space.id, space.layout, &start, &end).unwrap_or_else(whole)
        }
        KeySelector::Range(start, end) => keys::range(space.id, space.layout, start, end).unwrap_or_else(whole),
    }
}

/// Returns the ranges to watch with their positions, 0 for a new watch. Empty if no watched key lies in `slots`.
pub(super) fn begin(space: &Space, selector: &KeySelector, slots: Option<Slots>, after: &Positions) -> ResumePoints {
    let all: ResumePoints = if after.is_empty() {
        vec![(span(space, selector), Timestamp(0))]
    } else {
        after.iter().map(|(range, position)| (range.clone(), position)).collect()
    };
    let Some(slots) = slots.filter(|_| space.layout == Layout::Hash) else { return all };
    let own = keys::slots_range(space.id, slots);
    all.into_iter().filter_map(|(range, position)| Some((range.intersection(&own)?, position))).collect()
}

impl Watcher {
    /// Returns whether another node relays this watch to its client.
    pub(super) fn is_relayed(&self) -> bool {
        self.origin == Origin::Forwarded
    }

    /// Checks that the keyspace still exists and that the caller may read the watched keys, and audits that.
    pub(super) fn check(&self) -> Result<(), Explained> {
        let view = self.feeds.shared.view.load();
        let permissions = self.feeds.shared.authenticate(&self.caller, &view).map_err(|error| self.deny(error))?;
        let space = self.feeds.shared.routing(&view).space(&self.header)?;
        let keyspace = view.keyspace_by_id(space.id);
        let name = keyspace.map_or("", |keyspace| keyspace.name.as_str());
        if space.id != self.space.id {
            return Err(ServiceError::KeyspaceNotFound { name: name.to_owned() }.into());
        }
        let range = |(start, end): (Bytes, Bytes)| KeyRange::new(start, end).map_or(KeyScope::Some, KeyScope::Range);
        let reach = match &self.selector {
            KeySelector::Key(key) => KeyScope::Key(key),
            KeySelector::Prefix(prefix) => range(below(prefix.clone())),
            KeySelector::Range(start, end) => range((start.clone(), end.clone())),
        };
        permissions
            .may_touch(Verb::Read, NamedKeyspace { id: space.id.0, name }, &reach)
            .map_err(|error| self.deny(error))?;
        self.audit(&view);
        if !self.is_relayed() {
            return keyspace.map_or(Ok(()), |keyspace| marker::check_generation(self.space.generation, keyspace));
        }
        // A node that forwards a watch ends it by its own catalog. It may have missed a forced recovery, and have accepted
        // a position from before it. Or it may have missed an erasure, and still have the keys.
        if self.header.keyspace_identity.is_some_and(|admitted| admitted.generation != space.generation) {
            return Err(replaced().into());
        }
        let tenant = view.policies().tenant(space.tenant_id).filter(|_| !self.options.keys_only);
        Ok(tenant.map_or(Ok(()), |tenant| check_not_erased(tenant))?)
    }

    /// Records a client's watch when it starts, or when its keyspace begins to audit reads.
    fn audit(&self, view: &CatalogView) {
        let is_of_client = self.origin.is_client();
        let policy = view.policies().auditing_reads(self.space.id.0).filter(|_| is_of_client);
        if !self.is_audited.swap(policy.is_some(), Ordering::Relaxed)
            && let Some(policy) = policy
        {
            let key = if let KeySelector::Key(key) = &self.selector { Some(&key[..]) } else { None };
            self.feeds.shared.audit_read(Actor::of(&self.caller, self.address, view), policy, "watch", key);
        }
    }

    /// Audits the denial of this watch, and returns the error that ends it.
    fn deny(&self, error: AccessError) -> ServiceError {
        let shared = &self.feeds.shared;
        let view = shared.view.load();
        let keyspace = view.keyspace_by_id(self.space.id).map_or("", |keyspace| keyspace.name.as_str());
        shared.audit_keyspace_denial(&shared.actor(&self.caller, self.address), "watch", keyspace, error.clone());
        error.into()
    }

    /// Returns the marker once, as soon as all nodes accept markers.
    pub(super) fn take_marker(&self) -> Option<WatchPosition> {
        let shared = &self.feeds.shared;
        if !self.needs_marker.load(Ordering::Relaxed) || shared.host.context().level() < LINEAGE {
            return None;
        }
        self.needs_marker.store(false, Ordering::Relaxed);
        Some(marker::encode(shared.cluster_id(), self.space.generation, self.options.committed_after))
    }

    fn charge(&self, class: Class) -> Charge {
        self.feeds.shared.admission.memory().charge(class, Owner { tenant: self.space.tenant, client: self.out.client })
    }

    /// Returns an empty charge for changes on their way to the client.
    pub(super) fn response_charge(&self) -> Charge {
        self.charge(if self.credit.is_some() { Class::ForwardedResponses } else { Class::Responses })
    }

    /// Waits until the stream has room for this watch's next changes.
    pub(super) fn turn(&self, lane: Lane) -> impl Future<Output = Turn> {
        self.out.turn(lane, self.response_charge())
    }

    /// Reserves the memory of this watch with one part for each range. The parts are charged exactly once they are open.
    pub(super) fn admit(&self, from: &ResumePoints) -> Result<Charge, ServiceError> {
        let mut state = self.charge(Class::Watches);
        self.reserve(&mut state, from.len() * PART_BYTES)?;
        Ok(state)
    }

    fn reserve(&self, state: &mut Charge, parts_bytes: usize) -> Result<(), ServiceError> {
        let bytes = WATCH_BYTES + self.header.encoded_len() + keys_of(&self.selector).encoded_len() + parts_bytes;
        if state.try_resize(bytes) { Ok(()) } else { Err(errors::overloaded(NO_MEMORY)) }
    }

    /// Runs the watch until it fails or the node stops. `state` is from [`Self::admit`].
    pub(super) async fn run(&self, from: ResumePoints, mut state: Charge) -> Result<(), Explained> {
        let mut version = self.feeds.shared.current.watch();
        // Boxed, because every idle watch pays for the size of this future.
        let opened = Box::pin(self.start(from, &mut state)).await?;
        let mut parts: FuturesUnordered<_> = opened.into_iter().map(|part| self.follow_part(part)).collect();
        let check = || self.check().map(|()| self.caller.lapsed(self.feeds.shared.view.load().access(), now_ms));
        let mut lapsed = check()?;
        loop {
            // The checks come first, so that no change is sent after the caller has lost its access.
            tokio::select! {
                biased;
                changed = version.changed() => match changed {
                    Ok(()) => lapsed = check()?,
                    Err(_) => return Ok(()),
                },
                () = &mut lapsed => lapsed = check()?,
                Some((ended_bytes, opened)) = parts.next() => {
                    let opened = opened?;
                    // A split does not end a watch, even if memory is short.
                    state.set(state.bytes() - ended_bytes + state_bytes(&opened));
                    parts.extend(opened.into_iter().map(|part| self.follow_part(part)));
                }
            }
        }
    }

    /// Opens the first parts, and confirms the watch to the client.
    async fn start(&self, from: ResumePoints, state: &mut Charge) -> Result<Vec<WatchPart>, Explained> {
        let is_new = from.iter().all(|(_, position)| *position == Timestamp(0));
        let after_timestamp = if is_new { self.options.committed_after.0 } else { 0 };
        let opened = Box::pin(self.open(from)).await.map_err(|error| {
            let lacks_history = after_timestamp != 0 && matches!(error, ServiceError::PositionCollected { .. });
            if lacks_history { error.because(NO_HISTORY) } else { Explained::from(error) }
        })?;
        self.reserve(state, state_bytes(&opened))?;
        let mut positions = Positions::default();
        opened.iter().for_each(|part| positions.reach(&part.range, part.position));
        let positions = positions.to_pb().into_iter().chain(self.take_marker()).collect();
        self.send(Response::Started(WatchStarted { positions, after_timestamp }), None).await;
        Ok(opened)
    }

    /// Follows a part until it ends. Returns the memory that it took, and the parts that replace it.
    fn follow_part(&self, part: WatchPart) -> impl Future<Output = (usize, Result<Vec<WatchPart>, ServiceError>)> {
        let bytes = part.state_bytes();
        part.follow(self).map(move |opened| (bytes, opened))
    }

    /// Opens one part per shard of each range, after the range's position. Position 0 starts a new watch.
    pub(super) async fn open(&self, from: ResumePoints) -> Result<Vec<WatchPart>, ServiceError> {
        let view = self.feeds.shared.view.load_full();
        let pieces = from.into_iter().flat_map(|(range, position)| {
            let held: Vec<KeyRange> =
                view.shards_in(&range).iter().filter_map(|shard| shard.range.intersection(&range)).collect();
            // Keep a range without a shard, because one will own it soon.
            let pieces = if held.is_empty() { vec![range] } else { held };
            pieces.into_iter().map(move |piece| (piece, position))
        });
        let opened =
            stream::iter(pieces).map(|(piece, position)| self.open_piece(piece, position)).buffered(SHARDS_AT_ONCE);
        opened.try_concat().await
    }

    async fn open_piece(&self, piece: KeyRange, position: Timestamp) -> Result<Vec<WatchPart>, ServiceError> {
        let mut until = Instant::now() + OPEN_TIMEOUT;
        let mut tries = 0;
        let mut compacted_nodes = 0;
        let mut parts = Vec::new();
        let mut left = Some(piece);
        while let Some(rest) = left.take() {
            match self.open_first(&rest, position, tries).await {
                Ok(part) => {
                    // The shard's range may have shrunk in the meantime.
                    let end = part.range.end().clone();
                    left = KeyRange::new(end.clone(), rest.end().clone())
                        .filter(|_| !end.is_empty() && end != *rest.end());
                    parts.push(part);
                    until = Instant::now() + OPEN_TIMEOUT;
                }
                Err(error) => {
                    let shared = &self.feeds.shared;
                    let is_gone = shared.routing(&shared.view.load()).confirm(&self.space, &self.header).is_err();
                    // A forwarding node does its own retries.
                    if Instant::now() >= until || self.is_relayed() || is_gone {
                        return Err(error);
                    }
                    if matches!(error, ServiceError::PositionCollected { .. }) && compacted_nodes < OTHERS_MAX {
                        // Other replicas may retain older changes.
                        compacted_nodes += 1;
                    } else if !error.retry().helps() {
                        return Err(error);
                    }
                    left = Some(rest);
                    tries += 1;
                    sleep(OPEN_BACKOFF).await;
                }
            }
        }
        Ok(parts)
    }

    /// Opens the part of `keys` that lies in their first shard.
    async fn open_first(&self, keys: &KeyRange, position: Timestamp, tries: usize) -> Result<WatchPart, ServiceError> {
        let shared = &self.feeds.shared;
        let view = shared.view.load_full();
        shared.routing(&view).confirm(&self.space, &self.header)?;
        let unavailable = |why: &str| not_ready(why, OPEN_BACKOFF);
        let shard = view.shard_of_key(keys.start()).ok_or_else(|| unavailable("no shard holds the keys yet"))?;
        let range = keys.intersection(&shard.range).ok_or_else(|| unavailable("its shards are changing"))?;
        let replica = shared.locator.current_replica(shard.id()).filter(|replica| {
            let is_sound = !replica.is_quarantined() && !replica.is_frozen();
            is_sound && replica.leader().is_some() && (replica.is_leader() || replica.has_data())
        });
        // A shard lists a lost node until its replica is replaced.
        let others = shard.nodes().filter(|node| *node != shared.node());
        let mut others: Vec<(NodeId, &str)> = others.filter_map(|node| Some((node, view.address(node)?))).collect();
        let leader = shared.leaders.leader(shard.id()).map(|leader| leader.node);
        others.sort_by_cached_key(|(node, _)| (!shared.locator.is_up(*node), Some(*node) != leader));
        // Try this node first, then the others in rotation. A forwarded watch is never forwarded again.
        let own = usize::from(replica.is_some());
        let turn = if self.is_relayed() { 0 } else { tries.checked_rem(others.len() + own).unwrap_or(0) };
        let Some(replica) = replica.filter(|_| turn == 0) else {
            let other = others.get(turn - own).filter(|_| !self.is_relayed());
            let (_, address) = other.ok_or_else(|| no_leader(shard))?;
            return self.open_remote(shard, address, range, position).await;
        };
        // From here on, the replica buffers its changes.
        let feed = self.feeds.of(&replica, self.space.layout).await?;
        if self.options.previous && !feed.view().is_some_and(|view| view.has_retention()) {
            return Err(unavailable("its shards are about to keep old versions"));
        }
        let resume = |position| match feed.knows(position, &range) {
            Ok(()) => Ok(position),
            Err(since) => Err(ServiceError::PositionCollected { since: since.0 }),
        };
        let position = if position == Timestamp(0) {
            // A merge carries the leader's buffer over, so that buffer must reach back to the watch's first position.
            if let Some(leader) = replica.leader().filter(|leader| leader.node != shared.node())
                && feed.take_announcement()
            {
                Box::pin(shared.announce_followed(shard.id(), leader.node)).await;
            }
            let after = self.options.committed_after;
            let read = shared.locator.read_unless_bypassed(&replica, self.start_mode());
            let read = tokio::time::timeout(OPEN_TIMEOUT, read).await.map_err(|_| no_leader(shard))?;
            let mut read = read.map_err(|error| errors::read(error, &shared.routing(&view), shard, after.0))?;
            if matches!(self.start_mode(), ReadMode::Stale { .. })
                && let Ok(Ok(settled)) =
                    tokio::time::timeout(TRANSACTION_WAIT_MAX, replica.settled(ReadKeys::Range(&range), None)).await
            {
                read = settled;
            }
            // The shard may have been frozen during the read. Its timestamps then do not bind the keys' next shard.
            if !read.serves(&range) {
                return Err(unavailable("its shards are changing"));
            }
            if after == Timestamp(0) || self.is_unchanged_key(&read).await {
                // Never issue position 0, which would mean "now" when the client resumes.
                read.last_commit().max(FIRST_POSITION)
            } else {
                // No change has a position before its commit timestamp.
                resume(after)?
            }
        } else {
            resume(position)?
        };
        Ok(WatchPart { range, position, source: Source::Local(feed) })
    }

    /// Returns whether the watch has one key that was last written by the start timestamp, and so needs no history.
    async fn is_unchanged_key(&self, view: &ReadView) -> bool {
        let KeySelector::Key(key) = &self.selector else { return false };
        let key = self.space.encode(key);
        let view = view.clone();
        let found = self.look_up(move || view.get(&key)).await;
        matches!(found, Some(Ok(Some(version))) if version.commit <= self.options.committed_after)
    }

    /// How a watch without a position finds its start position in a shard.
    ///
    /// `header.began` makes the watch a barrier (`docs/adr/0060`): a snapshot read has the leader commit an empty
    /// command if the shard is behind that timestamp. A start timestamp is a barrier too, or a shard with a slow clock
    /// could commit a later write below it.
    fn start_mode(&self) -> ReadMode {
        match self.header.began.max(self.options.committed_after.0) {
            0 => ReadMode::Stale { max_staleness: Some(Duration::ZERO) },
            at => ReadMode::Snapshot { at: Timestamp(at) },
        }
    }

    /// Opens a part at another node that has a replica.
    async fn open_remote(
        &self,
        shard: &ShardInfo,
        address: &str,
        range: KeyRange,
        position: Timestamp,
    ) -> Result<WatchPart, ServiceError> {
        let shared = &self.feeds.shared;
        let has_credit = shared.host.context().level() >= PEER_STREAMS;
        let start = StartWatch {
            header: Some(RequestHeader {
                hops: 1,
                cluster_id: shared.cluster_id().to_owned(),
                keyspace_identity: Some(KeyspaceIdentity {
                    generation: self.space.generation,
                    ..self.space.identity()
                }),
                ..self.header.clone()
            }),
            keys: Some(keys_of(&self.selector)),
            after: vec![encode_position(&range, position)],
            keys_only: self.options.keys_only,
            previous: self.options.previous,
            without_puts: !self.options.puts,
            without_deletes: !self.options.deletes,
            slots: self.slots.map(Slots::to_pb),
            after_timestamp: self.options.committed_after.0,
            credit_bytes: if has_credit { WINDOW_BYTES as u32 } else { 0 },
        };
        let inbox =
            if has_credit { RelayInbox::with_credit() } else { RelayInbox::without_credit(self.response_charge()) };
        let start = |watch_id| WatchRequest { watch_id, request: Some(Request::Start(start)) };
        let mut exchange = self.feeds.relays.open(&shared.peers, address, CONNECT_TIMEOUT, inbox, start).await?;
        let started = match tokio::time::timeout(OPEN_TIMEOUT, exchange.next()).await.map_err(|_| no_leader(shard))? {
            Ok(Response::Started(started)) => started,
            Ok(Response::Ended(failure)) => return Err(errors::from_peer(ServiceError::from_failure(failure), shard)),
            Ok(Response::Changes(_) | Response::Blocked(_)) => return Err(no_leader(shard)),
            Err(interrupted) => return Err(interrupted.refusal.unwrap_or_else(|| no_leader(shard))),
        };
        let memory = RelayMemory::new(self.response_charge());
        let source = Source::Remote(Box::new(Relay::new(exchange, memory, has_credit)));
        let position = started.positions.iter().map(|position| Timestamp(position.place)).min().unwrap_or(position);
        Ok(WatchPart { range, position, source })
    }

    /// Queues a message for the client. The last message of a turn carries that turn.
    pub(super) async fn send(&self, response: Response, turn: Option<Turn>) {
        if !self.out.send(WatchResponse { watch_id: self.id, response: Some(response) }, turn).await {
            // The stream has ended, and is about to cancel this watch. Until then, it would read its whole backlog.
            std::future::pending::<()>().await;
        }
    }
}

fn state_bytes(parts: &[WatchPart]) -> usize {
    parts.iter().map(WatchPart::state_bytes).sum()
}

/// Converts a selector to its form in a request.
pub(super) fn keys_of(selector: &KeySelector) -> Keys {
    match selector {
        KeySelector::Key(key) => Keys::Key(key.clone()),
        KeySelector::Prefix(prefix) => Keys::Prefix(prefix.clone()),
        KeySelector::Range(start, end) => Keys::Range(UserRange { start: start.clone(), end: end.clone() }),
    }
}
