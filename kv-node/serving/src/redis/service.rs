//! The `kv.redis.v1` gRPC services: one runs Redis commands for gRPC clients, and the other receives job batches and
//! pub/sub messages from other nodes.

use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use kv_memory::{Charge, Class, Owner};
use kv_node_base::refusals::{not_ready, refused};
use kv_node_base::time::now_ms;
use kv_node_listeners::malformed;
use kv_node_state::cluster::locator::LeaderSearch;
use kv_node_state::connections::limits::Peer;
use kv_node_state::errors::{deadline, internal, overloaded};
use kv_node_state::router::NO_LEADER_RETRY;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_node_state::timeouts::{GrpcTimeout, grpc_timeout};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::redis::v1::redis_peer_service_server::{RedisPeerService, RedisPeerServiceServer};
use kv_proto::pb::redis::v1::redis_service_server::{RedisService, RedisServiceServer};
use kv_proto::pb::redis::v1::{
    EvaluateRequest, EvaluateResponse, EvaluateStreamRequest, EvaluateStreamResponse, ExecuteRequest, ExecuteResponse,
    Job, Publication, RelayRequest, RelayResponse,
};
use kv_proto::pb::v1::{RequestHeader, WrongNode};
use kv_raft::limits::Limit;
use kv_redis::Frontend;
use kv_redis::node::{QueueShard, ShardQueueId};
use kv_resp::{Reply, error_code, is_temporary_error};
use kv_values::commands::find;
use kv_values::errors::CommandError;
use kv_values::limits::{ENTRY_BYTES_MAX, LARGE_REQUEST_BYTES, REQUEST_BYTES_MAX};
use kv_values::round::{
    self, JOB_BATCH_LIFETIME_MS, JobBatch, JobResponse, REPLY_RETENTION_MS, job_batch_name, may_write, only_scans,
    publication_claim, publication_claim_key,
};
use kv_values::rows::DATABASES;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::database::check_current;
use super::large_messages::{self, LargeMessages};
use super::peer_stream::{self, CHUNKS_UNSENT, EncodedReply};
use super::submit::{job_bytes, slot_of};
use super::{
    COMMAND_TIMEOUT, LARGE_JOB_TIMEOUT, LARGE_REQUESTS_FACTOR, Redis, check_size, job_batch_expiry, stopping, unknown,
};
use crate::peer_streams::combined;
use crate::requests::validate::{self, Violations};

/// Large enough for one largest element.
const EXECUTE_REQUEST_BYTES_MAX: usize = ENTRY_BYTES_MAX + (1 << 20);

/// Large enough for a job batch with the largest transaction that the frontend accepts.
const EVALUATE_REQUEST_BYTES_MAX: usize = REQUEST_BYTES_MAX + MESSAGE_BYTES_MAX;

/// Like the reply to a write, a reply up to this size is sent even if the memory account has no room.
const SMALL_REPLY_BYTES: usize = 4 << 10;

/// How often one attempt of an `Execute` sends its claim on the messages.
const CLAIM_COMMITS_MAX: usize = 6;

#[derive(Clone)]
struct Api {
    redis: Arc<Redis>,
    frontend: Arc<Frontend>,
}

/// Adds the client service and the peer service to `routes`.
#[must_use]
pub fn add(routes: Routes, redis: &Arc<Redis>, frontend: &Arc<Frontend>) -> Routes {
    let api = Api { redis: Arc::clone(redis), frontend: Arc::clone(frontend) };
    routes
        .add_service(LargeMessages(
            RedisServiceServer::new(api.clone()).max_decoding_message_size(EXECUTE_REQUEST_BYTES_MAX),
        ))
        .add_service(LargeMessages(
            RedisPeerServiceServer::new(api).max_decoding_message_size(EVALUATE_REQUEST_BYTES_MAX),
        ))
}

