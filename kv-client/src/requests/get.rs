//! The builder of a request that reads one key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;

use crate::data::{Consistency, Data, Entry, TimeToLive};
use crate::error::Result;
use crate::execute::{Kind, Operation, Target};
use crate::scope::Scope;
use kv_proto::pb::v1::pipeline_call::Request;

/// Reads a key; awaiting it gives `Option<Entry>`.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use std::time::Duration;
/// use kv_client::Consistency;
///
/// let fresh = client.get("user:1").await?;
/// let recent = client.get("user:1").consistency(Consistency::Stale { max: Duration::from_secs(1) }).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct Get {
    scope: Arc<Scope>,
    key: Bytes,
    consistency: Consistency,
    timeout: Option<Duration>,
    /// The `reserve` field of [`pb::RequestHeader`].
    reserve: u64,
}

impl Get {
    pub(crate) fn new(scope: &Arc<Scope>, key: Data) -> Self {
        Self { scope: scope.clone(), key: key.0, consistency: Consistency::default(), timeout: None, reserve: 0 }
    }

    /// Sets the consistency level. The default is linearizable.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Reserves the key for a retried transaction.
    pub(super) fn reserve(mut self, reserve: u64) -> Self {
        self.reserve = reserve;
        self
    }

    async fn run(self) -> Result<Option<Entry>> {
        Ok(self.read().await?.map(Entry::from))
    }

    /// Reads the key together with its remaining TTL.
    ///
    /// ```no_run
    /// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
    /// if let Some((entry, ttl)) = client.get("session/7").with_ttl().await? {
    ///     println!("{:?} exists {ttl:?}", entry.value);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If the request fails.
    pub async fn with_ttl(self) -> Result<Option<(Entry, TimeToLive)>> {
        Ok(self.read().await?.map(TimeToLive::beside))
    }

    pub(super) async fn read(self) -> Result<Option<pb::KeyValue>> {
        let scope = &self.scope;
        let read = self.consistency.to_pb();
        let message = |header| {
            let header = Some(pb::RequestHeader { reserve: self.reserve, ..header });
            Request::Get(pb::GetRequest { header, key: self.key.clone(), read: Some(read) })
        };
        let operation = Operation {
            target: Target::Key(&self.key),
            kind: Kind::reading(self.consistency),
            deadline: scope.deadline(self.timeout),
            message: &message,
        };
        let answer = scope.execute(operation).await?;
        Ok(super::response!(answer.response, Get)?.entry)
    }
}

super::request!(Get -> Option<Entry>);
