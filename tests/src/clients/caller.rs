//! Sends the calls of a history through kv-client, through the client of another language, or as plain unary gRPC.
//!
//! Invariants: an outcome is `NotApplied` only if that of every attempt was; all attempts of a unary write have the
//! same session and sequence.
//!
//! Not here: the choice of calls (load); the requests of kv-client (`kv_workloads::calls`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_checkers::history::{Call, Entry, Mode, Outcome, Versioned};
use kv_client::Keyspace;
use kv_proto::errors::{self, ServiceError};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation as Write;
use kv_workloads::calls::{self, increment_values, text};
use kv_workloads::recorder::Recorder;
use tokio::time::sleep;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::clients::language::Language;
use crate::clients::secured::{LoadService, load_service};

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Covers all attempts of a unary call.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause before a retry, unless a hint names the node to try next.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// After this many calls a caller moves to the next node, so that every node gets requests.
const CALLS_PER_NODE: u64 = 100;
/// The entries in a page of a scan.
const PAGE_SIZE: u16 = 200;

/// A client for one keyspace.
#[derive(Debug)]
pub enum Caller {
    /// kv-client.
    Client(Keyspace),
    /// The generated gRPC client, with one call at a time.
    Unary(Unary),
    /// The client of another language, and the name of the keyspace.
    Language(Arc<Language>, String),
}

/// Sends unary calls to one node, and moves to the next after a failure or [`CALLS_PER_NODE`] calls.
#[derive(Debug)]
pub struct Unary {
    nodes: Arc<Nodes>,
    keyspace: String,
    wrong_node: pb::WrongNode,
    client_id: Bytes,
    sequence: AtomicU64,
    calls: AtomicU64,
    /// The index of the current node.
    node: AtomicUsize,
}

/// The addresses of the nodes, and the connections that callers share.
#[derive(Debug)]
pub struct Nodes {
    endpoints: Vec<String>,
    /// The highest version in any response.
    seen: AtomicU64,
    channels: Mutex<HashMap<String, LoadService>>,
}

impl Caller {
    /// A caller that uses kv-client.
    #[must_use]
    pub fn client(keyspace: Keyspace) -> Self {
        Self::Client(keyspace)
    }

    /// A caller that sends unary calls, first to the node with this index. `wrong_node` selects whether a node forwards
    /// a call for another node or redirects the caller.
    #[must_use]
    pub fn unary(nodes: Arc<Nodes>, node: usize, keyspace: &str, wrong_node: pb::WrongNode) -> Self {
        Self::Unary(Unary {
            nodes,
            keyspace: keyspace.to_owned(),
            wrong_node,
            client_id: Bytes::copy_from_slice(&rand::random::<u128>().to_be_bytes()),
            sequence: AtomicU64::new(1),
            calls: AtomicU64::new(0),
            node: AtomicUsize::new(node),
        })
    }

    /// Sends a call and returns its outcome.
    pub async fn call(&self, call: &Call) -> Outcome {
        match self {
            Self::Client(keyspace) => calls::send(keyspace, call, PAGE_SIZE.into()).await,
            Self::Unary(unary) => unary.call(call).await,
            Self::Language(language, keyspace) => language.call(keyspace, call).await,
        }
    }

    /// Sends a call, and records it as an operation of this process.
    pub async fn record(&self, recorder: &Recorder, process: u64, call: &Call) -> Outcome {
        recorder.record(process, call, self.call(call)).await
    }
}

impl Unary {
    async fn call(&self, call: &Call) -> Outcome {
        if matches!(call, Call::Scan { .. }) {
            return self.scan(call).await;
        }
        let header = self.header(call.is_write());
        self.send_with_retries(call, &header, Bytes::new()).await.outcome
    }

    fn header(&self, write: bool) -> pb::RequestHeader {
        // Calls are sequential, so every earlier one has finished.
        let session = write.then(|| {
            let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
            pb::Session { client_id: self.client_id.clone(), sequence, lowest_unfinished: sequence }
        });
        pb::RequestHeader {
            keyspace: self.keyspace.clone(),
            timeout_ms: u32::try_from(ATTEMPT_TIMEOUT.as_millis()).unwrap_or(u32::MAX),
            wrong_node: self.wrong_node.into(),
            session,
            seen_timestamp: self.nodes.seen.load(Ordering::Relaxed),
            ..pb::RequestHeader::default()
        }
    }

