//! A node whose history, lag and failures a test controls. Its replies hold at most three keys or events, so that small
//! tests cross page boundaries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use kv_memory::{Account, Class};
use kv_proto::errors::ServiceError;
use kv_proto::etcd::Selection;
use kv_proto::ids::ShardId;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::etcd::etcdserverpb::Member;
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, EventPosition, Events, EventsRequest, Page, PageRequest, Refusal, Reply};
use kv_proto::pb::v1::Session;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::node::{Caller, Identity, Leadership, Node, NumberedWrite, Quota};
use crate::{Body, Error, Frontend, Memory, Method, Request, Settings};

const REPLY_ITEMS_MAX: usize = 3;
pub(super) const CALL_LATENCY: Duration = Duration::from_millis(10);
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct State {
    pub(super) revision: i64,
    /// The revision at which the local replica has stalled.
    pub(super) stalled_at: Option<i64>,
    pub(super) compacted: i64,
    /// The oldest revision that continuations can read.
    pub(super) retained: i64,
    pub(super) keyspace_id: u32,
    /// How often the store was restored, which changes its cluster id.
    pub(super) restores: u64,
    pub(super) is_leaderless: bool,
    /// The node's knowledge of the leader. By default, the leader seems present.
    pub(super) leadership: Option<Leadership>,
    pub(super) is_revoked: bool,
    pub(super) revoked_key: Option<&'static str>,
    pub(super) access_changes: Arc<Notify>,
    pub(super) is_cut_off: bool,
    /// Whether the feature level has sessions for etcd calls.
    pub(super) has_sessions: bool,
    /// The sequence number of each attempt that had a session.
    pub(super) sequences: Vec<u64>,
    pub(super) quota: Quota,
    /// The results of the next calls.
    pub(super) script: VecDeque<Result<Reply, ServiceError>>,
    pub(super) calls: usize,
    /// The reads of events that started at an existing revision, and the number of events that they returned.
    pub(super) journal_reads: usize,
    pub(super) events_read: usize,
    pub(super) watches: i64,
    pub(super) slow_watches: usize,
    pub(super) history: Vec<(EventPosition, Event)>,
}

pub(super) fn no_leader() -> ServiceError {
    ServiceError::NoLeader { shard: ShardId(2), retry_after: Duration::ZERO }
}

impl State {
    /// Commits one revision. An empty value deletes its key.
    pub(super) fn write(&mut self, changes: &[(&str, &str)]) {
        let before = self.keys_at(self.revision);
        self.revision += 1;
        for (offset, (key, value)) in (0..).zip(changes) {
            let kind = if value.is_empty() { EventType::Delete } else { EventType::Put };
            let key = Bytes::from(key.to_string());
            let prev_kv = before.get(&key).cloned();
            let kv =
                KeyValue { key, value: value.to_string().into(), mod_revision: self.revision, ..Default::default() };
            let event = Event { r#type: kind.into(), kv: Some(kv), prev_kv };
            self.history.push((EventPosition { revision: self.revision, offset, commit: 0 }, event));
        }
    }

    fn keys_at(&self, revision: i64) -> BTreeMap<Bytes, KeyValue> {
        let mut keys = BTreeMap::new();
        for (_, event) in self.history.iter().filter(|(at, _)| at.revision <= revision) {
            let kv = event.kv.clone().unwrap();
            keys.insert(kv.key.clone(), kv);
        }
        keys.retain(|_, kv| !kv.value.is_empty());
        keys
    }

    fn page(&self, request: &PageRequest, current: i64) -> Page {
        let keys = self.keys_at(if request.revision > 0 { request.revision } else { current });
        let mut keys =
            keys.into_values().filter(|kv| Selection::new(&request.key, &request.range_end).contains(&kv.key));
        let mut kvs: Vec<_> = keys.by_ref().take(REPLY_ITEMS_MAX).collect();
        let count = kvs.len() as i64;
        kvs.truncate(request.limit as usize);
        Page { kvs, count, next_key: keys.next().unwrap_or_default().key }
    }

    fn events(&self, request: &EventsRequest, current: i64) -> Events {
        let start = request.start.unwrap();
        let is_due =
            |at: &EventPosition| (at.revision, at.offset) >= (start.revision, start.offset) && at.revision <= current;
        let mut due = self.history.iter().filter(|(at, _)| is_due(at));
        let mut events: Vec<_> = due.by_ref().take(REPLY_ITEMS_MAX).map(|(_, event)| event.clone()).collect();
        events
            .retain(|event| Selection::new(&request.key, &request.range_end).contains(&event.kv.as_ref().unwrap().key));
        if !request.prev_kv {
            events.iter_mut().for_each(|event| event.prev_kv = None);
        }
        let end = EventPosition { revision: start.revision.max(current + 1), offset: 0, commit: 0 };
        Events { events, next: Some(due.next().map_or(end, |(at, _)| *at)) }
    }

    fn serve(&mut self, call: &Call) -> Result<Reply, ServiceError> {
        self.calls += 1;
        if let Some(result) = self.script.pop_front().or_else(|| self.is_leaderless.then(|| Err(no_leader()))) {
            return result;
        }
        let is_local = call.serializable || matches!(call.kind, Some(Kind::Events(_)));
        let revision = self.stalled_at.filter(|_| is_local).unwrap_or(self.revision);
        let oldest = |is_continuation| if is_continuation { self.retained } else { self.compacted };
        let mut reply = Reply { revision, compacted: self.compacted, ..Reply::default() };
        match &call.kind {
            Some(Kind::Page(page)) if page.revision > revision => reply.set_refusal(Refusal::FutureRevision),
            Some(Kind::Page(page)) => reply.page = Some(self.page(page, revision)),
            Some(Kind::Events(events)) if events.start.unwrap().revision < oldest(events.is_continuation) => {
                reply.set_refusal(Refusal::Compacted);
            }
            Some(Kind::Events(request)) => {
                let page = reply.events.insert(self.events(request, revision));
                self.journal_reads += usize::from(request.start.unwrap().revision <= revision);
                self.events_read += page.events.len();
            }
            Some(Kind::Renew(_)) => reply.set_refusal(Refusal::LeaseNotFound),
            Some(Kind::Status(_)) => {}
            other => panic!("the script has no reply to {other:?}"),
        }
        Ok(reply)
    }
}

pub(super) struct ScriptedNode {
    state: Mutex<State>,
    pub(super) tasks: TaskTracker,
}

#[tonic::async_trait]
impl Node for ScriptedNode {
    fn identity(&self) -> Result<Identity, ServiceError> {
        let state = self.state.lock();
        Ok(Identity { keyspace_id: state.keyspace_id, cluster_id: 7 + state.restores, member_id: 1, tenant: 1 })
    }