/// Validates a request, and returns its timeout.
fn check(request: &ExecuteRequest, cluster: &str, grpc: GrpcTimeout) -> Result<Duration, ServiceError> {
    let mut violations = Violations::default();
    if request.database >= DATABASES {
        violations.add("database", format!("is {}; the maximum is {}", request.database, DATABASES - 1));
    }
    if request.commands.is_empty() {
        violations.add("commands", "is empty");
    }
    violations.count("commands", request.commands.len());
    for (at, command) in request.commands.iter().enumerate() {
        match find(&command.words) {
            Ok(spec) if spec.name == "watch" => violations
                .add(format!("commands[{at}]"), "is WATCH, which requires a Redis connection: use a script instead"),
            Ok(_) => {}
            Err(CommandError::Error(why)) => violations.add(format!("commands[{at}]"), why),
            Err(CommandError::Abort(_) | CommandError::Defer | CommandError::Torn | CommandError::Unreadable) => {
                violations.add(format!("commands[{at}]"), "is not a valid command")
            }
        }
    }
    violations.finish(validate::header_of(&request.header), cluster, grpc)
}

impl Api {
    /// Charges jobs that have arrived. They are already in memory, so they are refused instead of waiting for room.
    fn charge(&self, class: Class, owner: Owner, bytes: usize) -> Result<Charge, ServiceError> {
        // A sender retries for as long as the node is overloaded, so jobs that can never fit get another error.
        check_size(bytes, self.redis.request_bytes.saturating_mul(LARGE_REQUESTS_FACTOR))?;
        let mut charge = self.redis.memory().charge(class, owner);
        if charge.try_overdraw(bytes) { Ok(charge) } else { Err(overloaded("the node's memory for Redis commands")) }
    }

    /// Runs a transaction, and returns its replies with their charge. If the replies to a read do not fit, they are
    /// dropped, and the read is repeated once their memory is reserved.
    async fn run(
        &self,
        caller: &Caller,
        address: Option<IpAddr>,
        owner: Owner,
        request: ExecuteRequest,
        grpc: GrpcTimeout,
    ) -> Result<(Vec<Reply>, Charge), ServiceError> {
        let redis = &self.redis;
        let shared = self.redis.shared();
        let timeout = check(&request, shared.cluster_id(), grpc)?;
        let until = Instant::now() + timeout;
        let ExecuteRequest { header, database, commands } = request;
        let is_maintenance = validate::header_of(&header).maintenance;
        let mut job = Job { commands, is_transaction: true, ..Job::default() };
        redis.authorize(caller, database, &mut job)?;
        redis.admit(caller, address, database, &mut job)?;
        let bytes = job_bytes(&job);
        let class = if bytes > LARGE_REQUEST_BYTES { Class::RedisLarge } else { Class::RedisRequests };
        let _request_charge = self.charge(class, owner, bytes)?;
        let writes = may_write(&job);
        let is_scan = only_scans(&job);
        let mut job_batch = JobBatch { jobs: vec![job], ..JobBatch::default() };
        let slot = slot_of(&job_batch);
        let mut name = None;
        if let Some(session) = header.and_then(|header| header.session) {
            // The idempotency key includes the user, so that one user cannot fetch another's stored responses.
            let user = match caller.permissions(shared.view.load().access(), now_ms)? {
                CallerPermissions::Bound(principal) => principal.mask,
                CallerPermissions::Free => Default::default(),
            };
            name = Some(job_batch_name(slot, &[&user, &session.client_id, &session.sequence.to_be_bytes()]));
        }
        if writes && name.is_some() {
            job_batch =
                JobBatch { name: name.clone(), is_repeat: true, expires: Some(job_batch_expiry(shared)), ..job_batch };
        }
        let shard = if is_scan {
            QueueShard::Unqueued
        } else {
            redis.shard(database, slot).map_or(QueueShard::NewDatabase, QueueShard::Shard)
        };
        let mut queue_id = ShardQueueId::new(database, shard);
        let slots = || job_batch.jobs.iter().flat_map(round::slots);
        if writes && slots().any(|other| other != slot) {
            queue_id = redis.submitter.contended_queue(database, slots()).unwrap_or(queue_id);
        }
        let job_batch = Arc::new(job_batch);
        let mut charge = redis.memory().charge(Class::Responses, owner);
        loop {
            let delivered =
                timeout_at(until, redis.submitter.deliver(queue_id, Arc::clone(&job_batch), until).boxed()).await;
            let answers = delivered.unwrap_or_else(|_| Err(deadline("propose", Outcome::Unknown)));
            let answers =
                answers.map_err(|error| if writes { error } else { redis.submitter.unapplied(queue_id, error) })?;
            let mut answer = answers
                .into_iter()
                .flatten()
                .next()
                .ok_or_else(|| internal("the job produced no response", Outcome::Unknown))?;
            let is_repeatable = !writes && answer.publications.is_empty();
            let messages = std::mem::take(&mut answer.publications);
            match name.as_ref().filter(|_| !messages.is_empty()) {
                Some(name) => self.publish_once(database, Arc::clone(&job_batch), name, messages, until).await?,
                None => self.frontend.publish(messages),
            }
            let bytes = answer.reply.bytes();
            if !charge.try_overdraw(bytes) && is_repeatable && bytes > SMALL_REPLY_BYTES {
                drop(answer);
                let reserved = timeout_at(until, charge.resize(bytes)).await;
                reserved.map_err(|_| overloaded("the node's memory for unread responses"))?;
                continue;
            }
            charge.set(bytes);
            if let Some(job) = job_batch.jobs.first().filter(|_| !is_maintenance) {
                redis.submitter.record_query(database, job, &answer, &|| address.map(|address| address.to_string()));
            }
            return Ok((replies(answer.reply)?, charge));
        }
    }

