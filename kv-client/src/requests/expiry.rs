//! Builders of the requests that read, set and remove a key's TTL.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::write_operation::Operation as Write;

use super::get::Get;
use crate::data::{Consistency, Data, TimeToLive};
use crate::error::Result;
use crate::scope::Scope;

/// Reads a key's remaining TTL. Resolves to `None` if the key does not exist.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct GetTimeToLive(Get);

/// Sets or removes a key's expiry, which gives the key a new version. Resolves to whether the key exists.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use std::time::Duration;
///
/// client.put("session/7", "Ada").ttl(Duration::from_secs(3600)).await?;
/// client.expire("session/7", Duration::from_secs(60)).await?;
/// client.persist("session/7").await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct Expire {
    scope: Arc<Scope>,
    key: Bytes,
    expiry: Option<pb::Expiry>,
    timeout: Option<Duration>,
}

impl GetTimeToLive {
    pub(crate) fn new(scope: &Arc<Scope>, key: Data) -> Self {
        Self(Get::new(scope, key))
    }

    /// Sets the consistency level. The default is linearizable.
    pub fn consistency(self, consistency: Consistency) -> Self {
        Self(self.0.consistency(consistency))
    }

    /// Overrides the client's timeout for this request, including retries.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self(self.0.timeout(timeout))
    }

    /// Also returns the lease that the key is attached to. Such a key has no TTL of its own: read that of
    /// [`LeaseId::key`].
    ///
    /// # Errors
    /// If the request fails.
    pub async fn with_lease(self) -> Result<Option<(TimeToLive, Option<LeaseId>)>> {
        Ok(self.0.read().await?.map(|entry| {
            let lease = (entry.lease_id != 0).then_some(LeaseId(entry.lease_id));
            (TimeToLive::beside(entry).1, lease)
        }))
    }
}

impl IntoFuture for GetTimeToLive {
    type Output = Result<Option<TimeToLive>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.0.with_ttl().await?.map(|(_, ttl)| ttl)) })
    }
}

impl Expire {
    pub(crate) fn new(scope: &Arc<Scope>, key: Data, expiry: Option<pb::Expiry>) -> Self {
        Self { scope: scope.clone(), key: key.0, expiry, timeout: None }
    }

    async fn run(self) -> Result<bool> {
        let scope = &self.scope;
        let message = |header| {
            let key = self.key.clone();
            let expiry = self.expiry;
            let exists = pb::Condition { key: key.clone(), expected: Some(Expected::Exists(true)) };
            let expire = pb::WriteOperation { operation: Some(Write::Expire(pb::ExpireOperation { key, expiry })) };
            let conditions = vec![exists];
            let operations = vec![expire];
            Request::BatchWrite(pb::BatchWriteRequest { header: Some(header), conditions, operations })
        };
        let answer = scope.write_key(&self.key, self.timeout, &message).await?;
        Ok(super::response!(answer.response, BatchWrite)?.succeeded)
    }
}

/// Returns an expiry relative to the write, of at least one millisecond.
pub(crate) fn after(ttl: Duration) -> pb::Expiry {
    pb::Expiry { when: Some(When::AfterMs(millis(ttl).max(1))) }
}

/// Returns an absolute expiry. A time before 1970 is treated like any other past time.
pub(crate) fn at(time: SystemTime) -> pb::Expiry {
    pb::Expiry { when: Some(When::AtMs(millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()).max(1))) }
}

/// Returns the expiry of a lease, which ends when it is not renewed within `ttl`.
pub(crate) fn leased(ttl: Duration) -> pb::Expiry {
    pb::Expiry { when: Some(When::LeaseMs(millis(ttl).max(1))) }
}

/// Returns the expiry of a key that is attached to a lease.
pub(crate) fn with(lease: LeaseId) -> pb::Expiry {
    pb::Expiry { when: Some(When::LeaseId(lease.0)) }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

super::request!(Expire -> bool);