    async fn create_keyspace(&self) -> Result<Identity, ServiceError> {
        self.identity()
    }

    async fn follow_up(&self, _: Identity, call: Call, _: Duration) -> Result<Reply, ServiceError> {
        let result = self.state.lock().serve(&call);
        tokio::time::sleep(CALL_LATENCY).await;
        result
    }

    fn number_write(&self) -> Option<NumberedWrite> {
        let state = self.state.lock();
        let session = Session { sequence: state.sequences.last().map_or(1, |last| last + 1), ..Session::default() };
        state.has_sessions.then(|| NumberedWrite { session, pending: Box::new(()) })
    }

    fn is_cut_off(&self) -> bool {
        self.state.lock().is_cut_off
    }

    fn quota(&self) -> Quota {
        self.state.lock().quota
    }

    fn leadership(&self) -> Leadership {
        self.state.lock().leadership.unwrap_or(Leadership::Present)
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    async fn pin(&self, _: Identity, _: u64, _: crate::node::PinChange, _: Duration) -> Result<(), ServiceError> {
        Ok(())
    }

    async fn members(&self, _: bool) -> Vec<Member> {
        Vec::new()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }

    fn count_watches(&self, change: i64) {
        self.state.lock().watches += change;
    }

    fn count_slow_watch(&self) {
        self.state.lock().slow_watches += 1;
    }
}

#[tonic::async_trait]
impl Caller for ScriptedNode {
    async fn call(&self, call: Call, session: Option<Session>, timeout: Duration) -> Result<Reply, ServiceError> {
        self.state.lock().sequences.extend(session.map(|session| session.sequence));
        self.check(Verb::Read, None, None)?;
        self.follow_up(self.identity()?, call, timeout).await
    }

    fn check(&self, _: Verb, keys: Option<Selection<'_>>, _: Option<&str>) -> Result<(), ServiceError> {
        let state = self.state.lock();
        if state.is_revoked || keys.zip(state.revoked_key).is_some_and(|(keys, key)| keys.contains(key.as_bytes())) {
            return Err(ServiceError::PermissionDenied { who: String::new(), what: String::new() });
        }
        Ok(())
    }

    fn count_operation(&self) -> Option<Duration> {
        None
    }

    fn access_changes(&self) -> BoxStream<'static, ()> {
        let changes = Arc::clone(&self.state.lock().access_changes);
        stream::repeat(changes).then(|changes| async move { changes.notified().await }).boxed()
    }
}

/// A frontend on a scripted node, at revision 1.
pub(super) struct Fixture {
    pub(super) node: Arc<ScriptedNode>,
    pub(super) settings: Settings,
    pub(super) requires_leader: bool,
    frontend: Frontend,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Self::with_budget(64 << 20)
    }

    pub(super) fn with_budget(bytes: usize) -> Self {
        let state = Mutex::new(State { revision: 1, ..State::default() });
        let node = Arc::new(ScriptedNode { state, tasks: TaskTracker::new() });
        let settings = Settings {
            memory: Memory { account: Account::new(bytes), whole_bytes_max: bytes },
            progress_interval: PROGRESS_INTERVAL,
            stop: CancellationToken::new(),
        };
        Self { frontend: Frontend::new(node.clone(), settings.clone()), node, settings, requires_leader: false }
    }

    /// Returns the memory of responses and queued events.
    pub(super) fn unread_bytes(&self) -> usize {
        self.settings.memory.account.used(Class::Responses)
    }

    pub(super) fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.node.state.lock()
    }

    pub(super) async fn open(&self, method: Method, body: Body) -> Result<Body, Error> {
        let caller = self.node.clone();
        let requires_leader = self.requires_leader;
        self.frontend
            .serve(Request { method, caller, client: 0, timeout: None, requires_leader, uses_tls: false, body })
            .await
    }
}

/// Formats keys as `a=1 b=2`.
pub(super) fn show(kvs: &[KeyValue]) -> String {
    kvs.iter().map(|kv| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii())).collect::<Vec<_>>().join(" ")
}
