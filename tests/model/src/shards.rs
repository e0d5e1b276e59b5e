//! The leader of a shard: routes a message, applies its command and builds the response, all with the product's
//! functions. Each result is computed once.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use kv_node_catalog::{CatalogView, Leaders};
use kv_node_serving::requests::{self, validate};
use kv_node_state::errors::outcome_unknown;
use kv_node_state::router::RoutingState;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{ClientId, NodeId, ShardId};
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ResponseHeader, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::Command;
use kv_raft::state_machine::in_memory::InMemoryShard;
use kv_raft::transaction::UnresolvedTransaction;

use crate::config::{Catalog, Config};
use crate::table::{DebugTable, Id, Table};

/// A request to the leader of the shard that its header names.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) request: Request,
    /// The time after which no node proposes it. Only a single-shard write has one; a step may be any time late.
    pub(crate) deadline: Option<Timestamp>,
}

impl Message {
    pub(crate) fn shard(&self) -> ShardId {
        ShardId(requests::header(&self.request).shard_id)
    }

    /// Returns whether the message is a prepare or a single-shard write.
    pub(crate) fn carries_writes(&self) -> bool {
        !matches!(&self.request, Request::Participate(step) if step.step() != TransactionStep::Prepare)
    }
}

/// The result of a message.
pub(crate) type Reply = Result<Response, ServiceError>;

/// A version that a shard has written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Write {
    pub(crate) client: ClientId,
    pub(crate) key: Bytes,
    pub(crate) at: Timestamp,
}

/// The effects of a message on a shard.
#[derive(Clone, Copy)]
pub(crate) struct Delivery {
    /// The shard afterwards, or `None` if it is gone.
    pub(crate) shard: Option<Id>,
    pub(crate) reply: Id,
    /// An id of [`Shards::writes`].
    pub(crate) writes: Option<Id>,
    /// Whether the message has no effect but its reply.
    pub(crate) is_read: bool,
}

/// All states of shards, and all messages and replies, that the search has met.
pub(crate) struct Shards {
    pub(crate) states: Table<InMemoryShard>,
    pub(crate) messages: DebugTable<Message>,
    pub(crate) replies: DebugTable<Reply>,
    pub(crate) writes: Table<Vec<Write>>,
    /// The reply that a sender sees if its message or the response is lost.
    pub(crate) lost: Id,
    old_view: CatalogView,
    new_view: CatalogView,
    leaders: Leaders,
    deliveries: HashMap<(Option<Id>, Id, Timestamp, bool), Delivery>,
    evictions: HashMap<(Id, ClientId, Timestamp), Option<Id>>,
    records: HashMap<Id, Arc<[UnresolvedTransaction]>>,
}

impl Shards {
    pub(crate) fn new(config: &Config) -> Self {
        let mut replies = DebugTable::default();
        Self {
            states: Table::default(),
            messages: Table::default(),
            lost: replies.intern_by_debug(Err(outcome_unknown(ShardId(0)))),
            replies,
            writes: Table::default(),
            old_view: config.view(Catalog::Old),
            new_view: config.view(Catalog::New),
            leaders: Leaders::default(),
            deliveries: HashMap::default(),
            evictions: HashMap::default(),
            records: HashMap::default(),
        }
    }

    pub(crate) fn routing(&self, catalog: Catalog) -> RoutingState<'_> {
        let view = if catalog == Catalog::New { &self.new_view } else { &self.old_view };
        RoutingState { view, leaders: &self.leaders, node: NodeId(1) }
    }

    /// Delivers a message to a shard whose leader has this catalog.
    pub(crate) fn deliver(&mut self, shard: Option<Id>, message: Id, now: Timestamp, catalog: Catalog) -> Delivery {
        let key = (shard, message, now, catalog == Catalog::New);
        if let Some(delivery) = self.deliveries.get(&key) {
            return *delivery;
        }
        let mut state = shard.map(|shard| self.states.get(shard).clone());
        let mut writes = Vec::new();
        let reply = self.execute(state.as_mut(), self.messages.get(message), now, catalog, &mut writes);
        let after = state.map(|state| self.states.intern(state));
        let delivery = Delivery {
            shard: after,
            is_read: after == shard && writes.is_empty(),
            reply: self.replies.intern_by_debug(reply),
            writes: (!writes.is_empty()).then(|| self.writes.intern(writes)),
        };
        self.deliveries.insert(key, delivery);
        delivery
    }

    fn execute(
        &self,
        state: Option<&mut InMemoryShard>,
        message: &Message,
        now: Timestamp,
        catalog: Catalog,
        writes: &mut Vec<Write>,
    ) -> Reply {
        if message.deadline.is_some_and(|deadline| now > deadline) {
            return self.replies.get(self.lost).clone();
        }
        let request = &message.request;
        let routing = self.routing(catalog);
        let (_, _, keys) = requests::route(&routing, request, &routing.space(requests::header(request))?)?;
        let (conditions, operations) = requests::changes(request, &keys)?;
        let tag = validate::session_tag(requests::header(request)).expect("every message has a session");
        let shard_id = message.shard().0;
        // Shards differ in the logical part of their timestamps, so that a commit must choose the highest.
        let commit = Timestamp(now.0 + shard_id);
        let command = Command { session: Some(tag), conditions, operations };
        let state = state.expect("the catalog lists only shards that exist");
        let applied = state.apply(commit, &command).expect("the shard supports the command");
        writes.extend(applied.written.into_iter().map(|(key, at)| Write { client: tag.client, key, at }));
        let header = ResponseHeader { shard_id, ..Default::default() };
        requests::response(request, header, applied.reply, &Clock::new(Duration::ZERO))
    }

    /// Returns the shard without the client's session, or `None` if it may not evict that session now.
    pub(crate) fn evict(&mut self, shard: Id, client: ClientId, now: Timestamp) -> Option<Id> {
        *self.evictions.entry((shard, client, now)).or_insert_with(|| {
            let mut state = self.states.get(shard).clone();
            state.evict(now, client).expect("the rows are intact").then(|| self.states.intern(state))
        })
    }

    /// Returns the transactions of which a shard has a record.
    pub(crate) fn records(&mut self, shard: Id) -> Arc<[UnresolvedTransaction]> {
        let load = || self.states.get(shard).unresolved().expect("the rows are intact").into();
        Arc::clone(self.records.entry(shard).or_insert_with(load))
    }
}