    /// Publishes the messages of a request unless another of its attempts has claimed them. They are published at
    /// most once: they are lost if this node stops after its claim has committed, or never learns that it has.
    async fn publish_once(
        &self,
        database: u32,
        job_batch: Arc<JobBatch>,
        name: &Bytes,
        messages: Vec<Publication>,
        until: Instant,
    ) -> Result<(), ServiceError> {
        let Self { redis, frontend } = self.clone();
        let name = name.clone();
        let (done, published) = oneshot::channel();
        // A claim that commits must be followed by its messages, even if the client has stopped waiting.
        self.redis.tasks.spawn(async move {
            drop(done.send(match claim_messages(&redis, database, job_batch, &name, until).await {
                Ok(false) => Ok(()),
                Err(error) if !refuses_all_claims(&error) => Err(unknown(&error)),
                Ok(true) | Err(_) => {
                    frontend.publish(messages);
                    Ok(())
                }
            }));
        });
        let published = timeout_at(until, published).await.ok().and_then(Result::ok);
        published.unwrap_or_else(|| Err(deadline("propose", Outcome::Unknown)))
    }
}

/// Returns whether this attempt of a request has won the claim on its messages.
async fn claim_messages(
    redis: &Redis,
    database: u32,
    job_batch: Arc<JobBatch>,
    name: &Bytes,
    until: Instant,
) -> Result<bool, ServiceError> {
    let mut database =
        redis.databases.open(database, &[job_batch], until.max(Instant::now() + COMMAND_TIMEOUT)).await?;
    let token = Bytes::copy_from_slice(&rand::random::<u128>().to_be_bytes());
    // The claim must last as long as the stored responses, which hold the messages.
    let retention_ms =
        Limit::TimeoutMultipleMs.of(REPLY_RETENTION_MS) + Limit::TimeoutMultipleMs.of(JOB_BATCH_LIFETIME_MS);
    let mut expires = redis.shared().clock.millis_or_wall() + retention_ms;
    let mut may_have_committed = false;
    for _ in 0..CLAIM_COMMITS_MAX {
        database.until = database.until.max(Instant::now() + COMMAND_TIMEOUT);
        let committed = database.commit(publication_claim(name, token.clone(), expires)).await;
        match committed {
            // The timestamps of the shard are ahead of the clocks, so the claim has expired at once.
            Ok(Some(commit)) if commit.millis() >= expires => expires = commit.millis() + retention_ms,
            Ok(Some(_)) => return Ok(true),
            Ok(None) if may_have_committed => {
                let claim = database.get(&publication_claim_key(name)).await.map_err(|error| unknown(&error))?;
                return Ok(claim.is_some_and(|claim| claim.value == token));
            }
            Ok(None) => return Ok(false),
            // A read alone would not settle the outcome, because the claim could commit after it.
            Err(error) if error.outcome() == Outcome::Unknown => may_have_committed = true,
            Err(error) if may_have_committed && !refuses_all_claims(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Err(deadline("propose", Outcome::Unknown))
}

/// Returns whether a database that cannot store a claim has refused it, as a standby does. It still delivers messages.
fn refuses_all_claims(error: &ServiceError) -> bool {
    matches!(error, ServiceError::ReadOnly { .. } | ServiceError::KeyspaceClosed { .. })
        || error.outcome() == Outcome::NotApplied && !error.retry().helps()
}

/// Unpacks a transaction's replies. Any reply other than an array means that the transaction was not applied.
fn replies(reply: Reply) -> Result<Vec<Reply>, ServiceError> {
    if let Reply::Array(replies) = reply {
        return Ok(replies);
    }
    let why = if let Reply::Error(why) = reply { why.into_owned() } else { String::new() };
    Err(if error_code(&why) == Some("NOPERM") {
        ServiceError::PermissionDenied { who: "the caller".to_owned(), what: format!("run these commands: {why}") }
    } else if is_temporary_error(&why) {
        not_ready(why, NO_LEADER_RETRY)
    } else {
        refused(why)
    })
}

#[tonic::async_trait]
impl RedisService for Api {
    async fn execute(&self, request: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let grpc = grpc_timeout(request.metadata().get("grpc-timeout").map(|value| value.as_encoded_bytes()));
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        let (address, database) = (Peer::ip(request.extensions().get()), request.get_ref().database);
        let owner = self.redis.owner(database, request.extensions().get::<Peer>().map_or(0, Peer::client));
        let (replies, charge) =
            self.run(&caller, address, owner, request.into_inner(), grpc).await.inspect_err(|error| {
                if matches!(error, ServiceError::PermissionDenied { .. }) {
                    self.redis.audit_denial(&caller, address, database, "exec", &error.to_string());
                }
            })?;
        let mut response = large_messages::response(charge.bytes(), || ExecuteResponse {
            replies: replies.into_iter().map(Into::into).collect(),
        });
        response.extensions_mut().insert(Arc::new(charge));
        Ok(response)
    }
}

impl Api {
    /// Evaluates a job batch that another node has sent. Returns its responses with their charge.
    async fn evaluate_forwarded(
        &self,
        request: EvaluateRequest,
    ) -> Result<(Vec<Option<JobResponse>>, Charge), ServiceError> {
        let EvaluateRequest { database, shard_id, jobs, bundle: name, is_repeat, timeout_ms, expires_ms } = request;
        if database >= DATABASES || !kv_values::round::is_job_batch_name(&name) {
            return Err(ServiceError::invalid(
                "bundle",
                "is not a valid job batch name, or the database is out of range",
            ));
        }
        // A round would refuse these jobs too, but together with those of other nodes.
        check_current(self.redis.shared(), database, &jobs)?;
        let bytes = jobs.iter().map(job_bytes).sum();
        let owner = self.redis.owner(database, 0);
        let _charge = if bytes > LARGE_REQUEST_BYTES {
            self.charge(Class::RedisForwarded, owner, bytes)?
        } else {
            // Small commands never wait. Their sender has admitted them, and sends one batch per queue at a time.
            let mut charge = self.redis.memory().charge(Class::RedisRequests, owner);
            charge.set(bytes);
            charge
        };
        let until = Instant::now() + Duration::from_millis(timeout_ms.into());
        let queue_id = ShardQueueId::new(database, QueueShard::from_wire(shard_id));
        let shared = self.redis.shared();
        if let Some(shard) = queue_id.shard.id().and_then(|shard| shared.view.load().shard(shard).cloned()) {
            // Wait out an election, which a sender without a replica cannot observe. The executor redirects to its winner.
            let header = RequestHeader { wrong_node: WrongNode::Redirect.into(), ..RequestHeader::default() };
            shared.locator.route(&mut LeaderSearch::new(until, Vec::new()), &header, &shard, 0).await;
        }
        let expires = if expires_ms == 0 { job_batch_expiry(shared) } else { expires_ms };
        let job_batch = JobBatch { jobs, name: Some(name), is_repeat, expires: Some(expires) };
        let answers =
            timeout_at(until + LARGE_JOB_TIMEOUT, self.redis.executor.evaluate(queue_id, Arc::new(job_batch), until))
                .await;
        let answers = answers.map_err(|_| deadline("propose", Outcome::Unknown))??;
        // The batch may have written, so its replies cannot be dropped. The limits of a round bound them.
        let mut charge = self.redis.memory().charge(Class::ForwardedResponses, owner);
        charge.set(answers.iter().flatten().map(|answer| answer.reply.bytes()).sum());
        Ok((answers, charge))
    }

    async fn evaluate_encoded(self, request: EvaluateRequest) -> EncodedReply {
        let (answers, charge) = self.evaluate_forwarded(request).await?;
        Ok((large_messages::convert(charge.bytes(), || to_response(answers).encode_to_vec().into()), charge))
    }
}

fn to_response(answers: Vec<Option<JobResponse>>) -> EvaluateResponse {
    EvaluateResponse { answers: answers.into_iter().map(JobResponse::to_pb).collect() }
}

#[tonic::async_trait]
impl RedisPeerService for Api {
    type EvaluateStreamStream = BoxStream<'static, Result<EvaluateStreamResponse, Status>>;

    async fn evaluate(&self, request: Request<EvaluateRequest>) -> Result<Response<EvaluateResponse>, Status> {
        let (answers, charge) = self.evaluate_forwarded(request.into_inner()).await?;
        let mut response = large_messages::response(charge.bytes(), || to_response(answers));
        response.extensions_mut().insert(Arc::new(charge));
        Ok(response)
    }

    async fn evaluate_stream(
        &self,
        request: Request<Streaming<EvaluateStreamRequest>>,
    ) -> Result<Response<Self::EvaluateStreamStream>, Status> {
        if self.redis.tasks.stop.is_cancelled() {
            return Err(stopping().into());
        }
        let is_node = request.extensions().get() == Some(&Caller::Node);
        let shared = Arc::clone(self.redis.shared());
        // A stream without a node's certificate ends once the cluster requires authentication.
        let calls =
            request.into_inner().take_while(move |_| ready(is_node || !shared.view.load().access().is_required()));
        let api = self.clone();
        let evaluate = move |request| api.clone().evaluate_encoded(request).boxed();
        let (chunks, unsent) = mpsc::channel(CHUNKS_UNSENT);
        let (ended, error) = oneshot::channel();
        self.redis.tasks.spawn(async move { drop(ended.send(peer_stream::serve(calls, chunks, evaluate).await)) });
        let error =
            error.into_stream().filter_map(|error| ready(error.ok().flatten().map(malformed::documented).map(Err)));
        Ok(Response::new(combined(ReceiverStream::new(unsent)).map(Ok).chain(error).boxed()))
    }

    async fn relay(&self, request: Request<RelayRequest>) -> Result<Response<RelayResponse>, Status> {
        Ok(Response::new(self.frontend.handle_relay(request.into_inner()).await))
    }
}
