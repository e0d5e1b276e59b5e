//! A node of one shard in memory, with just enough of both services to run every kind of command against it.
//!
//! Not here: real clusters (kv-tests).

mod admin_calls;
mod administration;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use kv_proto::errors::ServiceError;
use kv_proto::ids::KeyspaceId;
use kv_proto::keys;
use kv_proto::pb::admin::v1 as admin;
use kv_proto::pb::admin::v1::admin_service_server::AdminServiceServer;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::kv_service_server::{KvService, KvServiceServer};
use kv_proto::pb::v1::pipeline_call::Request as Call;
use kv_proto::pb::v1::pipeline_reply::Response as Reply;
use tokio::sync::Notify;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

use administration::Administration;
pub(crate) use administration::Lists;

const KEYSPACE: KeyspaceId = KeyspaceId(2);
const SHARD: u64 = 4;
/// A write of this key is never answered, nor is the second step of deleting this prefix.
pub(crate) const UNANSWERED: &str = "unanswered";
/// Once this key is written, fetches of routes fail and keyspaces are listed with a newer ID.
pub(crate) const RECREATING: &str = "recreating";
/// 2023-11-14T22:13:20Z.
const FIRST_VERSION: u64 = 1_700_000_000_000 << 16;

/// A value, its version and its time to live, which does not pass here.
type Row = (Bytes, u64, Option<u64>);

fn ttl_ms(expiry: Option<pb::Expiry>) -> Option<u64> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    match expiry?.when? {
        When::AfterMs(ms) | When::LeaseMs(ms) => Some(ms),
        When::LeaseId(_) => None,
        When::AtMs(ms) => Some(ms - u64::try_from(now.as_millis()).unwrap()),
    }
}

#[derive(Default)]
struct State {
    data: BTreeMap<Bytes, Row>,
    writes: u64,
    snapshots: u64,
    /// Beside `default`; all have the same keys.
    keyspaces: BTreeSet<String>,
    action: admin::Action,
    administration: Administration,
}

/// The node; ends with its runtime.
#[derive(Clone)]
pub(crate) struct Fake {
    address: String,
    state: Arc<Mutex<State>>,
    unanswered: Arc<Notify>,
}

