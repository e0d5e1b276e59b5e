//! Makes the gRPC calls of one HTTP request to the local node, with the request's credentials and deadline.
//!
//! Invariants: all attempts of a write share one session, so the write survives a leader election and is applied once;
//! a failed write has an unknown outcome if any attempt had one.
//!
//! Not here: finding a shard's leader, which the node does.

mod idempotency;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, HeaderValue};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use kv_client::Trace;
use kv_client::latest::{LocalRetry, RetryPolicy, WriteSequencer};
use kv_memory::{Account, Charge, Class, Owner};
use kv_net::http::RepeatedRead;
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::pb::etcd::shard;
use kv_proto::pb::v1::{
    EtcdRequest, PipelineCall, PipelineRequest, PipelineResponse, RequestHeader, pipeline_call, pipeline_reply,
};
use kv_proto::rpc::Rpc;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use self::idempotency::WriteSession;
use crate::barrier::Barriers;
use crate::problem::Problem;
use crate::url;

/// The default timeout of a request, long enough for several elections.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of the first attempt, which bounds the wait for a hung node. It doubles with each retry.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Overload and internal errors go straight to the HTTP client, instead of keeping it waiting.
const RETRY_POLICY: RetryPolicy = RetryPolicy {
    backoff: Duration::from_millis(50),
    attempt_time_min: Duration::from_millis(50),
    fails_fast: |error, _| matches!(error.code(), Code::ResourceExhausted | Code::Internal),
};

/// The encoding or rendering of a large response.
pub type EncodingJob = Box<dyn FnOnce() + Send>;

/// The gRPC services of a node; messages are encoded.
#[tonic::async_trait]
pub trait Node: Send + Sync {
    /// A call with one response.
    async fn call(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Status>;

    /// A stream that begins with one request, and ends when it is dropped.
    async fn stream(
        &self,
        path: &'static str,
        request: Request<Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status>;

    /// Returns the text of `/metrics`. The caller checks the observe permission.
    async fn metrics(&self) -> Result<String, String> {
        Err("the node exports no metrics".to_owned())
    }

    /// Runs a job that encodes about `bytes` off the async threads, in its tenant's turn. A stopping node drops the job.
    async fn encode(&self, _tenant: u32, _bytes: usize, job: EncodingJob) {
        job();
    }

    /// Compresses a response body, or returns `None` if it is to be sent as it is.
    async fn gzip(&self, _body: &[u8]) -> Option<Vec<u8>> {
        None
    }

    /// Returns whether a keyspace holds the rows of a Redis database under another name.
    fn is_redis_copy(&self, _keyspace: &str) -> bool {
        false
    }

    /// Returns the owner of the memory of a request with these extensions. `keyspace` is the one that its path names.
    fn owner(&self, _extensions: &Extensions, _keyspace: Option<&str>) -> Owner {
        Owner::default()
    }

    /// Returns whether the node accepts requests with this `Host` name.
    fn answers_to(&self, host: &str) -> bool;
}

/// The large body of a read, which is not encoded yet. As an extension of a response, it replaces the empty body.
#[derive(Clone)]
pub(crate) struct DeferredBody {
    /// The estimated size.
    pub(crate) bytes: usize,
    /// Returns the body.
    pub(crate) encode: Arc<dyn Fn() -> Bytes + Send + Sync>,
}

/// The state that all HTTP requests share.
pub(crate) struct Shared {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) memory: Account,
    pub(crate) barriers: Barriers,
    /// Counts the administrative changes made through this node. Each one invalidates cached cluster state.
    pub(crate) changes: AtomicU64,
    sequencer: Arc<WriteSequencer>,
}

impl Shared {
    pub(crate) fn new(node: Arc<dyn Node>, memory: Account) -> Self {
        Self {
            node,
            memory,
            barriers: Barriers::default(),
            changes: AtomicU64::new(0),
            sequencer: WriteSequencer::new(),
        }
    }
}

/// One HTTP request.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) shared: Arc<Shared>,
    pub(crate) head: Parts,
    pub(crate) deadline: Instant,
    pub(crate) trace: Trace,
    /// Whether changes are dry runs.
    pub(crate) is_dry: bool,
    /// The raw body, if it is not JSON.
    pub(crate) bare: Option<Bytes>,
    pub(crate) reservation: Arc<Mutex<Reservation>>,
}

/// The memory that a running read has for its response.
#[derive(Default)]
pub(crate) struct Reservation {
    pub(crate) charge: Option<Charge>,
    /// Set if the read has given up. It runs again with this much memory.
    pub(crate) needed_bytes: Option<usize>,
    /// Whether the read has run before.
    pub(crate) is_repeated: bool,
}

