//! One fake node: a gRPC server on a runtime of its own, so that it can be killed.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use kv_client::admin::pb::admin_service_server::AdminServiceServer;
use kv_proto::errors::ServiceError;
use kv_proto::keys::keyspace_range;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::kv_service_server::{KvService, KvServiceServer};
use kv_proto::pb::v1::pipeline_call::Request as Call;
use kv_proto::pb::v1::pipeline_reply::Response as Reply;
use tokio::runtime::Runtime;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::{Act, KEYSPACE, Sent, Shard, State, not_leader, stale_route};

/// The retry delay while a shard elects a new leader.
const SOON: Duration = Duration::from_millis(5);

pub fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// A socket that can be bound again at once after its owner died.
pub fn bind(address: &str) -> std::net::TcpListener {
    let listener = std::net::TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

pub fn start(node: u64, address: &str, state: &Arc<State>) -> (String, Runtime) {
    let runtime = runtime();
    let listener = bind(address);
    let address = listener.local_addr().unwrap().to_string();
    let node = Node { node, state: state.clone() };
    let service = KvServiceServer::new(node.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    runtime.spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = Server::builder().add_service(service).add_service(AdminServiceServer::new(node));
        server.serve_with_incoming(incoming).await.unwrap();
    });
    (address, runtime)
}

#[derive(Clone)]
pub struct Node {
    pub node: u64,
    pub state: Arc<State>,
}

enum Done {
    Reply(Reply),
    /// A reply that is sent after a delay.
    Late(Reply, Duration),
    Nothing,
    Break,
}

fn parts(call: &Call) -> (&'static str, pb::RequestHeader) {
    let (kind, header) = match call {
        Call::Get(request) => ("get", &request.header),
        Call::Put(request) => ("put", &request.header),
        Call::Delete(request) => ("delete", &request.header),
        Call::CompareAndSet(request) => ("cas", &request.header),
        Call::BatchGet(request) => ("batch_get", &request.header),
        Call::BatchWrite(request) => ("batch", &request.header),
        Call::Scan(request) => ("scan", &request.header),
        Call::Participate(request) => ("participate", &request.header),
        Call::TakeSnapshot(request) => ("take_snapshot", &request.header),
        Call::ReleaseSnapshot(request) => ("release_snapshot", &request.header),
        Call::TakeTurn(request) => ("take_turn", &request.header),
        Call::Etcd(request) => ("etcd", &request.header),
        Call::DeleteRange(request) => ("delete_range", &request.header),
        Call::Increment(request) => ("increment", &request.header),
        Call::Transact(request) => ("transact", &request.header),
    };
    (kind, header.clone().unwrap())
}

fn failure(error: &ServiceError) -> Done {
    Done::Reply(Reply::Failure(error.to_failure()))
}

/// Sets the serving node and the timestamp in a reply's header.
fn served(node_id: u64, timestamp: u64, mut reply: Reply) -> Reply {
    let header = Some(pb::ResponseHeader { node_id, timestamp, ..Default::default() });
    match &mut reply {
        Reply::Get(response) => response.header = header,
        Reply::Put(response) => response.header = header,
        Reply::Increment(response) => response.header = header,
        Reply::DeleteRange(response) => response.header = header,
        Reply::Delete(_)
        | Reply::CompareAndSet(_)
        | Reply::BatchGet(_)
        | Reply::BatchWrite(_)
        | Reply::Scan(_)
        | Reply::Participate(_)
        | Reply::TakeSnapshot(_)
        | Reply::ReleaseSnapshot(_)
        | Reply::TakeTurn(_)
        | Reply::Etcd(_)
        | Reply::Transact(_)
        | Reply::Oversized(_)
        | Reply::Failure(_) => {}
    }
    reply
}

fn answer(node: u64, state: &State, call: Call) -> Done {
    state.change(|inner| {
        let (kind, header) = parts(&call);
        let named = header.cluster_id == inner.cluster;
        if !named && !header.cluster_id.is_empty() {
            let ours = inner.cluster.clone();
            let theirs = header.cluster_id;
            return failure(&ServiceError::ClusterMismatch { ours, theirs });
        }
        assert!(header.timeout_ms > 0);
        let onward = header.wrong_node == i32::from(pb::WrongNode::Forward);
        inner.sent.push(Sent {
            node,
            kind,
            shard: header.shard_id,
            epoch: header.epoch,
            session: header.session.as_ref().map(|session| (session.client_id.clone(), session.sequence)),
            lowest_unfinished: header.session.as_ref().map_or(0, |session| session.lowest_unfinished),
            began: header.began,
            seen: header.seen_timestamp,
            timeout: Duration::from_millis(header.timeout_ms.into()),
            named,
            onward,
        });
        assert!(kind != "delete_range" || header.shard_id == 0, "a range deletion names no shard");
        // Any node serves a request that names no shard, as if it led one shard with all keys.
        let whole = || Shard { id: 0, epoch: 0, range: keyspace_range(KEYSPACE), leader: node, told: node };
        let Some(shard) = inner.shard(header.shard_id).cloned().or_else(|| (header.shard_id == 0).then(whole)) else {
            return failure(&ServiceError::ShardNotFound { shard: header.shard_id.into() });
        };
        match inner.scripts.get_mut(&node).and_then(std::collections::VecDeque::pop_front) {
            Some(Act::Fail(error)) => return failure(&error.latest().error),
            Some(Act::Explain(told)) => return Done::Reply(Reply::Failure(told.to_failure())),
            Some(Act::Late(told)) => {
                return Done::Late(Reply::Failure(told.to_failure()), Duration::from_millis(header.timeout_ms.into()));
            }
            Some(Act::NotLeader(leader)) => return failure(&not_leader(inner, shard.id, leader)),
            Some(Act::Hold) => return Done::Nothing,
            Some(Act::HoldAfter) => {
                inner.store.serve(inner.hashed, &shard.range, &header, call);
                return Done::Nothing;
            }
            Some(Act::DropBefore) => return Done::Break,
            Some(Act::DropAfter) => {
                inner.store.serve(inner.hashed, &shard.range, &header, call);
                return Done::Break;
            }
            Some(Act::Serve) | None => {}
        }
        if shard.leader != node && onward && !inner.alive.contains(&shard.leader) {
            return failure(&ServiceError::NoLeader { shard: shard.id.into(), retry_after: SOON });
        }
        if shard.leader != node && !onward {
            return failure(&not_leader(inner, shard.id, shard.leader));
        }
        let route_key = if let Call::Scan(scan) = &call { scan.route_key.as_ref() } else { None };
        let is_misrouted = !inner.store.is_older_build && route_key.is_some_and(|key| !shard.range.contains(key));
        if header.epoch != shard.epoch || is_misrouted {
            return failure(&stale_route(inner));
        }
        let reply = inner.store.serve(inner.hashed, &shard.range, &header, call);
        Done::Reply(served(shard.leader, inner.store.clock, reply))
    })
}