impl Fake {
    /// Listens on a free port of the loopback.
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let fake = Self { address, state: Arc::default(), unanswered: Arc::default() };
        let server = tonic::transport::Server::builder()
            .add_service(KvServiceServer::new(fake.clone()))
            .add_service(AdminServiceServer::new(fake.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        // It serves until the test's process ends.
        tokio_util::task::TaskTracker::new().spawn(server);
        fake
    }

    /// Where it listens.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Names of the keyspaces beside `default`.
    pub(crate) fn keyspaces(&self) -> Vec<String> {
        self.state.lock().unwrap().keyspaces.iter().cloned().collect()
    }

    /// How many snapshots were taken.
    pub(crate) fn snapshots(&self) -> u64 {
        self.state.lock().unwrap().snapshots
    }

    /// How many keys there are.
    pub(crate) fn keys(&self) -> usize {
        self.state.lock().unwrap().data.len()
    }

    /// Waits until somebody wrote [`UNANSWERED`].
    pub(crate) async fn asked(&self) {
        self.unanswered.notified().await;
    }

    /// Adds a keyspace.
    pub(crate) fn add_keyspace(&self, name: &str) {
        self.state.lock().unwrap().keyspaces.insert(name.to_owned());
    }

    fn is_recreated(&self) -> bool {
        self.state.lock().unwrap().data.contains_key(RECREATING.as_bytes())
    }

    fn answer(&self, call: Call) -> Result<Reply, ServiceError> {
        let mut state = self.state.lock().unwrap();
        let next = FIRST_VERSION + state.writes;
        let header = Some(pb::ResponseHeader { shard_id: SHARD, epoch: 1, node_id: 1, ..Default::default() });
        let entry = |state: &State, key: &Bytes| {
            state.data.get(key).map(|(value, version, ttl_ms)| pb::KeyValue {
                key: key.clone(),
                value: value.clone(),
                commit_timestamp: *version,
                ttl_ms: *ttl_ms,
                ..pb::KeyValue::default()
            })
        };
        Ok(match call {
            Call::Get(get) => {
                Reply::Get(pb::GetResponse { header, entry: entry(&state, &get.key), absence_version: 0 })
            }
            Call::Put(put) if put.key.is_empty() => return Err(ServiceError::invalid("key", "must not be empty")),
            Call::Put(put) => {
                state.writes += 1;
                state.data.insert(put.key, (put.value, next, ttl_ms(put.expiry)));
                Reply::Put(pb::PutResponse { header, commit_timestamp: next })
            }
            Call::Delete(delete) => {
                state.writes += 1;
                let deleted = state.data.remove(&delete.key).is_some();
                Reply::Delete(pb::DeleteResponse { header, commit_timestamp: next, deleted })
            }
            Call::CompareAndSet(cas) => {
                let condition = cas.condition.unwrap_or_default();
                let current = entry(&state, &condition.key);
                let succeeded = match condition.expected {
                    Some(pb::condition::Expected::Value(value)) => current.as_ref().is_some_and(|e| e.value == value),
                    Some(pb::condition::Expected::CommitTimestamp(at)) => {
                        current.as_ref().is_some_and(|e| e.commit_timestamp == at)
                    }
                    Some(pb::condition::Expected::Exists(exists)) => current.is_some() == exists,
                    Some(
                        pb::condition::Expected::NoOthersBefore(_)
                        | pb::condition::Expected::SealedAs(_)
                        | pb::condition::Expected::AbsenceVersion(_)
                        | pb::condition::Expected::AbsentUntilMs(_)
                        | pb::condition::Expected::NoOtherHeads(_),
                    )
                    | None => false,
                };
                if let (true, Some(value)) = (succeeded, cas.new_value) {
                    state.data.insert(condition.key, (value, next, ttl_ms(cas.expiry)));
                } else if succeeded {
                    state.data.remove(&condition.key);
                }
                state.writes += 1;
                let current = current.filter(|_| !succeeded);
                Reply::CompareAndSet(pb::CompareAndSetResponse { header, succeeded, commit_timestamp: next, current })
            }
            Call::BatchWrite(batch) => {
                let mut deleted = 0;
                for operation in batch.operations {
                    match operation.operation {
                        Some(pb::write_operation::Operation::Put(put)) => {
                            state.data.insert(put.key, (put.value, next, ttl_ms(put.expiry)));
                        }
                        Some(pb::write_operation::Operation::Delete(delete)) => {
                            deleted += u32::from(state.data.remove(&delete.key).is_some());
                        }
                        Some(pb::write_operation::Operation::Expire(expire)) => {
                            let found = state.data.get_mut(&expire.key);
                            found.into_iter().for_each(|row| (row.1, row.2) = (next, ttl_ms(expire.expiry)));
                        }
                        Some(pb::write_operation::Operation::Add(_)) | None => {
                            return Err(ServiceError::invalid("operations", "is neither put nor delete nor expire"));
                        }
                    }
                }
                state.writes += 1;
                let response = pb::BatchWriteResponse {
                    header,
                    succeeded: true,
                    commit_timestamp: next,
                    deleted,
                    ..pb::BatchWriteResponse::default()
                };
                Reply::BatchWrite(response)
            }
            Call::TakeSnapshot(_) => {
                state.snapshots += 1;
                let snapshot_timestamp = next + state.snapshots;
                Reply::TakeSnapshot(pb::TakeSnapshotResponse { header, snapshot_timestamp })
            }
            Call::ReleaseSnapshot(_) => Reply::ReleaseSnapshot(pb::ReleaseSnapshotResponse { header }),
            Call::TakeTurn(_) => Reply::TakeTurn(pb::TakeTurnResponse { header }),
            Call::Etcd(_) => Reply::Etcd(pb::EtcdResponse { header, reply: None }),
            Call::DeleteRange(delete) => {
                let deleted = state.data.keys().filter(|key| key.starts_with(&delete.prefix)).count() as u64;
                state.data.retain(|key, _| delete.dry_run || !key.starts_with(&delete.prefix));
                let cursor = if delete.prefix == UNANSWERED { delete.prefix } else { Bytes::new() };
                Reply::DeleteRange(pb::DeleteRangeResponse {
                    header,
                    deleted,
                    cursor,
                    atomic: true,
                    ..Default::default()
                })
            }
            Call::Transact(_) | Call::Increment(_) => {
                return Err(ServiceError::invalid("operations", "no test sends it here"));
            }
            Call::Participate(_) => return Err(ServiceError::invalid("step", "is not for clients")),
            Call::Scan(scan) => {
                // A cursor belongs to the snapshot that was read.
                let snapshot = scan.read.unwrap_or_default().snapshot_timestamp.to_be_bytes();
                let from = match scan.cursor.strip_prefix(&snapshot) {
                    _ if scan.cursor.is_empty() => scan.start.clone(),
                    Some(from) => Bytes::copy_from_slice(from),
                    None => return Err(ServiceError::CursorMismatch),
                };
                let fits = |key: &Bytes| {
                    *key >= from && (scan.end.is_empty() || *key < scan.end) && key.starts_with(&scan.prefix)
                };
                let keys: Vec<Bytes> = state.data.keys().filter(|key| fits(key)).cloned().collect();
                let size = usize::try_from(scan.page_size).unwrap();
                let entries = keys.iter().take(size).filter_map(|key| entry(&state, key));
                let entries =
                    entries.map(|e| if scan.keys_only { pb::KeyValue { value: Bytes::new(), ..e } } else { e });
                let cursor = keys.get(size).map_or_else(Bytes::new, |next| [&snapshot, &next[..]].concat().into());
                Reply::Scan(pb::ScanResponse { header, entries: entries.collect(), cursor, ..Default::default() })
            }
            Call::BatchGet(get) => {
                let entries = get.keys.iter().filter_map(|key| entry(&state, key)).collect();
                Reply::BatchGet(pb::BatchGetResponse { header, entries })
            }
        })
    }

    fn shard(&self) -> admin::Shard {
        let range = keys::keyspace_range(KEYSPACE);
        admin::Shard {
            shard_id: SHARD,
            keyspace_id: KEYSPACE.0,
            start: range.start().clone(),
            end: range.end().clone(),
            epoch: 1,
            replicas: vec![admin::Replica { replica_id: 1, node_id: 1, role: admin::ReplicaRole::Voter.into() }],
            ..admin::Shard::default()
        }
    }

    fn replica(&self) -> admin::ReplicaStatus {
        admin::ReplicaStatus {
            shard_id: SHARD,
            replica_id: 1,
            node_id: 1,
            role: "leader".into(),
            term: 2,
            last_index: 1234,
            committed_index: 1234,
            applied_index: 1234,
            data_bytes: 3 << 20,
            ..admin::ReplicaStatus::default()
        }
    }

    fn node(&self) -> admin::Node {
        admin::Node {
            node_id: 1,
            address: self.address.clone(),
            http_address: "127.0.0.1:7101".into(),
            state: admin::NodeState::Active.into(),
            version: "0.1.0".into(),
            joined_ms: 1_700_000_000_000,
            ..admin::Node::default()
        }
    }

    fn status(&self) -> admin::NodeStatus {
        admin::NodeStatus {
            node_id: 1,
            version: "0.1.0".into(),
            uptime_seconds: 90,
            resident_bytes: 40 << 20,
            processor_seconds: 1.5,
            disk_total_bytes: 100 << 30,
            disk_free_bytes: 50 << 30,
            may_lead: true,
            replicas: vec![self.replica()],
            pid: 4711,
            data_dir: "/data/1".into(),
            ..admin::NodeStatus::default()
        }
    }

    fn keyspace(&self, name: &str) -> admin::Keyspace {
        admin::Keyspace {
            keyspace_id: KEYSPACE.0,
            name: name.into(),
            kind: admin::KeyspaceKind::Range.into(),
            replicas: 1,
            state: admin::KeyspaceState::Ready.into(),
            ..admin::Keyspace::default()
        }
    }
}

type Replies = Pin<Box<dyn Stream<Item = Result<pb::PipelineResponse, Status>> + Send>>;

fn unknown<T>(name: &str) -> Result<Response<T>, Status> {
    Err(ServiceError::NotFound { what: "call".into(), name: name.into() }.into())
}

#[tonic::async_trait]
impl KvService for Fake {
    type ScanStreamStream = futures::stream::Empty<Result<pb::ScanStreamResponse, Status>>;
    type PipelineStream = Replies;
    type WatchStream = futures::stream::Empty<Result<pb::WatchResponse, Status>>;