    /// Retries until there is a response or the time is up. A retry goes to the hinted node, or else to the next one.
    async fn send_with_retries(&self, call: &Call, header: &pb::RequestHeader, cursor: Bytes) -> Response {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let (mut hinted, mut unknown, mut reason) = (None, false, String::new());
        if self.calls.fetch_add(1, Ordering::Relaxed).is_multiple_of(CALLS_PER_NODE) {
            self.node.fetch_add(1, Ordering::Relaxed);
        }
        while Instant::now() < deadline {
            let address = hinted.take().unwrap_or_else(|| self.nodes.address(self.node.load(Ordering::Relaxed)));
            let error = match self.nodes.service(&address) {
                Err(error) => {
                    reason = error;
                    self.node.fetch_add(1, Ordering::Relaxed);
                    sleep(RETRY_BACKOFF).await;
                    continue;
                }
                Ok(mut service) => match attempt(&mut service, call, header.clone(), cursor.clone()).await {
                    Ok(response) => {
                        self.nodes.seen.fetch_max(response.outcome.latest(), Ordering::Relaxed);
                        return response;
                    }
                    Err(status) => ServiceError::from_status(&status),
                },
            };
            unknown |= error.outcome() == errors::Outcome::Unknown;
            reason = error.to_string();
            hinted = leader(&error).filter(|hint| *hint != address);
            if hinted.is_none() {
                self.node.fetch_add(1, Ordering::Relaxed);
            }
            match error.retry_after() {
                _ if hinted.is_some() => {}
                None if !is_retryable(&error) => break,
                delay => sleep(delay.unwrap_or(RETRY_BACKOFF)).await,
            }
        }
        let stated = if unknown { errors::Outcome::Unknown } else { errors::Outcome::NotApplied };
        calls::failure(stated, reason).into()
    }

    /// Reads all pages. The nodes route each page to its shard.
    async fn scan(&self, call: &Call) -> Outcome {
        let (mut cursor, mut entries) = (Bytes::new(), vec![]);
        loop {
            let page = self.send_with_retries(call, &self.header(false), cursor).await;
            let Outcome::Listed { entries: found } = page.outcome else { return page.outcome };
            entries.extend(found);
            cursor = page.cursor;
            if cursor.is_empty() {
                return Outcome::Listed { entries };
            }
        }
    }
}

impl Nodes {
    /// Connections are opened on first use.
    #[must_use]
    pub fn new(endpoints: Vec<String>) -> Self {
        Self { endpoints, seen: AtomicU64::new(0), channels: Mutex::default() }
    }

    fn address(&self, node: usize) -> String {
        self.endpoints.get(node % self.endpoints.len().max(1)).cloned().unwrap_or_default()
    }

    fn service(&self, address: &str) -> Result<LoadService, String> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(service) = channels.get(address) {
            return Ok(service.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
        let endpoint =
            endpoint.connect_timeout(Duration::from_secs(1)).timeout(ATTEMPT_TIMEOUT + Duration::from_millis(500));
        let service = load_service(address, endpoint.connect_lazy());
        channels.insert(address.to_owned(), service.clone());
        Ok(service)
    }
}

/// The outcome of one request, and the cursor of the next page.
struct Response {
    outcome: Outcome,
    cursor: Bytes,
}

impl From<Outcome> for Response {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, cursor: Bytes::new() }
    }
}