type Replies = Pin<Box<dyn Stream<Item = Result<pb::PipelineResponse, Status>> + Send>>;
type Pages = Pin<Box<dyn Stream<Item = Result<pb::ScanStreamResponse, Status>> + Send>>;

#[tonic::async_trait]
impl KvService for Node {
    type PipelineStream = Replies;
    type ScanStreamStream = Pages;
    type WatchStream = futures::stream::Empty<Result<pb::WatchResponse, Status>>;

    async fn pipeline(&self, request: Request<Streaming<pb::PipelineRequest>>) -> Result<Response<Replies>, Status> {
        let node = self.node;
        let state = self.state.clone();
        let replies =
            request.into_inner().filter_map(|message| std::future::ready(message.ok())).then(move |message| {
                let reverse = state.change(|inner| {
                    inner.messages.push(message.calls.len());
                    inner.reverse
                });
                let mut replies = vec![];
                let mut wait = Duration::ZERO;
                let mut breaks = false;
                for call in message.calls {
                    match answer(node, &state, call.request.unwrap()) {
                        Done::Reply(reply) => replies.push(pb::PipelineReply { id: call.id, response: Some(reply) }),
                        Done::Nothing => {}
                        Done::Late(reply, after) => {
                            wait = after;
                            replies.push(pb::PipelineReply { id: call.id, response: Some(reply) });
                        }
                        Done::Break => {
                            breaks = true;
                            break;
                        }
                    }
                }
                if reverse {
                    replies.reverse();
                }
                async move {
                    tokio::time::sleep(wait).await;
                    if breaks {
                        Err(Status::unavailable("stream dropped"))
                    } else {
                        Ok(pb::PipelineResponse { replies, calls_max: 0 })
                    }
                }
            });
        // tonic ends the stream at its first error.
        Ok(Response::new(Box::pin(replies)))
    }

    async fn list_routes(&self, _: Request<pb::ListRoutesRequest>) -> Result<Response<pb::ListRoutesResponse>, Status> {
        let answer = self.state.change(|inner| {
            inner.routes_asked += 1;
            inner.met.insert(self.node);
            pb::ListRoutesResponse {
                cluster_id: inner.cluster.clone(),
                catalog_version: 1,
                keyspace: "default".to_owned(),
                keyspace_id: KEYSPACE.0,
                hashed: inner.hashed,
                is_redis_copy: false,
                is_etcd: false,
                generation: None,
                shards: inner.shards.iter().map(|shard| inner.route(shard, shard.told)).collect(),
            }
        });
        Ok(Response::new(answer))
    }

    async fn get(&self, _: Request<pb::GetRequest>) -> Result<Response<pb::GetResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn put(&self, _: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn delete(&self, _: Request<pb::DeleteRequest>) -> Result<Response<pb::DeleteResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn compare_and_set(
        &self,
        _: Request<pb::CompareAndSetRequest>,
    ) -> Result<Response<pb::CompareAndSetResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn batch_get(&self, _: Request<pb::BatchGetRequest>) -> Result<Response<pb::BatchGetResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn batch_write(&self, _: Request<pb::BatchWriteRequest>) -> Result<Response<pb::BatchWriteResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn increment(&self, _: Request<pb::IncrementRequest>) -> Result<Response<pb::IncrementResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn transact(&self, _: Request<pb::TransactRequest>) -> Result<Response<pb::TransactResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn take_snapshot(
        &self,
        _: Request<pb::TakeSnapshotRequest>,
    ) -> Result<Response<pb::TakeSnapshotResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn release_snapshot(
        &self,
        _: Request<pb::ReleaseSnapshotRequest>,
    ) -> Result<Response<pb::ReleaseSnapshotResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn scan(&self, _: Request<pb::ScanRequest>) -> Result<Response<pb::ScanResponse>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }

    async fn watch(&self, _: Request<Streaming<pb::WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("it watches nothing"))
    }

    async fn scan_stream(&self, _: Request<pb::ScanStreamRequest>) -> Result<Response<Pages>, Status> {
        Err(Status::unimplemented("only pipelined"))
    }
}