    async fn pipeline(&self, request: Request<Streaming<pb::PipelineRequest>>) -> Result<Response<Replies>, Status> {
        let fake = self.clone();
        let replies = request.into_inner().map(move |request| {
            let is_answered = |call: &pb::PipelineCall| {
                let is_ignored = match &call.request {
                    Some(Call::Put(put)) => put.key == UNANSWERED,
                    Some(Call::DeleteRange(delete)) => delete.cursor == UNANSWERED,
                    _ => false,
                };
                if is_ignored {
                    fake.unanswered.notify_one();
                }
                !is_ignored
            };
            let replies = request?.calls.into_iter().filter(is_answered).map(|call| {
                let answer = fake.answer(call.request.unwrap());
                let response = answer.unwrap_or_else(|error| Reply::Failure(error.to_failure()));
                pb::PipelineReply { id: call.id, response: Some(response) }
            });
            Ok(pb::PipelineResponse { replies: replies.collect(), calls_max: 0 })
        });
        Ok(Response::new(Box::pin(replies)))
    }

    async fn list_routes(
        &self,
        request: Request<pb::ListRoutesRequest>,
    ) -> Result<Response<pb::ListRoutesResponse>, Status> {
        let name = request.into_inner().header.unwrap_or_default().keyspace;
        if !matches!(name.as_str(), "" | "default") && !self.keyspaces().contains(&name) {
            return Err(ServiceError::KeyspaceNotFound { name }.into());
        }
        if self.is_recreated() {
            return Err(Status::unavailable("the routes are unavailable"));
        }
        let shard = self.shard();
        let route = pb::ShardRoute {
            shard_id: SHARD,
            epoch: 1,
            start: shard.start,
            end: shard.end,
            leader_node_id: 1,
            replicas: vec![pb::RouteReplica { node_id: 1, address: self.address.clone(), voter: true }],
            keyspace_id: KEYSPACE.0,
        };
        Ok(Response::new(pb::ListRoutesResponse {
            cluster_id: "fake".into(),
            catalog_version: 1,
            keyspace: if name.is_empty() { "default".into() } else { name },
            keyspace_id: KEYSPACE.0,
            hashed: false,
            is_redis_copy: false,
            is_etcd: false,
            generation: None,
            shards: vec![route],
        }))
    }