async fn attempt(
    service: &mut LoadService,
    call: &Call,
    header: pb::RequestHeader,
    cursor: Bytes,
) -> Result<Response, Status> {
    let header = Some(header);
    let key = |key: &str| Bytes::copy_from_slice(key.as_bytes());
    let outcome = match call {
        Call::Read { key: name, mode } => {
            let request = pb::GetRequest { header, key: key(name), read: read_options(*mode) };
            Outcome::Found { entry: service.get(request).await?.into_inner().entry.map(versioned) }
        }
        Call::ReadMany { keys, mode } => {
            let keys = keys.iter().map(|name| key(name)).collect();
            let request = pb::BatchGetRequest { header, keys, read: read_options(*mode) };
            let entries = service.batch_get(request).await?.into_inner().entries;
            Outcome::Listed { entries: entries.into_iter().map(entry).collect() }
        }
        Call::Scan { prefix, mode } => {
            let (prefix, read) = (key(prefix), read_options(*mode));
            let request = pb::ScanRequest {
                header,
                prefix,
                page_size: PAGE_SIZE.into(),
                cursor,
                read,
                ..pb::ScanRequest::default()
            };
            let response = service.scan(request).await?.into_inner();
            let entries = response.entries.into_iter().map(entry).collect();
            return Ok(Response { outcome: Outcome::Listed { entries }, cursor: response.cursor });
        }
        Call::Write { key: name, value } => {
            let request = pb::PutRequest { header, key: key(name), value: key(value), ..Default::default() };
            Outcome::Written { version: service.put(request).await?.into_inner().commit_timestamp }
        }
        Call::Delete { key: name } => {
            let request = pb::DeleteRequest { header, key: key(name) };
            Outcome::Written { version: service.delete(request).await?.into_inner().commit_timestamp }
        }
        Call::CompareAndSet { key: name, expect, set } => {
            compare_and_set(service, header, name, expect.as_deref(), set).await?
        }
        Call::Increment { key: name, from } => {
            let (expect, set) = increment_values(*from);
            compare_and_set(service, header, name, expect.as_deref(), &set).await?
        }
        Call::WriteMany { entries } => {
            let put = |(name, value): &(String, String)| pb::WriteOperation {
                operation: Some(Write::Put(pb::PutOperation {
                    key: key(name),
                    value: key(value),
                    ..Default::default()
                })),
            };
            let operations = entries.iter().map(put).collect();
            let request = pb::BatchWriteRequest { header, conditions: vec![], operations };
            Outcome::Written { version: service.batch_write(request).await?.into_inner().commit_timestamp }
        }
    };
    Ok(outcome.into())
}

async fn compare_and_set(
    service: &mut LoadService,
    header: Option<pb::RequestHeader>,
    key: &str,
    expect: Option<&str>,
    set: &str,
) -> Result<Outcome, Status> {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let expected = expect.map_or(Expected::Exists(false), |value| Expected::Value(bytes(value)));
    let condition = Some(pb::Condition { key: bytes(key), expected: Some(expected) });
    let request = pb::CompareAndSetRequest { header, condition, new_value: Some(bytes(set)), ..Default::default() };
    let response = service.compare_and_set(request).await?.into_inner();
    Ok(if response.succeeded {
        Outcome::Written { version: response.commit_timestamp }
    } else {
        Outcome::Refused { current: response.current.map(versioned) }
    })
}

fn read_options(mode: Mode) -> Option<pb::ReadOptions> {
    let (consistency, max_staleness_ms, snapshot_timestamp) = match mode {
        Mode::Linearizable => (pb::Consistency::Linearizable, 0, 0),
        Mode::Lease => (pb::Consistency::Lease, 0, 0),
        Mode::Stale { max_ms } => (pb::Consistency::Stale, max_ms, 0),
        Mode::Snapshot { at } => (pb::Consistency::Snapshot, 0, at),
    };
    Some(pb::ReadOptions {
        consistency: consistency.into(),
        max_staleness_ms,
        snapshot_timestamp,
        tracks_absence: false,
    })
}

fn versioned(entry: pb::KeyValue) -> Versioned {
    Versioned { value: text(&entry.value), version: entry.commit_timestamp }
}

fn entry(entry: pb::KeyValue) -> Entry {
    Entry { key: text(&entry.key), value: text(&entry.value), version: entry.commit_timestamp }
}

/// The address of the leader that an error names.
fn leader(error: &ServiceError) -> Option<String> {
    let shard = error.route_hint()?.shard.as_ref()?;
    let leader = shard.replicas.iter().find(|replica| replica.node_id == shard.leader_node_id)?;
    Some(leader.address.clone())
}

/// Whether a retry with the same session may succeed.
fn is_retryable(error: &ServiceError) -> bool {
    matches!(
        error,
        ServiceError::NotLeader { .. }
            | ServiceError::StaleRoute { .. }
            | ServiceError::ShardNotFound { .. }
            | ServiceError::DeadlineExceeded { .. }
            | ServiceError::Foreign { .. }
    )
}
