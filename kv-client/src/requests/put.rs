//! The builder of a request that writes one key.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1 as pb;
use kv_proto::timestamp::Timestamp;

use super::expiry::{after, at, with};
use crate::data::Data;
use crate::error::Result;
use crate::scope::Scope;
use kv_proto::pb::v1::pipeline_call::Request;

/// Writes a key; awaiting it gives the key's new version. Applied exactly once, however often it is sent.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use std::time::Duration;
///
/// let version = client.put("user:1", "Ada").timeout(Duration::from_millis(500)).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct Put {
    scope: Arc<Scope>,
    key: Bytes,
    value: Bytes,
    expiry: Option<pb::Expiry>,
    timeout: Option<Duration>,
}

impl Put {
    pub(crate) fn new(scope: &Arc<Scope>, key: Data, value: Data) -> Self {
        Self { scope: scope.clone(), key: key.0, value: value.0, expiry: None, timeout: None }
    }

    /// Sets the key's TTL. A put without a TTL removes any earlier one.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.expiry = Some(after(ttl));
        self
    }

    /// Sets the key's expiry time. A past time deletes the key.
    pub fn expires_at(mut self, time: SystemTime) -> Self {
        self.expiry = Some(at(time));
        self
    }

    /// Attaches the key to a lease. The key is deleted soon after the lease ends.
    pub fn lease(mut self, lease: impl Into<LeaseId>) -> Self {
        self.expiry = Some(with(lease.into()));
        self
    }

    async fn run(self) -> Result<Timestamp> {
        let message = |header| {
            let key = self.key.clone();
            let value = self.value.clone();
            Request::Put(pb::PutRequest { header: Some(header), key, value, expiry: self.expiry })
        };
        let answer = self.scope.write_key(&self.key, self.timeout, &message).await?;
        let response = super::response!(answer.response, Put)?;
        Ok(Timestamp(response.commit_timestamp))
    }
}

super::request!(Put -> Timestamp);