    async fn get(&self, _: Request<pb::GetRequest>) -> Result<Response<pb::GetResponse>, Status> {
        unknown("get")
    }
    async fn put(&self, _: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        unknown("put")
    }
    async fn delete(&self, _: Request<pb::DeleteRequest>) -> Result<Response<pb::DeleteResponse>, Status> {
        unknown("delete")
    }
    async fn compare_and_set(
        &self,
        _: Request<pb::CompareAndSetRequest>,
    ) -> Result<Response<pb::CompareAndSetResponse>, Status> {
        unknown("compare and set")
    }
    async fn batch_get(&self, _: Request<pb::BatchGetRequest>) -> Result<Response<pb::BatchGetResponse>, Status> {
        unknown("batch get")
    }
    async fn batch_write(&self, _: Request<pb::BatchWriteRequest>) -> Result<Response<pb::BatchWriteResponse>, Status> {
        unknown("batch write")
    }
    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        unknown("delete range")
    }

    async fn increment(&self, _: Request<pb::IncrementRequest>) -> Result<Response<pb::IncrementResponse>, Status> {
        unknown("increment")
    }

    async fn transact(&self, _: Request<pb::TransactRequest>) -> Result<Response<pb::TransactResponse>, Status> {
        unknown("transact")
    }

    async fn take_snapshot(
        &self,
        _: Request<pb::TakeSnapshotRequest>,
    ) -> Result<Response<pb::TakeSnapshotResponse>, Status> {
        unknown("take snapshot")
    }

    async fn release_snapshot(
        &self,
        _: Request<pb::ReleaseSnapshotRequest>,
    ) -> Result<Response<pb::ReleaseSnapshotResponse>, Status> {
        unknown("release snapshot")
    }

    async fn scan(&self, _: Request<pb::ScanRequest>) -> Result<Response<pb::ScanResponse>, Status> {
        unknown("scan")
    }
    async fn watch(&self, _: Request<Streaming<pb::WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        unknown("watch")
    }

    async fn scan_stream(&self, _: Request<pb::ScanStreamRequest>) -> Result<Response<Self::ScanStreamStream>, Status> {
        unknown("scan stream")
    }
}
