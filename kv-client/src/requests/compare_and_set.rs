//! Builders of a compare-and-set on one key.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::timestamp::Timestamp;

use super::expiry::{after, at, with};
use crate::data::{Data, Entry};
use crate::error::Result;
use crate::scope::Scope;
use kv_proto::pb::v1::pipeline_call::Request;

/// Starts a compare-and-set. Call an `expect_` method, then `set` or `delete`.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// use kv_client::CasResult;
///
/// match client.compare_and_set("lock").expect_absent().set("me").await? {
///     CasResult::Applied { version } => println!("mine since {version}"),
///     CasResult::Refused { current } => println!("held: {current:?}"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "call an `expect_` method, then `set` or `delete`"]
pub struct CompareAndSet {
    scope: Arc<Scope>,
    key: Bytes,
}

/// An expectation without an action yet.
#[derive(Clone, Debug)]
#[must_use = "call `set` or `delete`"]
pub struct Expecting {
    scope: Arc<Scope>,
    condition: pb::Condition,
}

/// A conditional write; awaiting it gives a [`CasResult`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct ConditionalWrite {
    scope: Arc<Scope>,
    condition: pb::Condition,
    new_value: Option<Bytes>,
    expiry: Option<pb::Expiry>,
    timeout: Option<Duration>,
}

/// The result of a compare-and-set. A failed condition is a result, not an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasResult {
    /// The key was as expected and has been changed.
    Applied {
        /// Its new version.
        version: Timestamp,
    },
    /// The key was not as expected; nothing changed.
    Refused {
        /// The key's current entry, if it exists.
        current: Option<Entry>,
    },
}

impl CasResult {
    /// Whether it changed the key.
    #[must_use]
    pub fn applied(&self) -> bool {
        match self {
            Self::Applied { .. } => true,
            Self::Refused { .. } => false,
        }
    }
}

impl CompareAndSet {
    pub(crate) fn new(scope: &Arc<Scope>, key: Data) -> Self {
        Self { scope: scope.clone(), key: key.0 }
    }

    fn expect(self, expected: Expected) -> Expecting {
        let condition = pb::Condition { key: self.key, expected: Some(expected) };
        Expecting { scope: self.scope, condition }
    }

    /// Requires that the key has exactly this value.
    pub fn expect_value(self, value: impl Into<Data>) -> Expecting {
        self.expect(Expected::Value(value.into().0))
    }

    /// Requires that the key has this version.
    pub fn expect_version(self, version: Timestamp) -> Expecting {
        self.expect(Expected::CommitTimestamp(version.0))
    }

    /// Requires that the key does not exist.
    pub fn expect_absent(self) -> Expecting {
        self.expect(Expected::Exists(false))
    }

    /// Requires that the key exists.
    pub fn expect_exists(self) -> Expecting {
        self.expect(Expected::Exists(true))
    }
}

impl Expecting {
    /// Writes this value if the condition holds.
    pub fn set(self, value: impl Into<Data>) -> ConditionalWrite {
        self.then(Some(value.into().0))
    }

    /// Deletes the key if the condition holds.
    pub fn delete(self) -> ConditionalWrite {
        self.then(None)
    }

    fn then(self, new_value: Option<Bytes>) -> ConditionalWrite {
        ConditionalWrite { scope: self.scope, condition: self.condition, new_value, expiry: None, timeout: None }
    }
}

impl ConditionalWrite {
    /// Sets the key's TTL. Has no effect on a delete.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.expiry = self.new_value.is_some().then(|| after(ttl));
        self
    }

    /// Sets the key's expiry time. A past time deletes the key.
    pub fn expires_at(mut self, time: SystemTime) -> Self {
        self.expiry = self.new_value.is_some().then(|| at(time));
        self
    }

    /// Attaches the key to a lease. The key is deleted soon after the lease ends.
    pub fn lease(mut self, lease: impl Into<LeaseId>) -> Self {
        self.expiry = self.new_value.is_some().then(|| with(lease.into()));
        self
    }

    async fn run(self) -> Result<CasResult> {
        let message = |header| {
            let condition = Some(self.condition.clone());
            let new_value = self.new_value.clone();
            Request::CompareAndSet(pb::CompareAndSetRequest {
                header: Some(header),
                condition,
                new_value,
                expiry: self.expiry,
            })
        };
        let answer = self.scope.write_key(&self.condition.key, self.timeout, &message).await?;
        let response = super::response!(answer.response, CompareAndSet)?;
        Ok(if response.succeeded {
            CasResult::Applied { version: Timestamp(response.commit_timestamp) }
        } else {
            CasResult::Refused { current: response.current.map(Entry::from) }
        })
    }
}

super::request!(ConditionalWrite -> CasResult);
