//! The builder of a request that atomically adds to a counter.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::timestamp::Timestamp;

use super::expiry::after;
use crate::data::Data;
use crate::error::Result;
use crate::scope::Scope;

/// Adds to a counter: a value that holds a signed 64-bit integer in decimal. A missing key counts as 0. The increment
/// is applied once, however often it is sent, and does not conflict with other increments.
///
/// Any other value, an overflow and a Redis keyspace fail with `REFUSED`. Requires feature level 14.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use std::time::Duration;
///
/// if client.increment("requests/ann", 1).ttl(Duration::from_secs(60)).await?.value > 100 {
///     println!("more than 100 requests in this minute");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct Increment {
    scope: Arc<Scope>,
    key: Bytes,
    delta: i64,
    expiry: Option<pb::Expiry>,
    timeout: Option<Duration>,
}

/// The result of an increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incremented {
    /// The counter's value after this increment.
    pub value: i64,
    /// The key's new version.
    pub version: Timestamp,
}

impl Increment {
    pub(crate) fn new(scope: &Arc<Scope>, key: Data, delta: i64) -> Self {
        Self { scope: scope.clone(), key: key.0, delta, expiry: None, timeout: None }
    }

    /// Sets the key's TTL if this request creates it. An existing key keeps its expiry.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.expiry = Some(after(ttl));
        self
    }

    async fn run(self) -> Result<Incremented> {
        let message = |header| {
            let key = self.key.clone();
            Request::Increment(pb::IncrementRequest {
                header: Some(header),
                key,
                delta: self.delta,
                expiry: self.expiry,
            })
        };
        let answer = self.scope.write_key(&self.key, self.timeout, &message).await?;
        let response = super::response!(answer.response, Increment)?;
        Ok(Incremented { value: response.value, version: Timestamp(response.commit_timestamp) })
    }
}

super::request!(Increment -> Incremented);
