//! Sends each call once and to one node, so that the checkers see that node's own response.
//!
//! Not here: routing and retries (kv-client); recording (recorder).

use std::time::Duration;

use bytes::Bytes;
use kv_checkers::history::{ApplyStatus, Outcome, Versioned};
use kv_net::dial::{Settings, dial};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status};

use crate::calls;

/// Longer than the latency of the slowest link.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Outlasts an election, but leaves some outcomes unknown.
const REQUEST_TIMEOUT_MS: u32 = 2_000;

/// A plain gRPC client of one keyspace on one node. Except for a batch, the node refuses a call for a shard that it
/// does not lead.
#[derive(Debug)]
pub struct NodeClient {
    address: String,
    keyspace: String,
    metadata: MetadataMap,
    service: Option<KvServiceClient<Channel>>,
}

impl NodeClient {
    /// Connects on first use. Every call carries the metadata.
    #[must_use]
    pub fn new(address: String, keyspace: &str, metadata: MetadataMap) -> Self {
        Self { address, keyspace: keyspace.to_owned(), metadata, service: None }
    }

    /// Sends one attempt of a batch. An abort, after which no attempt may apply the batch, is reported as a refusal.
    pub async fn batch(&mut self, session: &pb::Session, operations: Vec<pb::WriteOperation>) -> Outcome {
        let (session, wrong_node) = (Some(session.clone()), pb::WrongNode::Forward.into());
        let header = self.header().map(|header| pb::RequestHeader { session, wrong_node, ..header });
        let request = self.request(pb::BatchWriteRequest { header, operations, ..Default::default() });
        self.send(|mut service| async move {
            match service.batch_write(request).await {
                Ok(response) => Ok(Outcome::Written { version: response.into_inner().commit_timestamp }),
                Err(status) if matches!(ServiceError::from_status(&status), ServiceError::Yielded { .. }) => {
                    Ok(Outcome::Refused { current: None })
                }
                Err(status) => Err(status),
            }
        })
        .await
    }

    /// Writes a key, without a session.
    pub async fn put(&mut self, key: &str, value: &str) -> Outcome {
        let put = pb::PutRequest { header: self.header(), key: bytes(key), value: bytes(value), ..Default::default() };
        let request = self.request(put);
        self.send(|mut service| async move {
            Ok(Outcome::Written { version: service.put(request).await?.into_inner().commit_timestamp })
        })
        .await
    }

    /// Reads a key with the consistency `lease`.
    pub async fn lease_read(&mut self, key: &str) -> Outcome {
        let read = pb::ReadOptions { consistency: pb::Consistency::Lease.into(), ..Default::default() };
        let request = self.request(pb::GetRequest { header: self.header(), key: bytes(key), read: Some(read) });
        self.send(|mut service| async move {
            let entry = service.get(request).await?.into_inner().entry;
            let entry =
                entry.map(|entry| Versioned { value: calls::text(&entry.value), version: entry.commit_timestamp });
            Ok(Outcome::Found { entry })
        })
        .await
    }

    fn header(&self) -> Option<pb::RequestHeader> {
        Some(pb::RequestHeader {
            keyspace: self.keyspace.clone(),
            timeout_ms: REQUEST_TIMEOUT_MS,
            wrong_node: pb::WrongNode::Redirect.into(),
            ..pb::RequestHeader::default()
        })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), Extensions::default(), message)
    }

    async fn send<F>(&mut self, call: impl FnOnce(KvServiceClient<Channel>) -> F) -> Outcome
    where
        F: Future<Output = Result<Outcome, Status>>,
    {
        if self.service.is_none() {
            let settings = Settings { within: Some(CONNECT_TIMEOUT), ..Default::default() };
            self.service = dial(&self.address, settings).await.ok().map(KvServiceClient::new);
        }
        let Some(service) = self.service.clone() else {
            return Outcome::NotApplied { reason: "no connection".to_owned() };
        };
        let outcome = match timeout(Duration::from_millis(REQUEST_TIMEOUT_MS.into()), call(service)).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(status)) => {
                let error = ServiceError::from_status(&status);
                calls::failure(error.outcome(), error.to_string())
            }
            Err(_) => Outcome::Unknown { reason: "no answer".to_owned() },
        };
        if outcome.apply_status() == ApplyStatus::Unknown {
            // The connection may have stalled.
            self.service = None;
        }
        outcome
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