/// Encodes a request about keys, given its header.
type Encode<'a> = &'a (dyn Fn(Option<RequestHeader>) -> Vec<u8> + Sync);

impl Call {
    pub(crate) fn new(shared: Arc<Shared>, head: Parts) -> Self {
        let parent = head.headers.get("traceparent").and_then(|text| Trace::from_traceparent(text.to_str().ok()?));
        Self {
            shared,
            head,
            deadline: Instant::now() + TIMEOUT,
            trace: parent.unwrap_or_default(),
            is_dry: false,
            bare: None,
            reservation: Arc::default(),
        }
    }

    /// Returns a header. A header that is not text counts as empty, not as absent.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).map(|value| value.to_str().unwrap_or_default().trim())
    }

    pub(crate) fn reservation(&self) -> MutexGuard<'_, Reservation> {
        self.reservation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an empty charge for memory of this request.
    pub(crate) fn charge(&self, class: Class) -> Charge {
        self.shared.memory.charge(class, self.owner())
    }

    /// Returns the tenant and the connection that this request serves.
    pub(crate) fn owner(&self) -> Owner {
        let keyspace = self.head.uri.path().strip_prefix("/v1/keyspaces/").and_then(|rest| rest.split('/').next());
        let keyspace = keyspace.and_then(|name| String::from_utf8(url::decode(name)).ok());
        self.shared.node.owner(&self.head.extensions, keyspace.as_deref())
    }

    /// Ends a request of many steps at its deadline. Each step would otherwise still get a minimal timeout.
    pub(crate) fn check_deadline(&self) -> Result<(), Problem> {
        if Instant::now() >= self.deadline {
            return Err(
                ServiceError::DeadlineExceeded { stage: "read".to_owned(), outcome: Outcome::NotApplied }.into()
            );
        }
        Ok(())
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
    }

    /// Builds a gRPC request. Only the credentials are passed on, because nodes trust some other headers.
    fn request(&self, message: Vec<u8>, is_dry: bool) -> Request<Bytes> {
        let mut headers =
            HeaderMap::from_iter(self.head.headers.get(AUTHORIZATION).map(|shown| (AUTHORIZATION, shown.clone())));
        if is_dry {
            headers.insert("kv-dry-run", HeaderValue::from_static("1"));
        }
        Request::from_parts(MetadataMap::from_headers(headers), self.head.extensions.clone(), message.into())
    }

    /// Makes a read-only administrative call.
    pub(crate) async fn ask<M: Rpc>(&self, message: M) -> Result<M::Response, Problem> {
        decode(self.once(M::PATH, message.encode_to_vec(), false).await?)
    }

    /// Makes an administrative change, or its dry run.
    pub(crate) async fn change<M: Rpc>(&self, message: M) -> Result<M::Response, Problem> {
        decode(self.once(M::PATH, message.encode_to_vec(), true).await?)
    }

    async fn once(&self, path: &'static str, message: Vec<u8>, is_change: bool) -> Result<Bytes, Problem> {
        let mut request = self.request(message, is_change && self.is_dry);
        let changes = is_change && !self.is_dry;
        request.set_timeout(self.left());
        let answer = self.shared.node.call(path, request).await.map_err(|status| {
            let failure = Explained::from_status(&status);
            let outcome = if changes { failure.error.outcome() } else { Outcome::NotApplied };
            Problem::of(failure, outcome)
        })?;
        self.shared.changes.fetch_add(changes.into(), Ordering::Relaxed);
        Ok(answer)
    }

    /// Begins a stream.
    pub(crate) async fn stream<M: Rpc>(&self, first: M) -> Result<BoxStream<'static, Result<Bytes, Status>>, Problem> {
        let begun = self.shared.node.stream(M::PATH, self.request(first.encode_to_vec(), false)).await;
        begun.map_err(|status| Problem::of(Explained::from_status(&status), Outcome::NotApplied))
    }

    /// Reads keys.
    pub(crate) async fn read<M: Rpc>(
        &self,
        keyspace: &str,
        message: impl Fn(Option<RequestHeader>) -> M + Sync,
    ) -> Result<M::Response, Problem> {
        decode(self.attempts(M::PATH, keyspace, &|header| message(header).encode_to_vec(), false).await?)
    }

    /// Makes a call that only reads to the shard of an etcd keyspace. Only a pipeline carries such calls.
    pub(crate) async fn read_etcd(&self, keyspace: &str, call: shard::Call) -> Result<shard::Reply, Problem> {
        let encode = |header| {
            let request = pipeline_call::Request::Etcd(EtcdRequest { header, call: Some(Box::new(call.clone())) });
            PipelineRequest { calls: vec![PipelineCall { id: 1, request: Some(request) }], ..Default::default() }
                .encode_to_vec()
        };
        decode(self.attempts(PipelineRequest::PATH, keyspace, &encode, false).await?)
    }

    /// Makes one attempt. The result of a pipeline is the reply to its etcd call.
    async fn attempt(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Explained> {
        let explain = |status| Explained::from_status(&status);
        if path != PipelineRequest::PATH {
            return self.shared.node.call(path, request).await.map_err(explain);
        }
        let mut responses = self.shared.node.stream(path, request).await.map_err(explain)?;
        while let Some(Ok(mut message)) =
            responses.next().await.transpose().map_err(explain)?.map(PipelineResponse::decode)
        {
            match message.replies.pop().and_then(|reply| reply.response) {
                Some(pipeline_reply::Response::Etcd(found)) => {
                    return Ok(found.reply.unwrap_or_default().encode_to_vec().into());
                }
                Some(pipeline_reply::Response::Failure(failure)) => return Err(Explained::from_failure(failure)),
                Some(_) => break,
                None => {}
            }
        }
        Err(explain(Status::unavailable("the node did not reply to the etcd call")))
    }

    /// Returns whether a keyspace is a Redis database or a copy of one.
    pub(crate) fn holds_redis_rows(&self, keyspace: &str) -> bool {
        kv_proto::redis_rows::database(keyspace).is_some() || self.shared.node.is_redis_copy(keyspace)
    }

    /// Writes keys.
    pub(crate) async fn write<M: Rpc>(
        &self,
        keyspace: &str,
        message: impl Fn(Option<RequestHeader>) -> M + Sync,
    ) -> Result<M::Response, Problem> {
        decode(self.attempts(M::PATH, keyspace, &|header| message(header).encode_to_vec(), true).await?)
    }

    async fn attempts(
        &self,
        path: &'static str,
        keyspace: &str,
        encode: Encode<'_>,
        is_write: bool,
    ) -> Result<Bytes, Problem> {
        let mut session = match self.header("idempotency-key") {
            _ if !is_write => None,
            Some(key) => Some(WriteSession::of_key(key, &[path.as_bytes(), &encode(None)])?),
            None => Some(WriteSession::Own(self.shared.sequencer.begin())),
        };
        let mut retry = LocalRetry::new(RETRY_POLICY, is_write);
        let mut within = FIRST_ATTEMPT_TIMEOUT;
        let mut is_repeated = !is_write && self.reservation().is_repeated;
        loop {
            let header = RequestHeader {
                keyspace: keyspace.to_owned(),
                timeout_ms: self.left().min(within).as_millis() as u32,
                session: session.as_ref().map(WriteSession::session),
                trace: Some(Box::new(self.trace.into())),
                began: retry.began(),
                ..RequestHeader::default()
            };
            let began = Instant::now();
            let mut request = self.request(encode(Some(header)), false);
            if is_repeated {
                request.extensions_mut().insert(RepeatedRead);
            }
            let failure = match self.attempt(path, request).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            // A read that has spent its attempt waiting for memory may wait for the rest of its timeout too.
            let has_waited = failure.error.is_node_overload() && began.elapsed() > within / 2;
            if has_waited && !is_write && self.left() > FIRST_ATTEMPT_TIMEOUT / 2 {
                within = self.left();
                is_repeated = true;
                continue;
            }
            let renew_sequence =
                || session.as_mut().is_some_and(|session| session.renew_sequence(&self.shared.sequencer));
            let pause = retry.after_failure(&failure.error, self.left(), renew_sequence);
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            // After a long pause of the process, the shard may have forgotten the session.
            if pause.is_none() || Instant::now() >= self.deadline {
                let problem = Problem::of(failure, retry.outcome());
                let has_key = matches!(session, Some(WriteSession::OfKey(_)));
                return Err(if has_key { problem.with_idempotency_key() } else { problem });
            }
            within = within.saturating_mul(2);
        }
    }
}

/// Decodes the node's response.
pub(crate) fn decode<M: Message + Default>(answer: Bytes) -> Result<M, Problem> {
    M::decode(answer)
        .map_err(|error| ServiceError::Internal { why: error.to_string(), outcome: Outcome::Unknown }.into())
}
