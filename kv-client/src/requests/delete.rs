//! The builder of a request that deletes one key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::timestamp::Timestamp;

use crate::data::Data;
use crate::error::Result;
use crate::scope::Scope;
use kv_proto::pb::v1::pipeline_call::Request;

/// Deletes a key. The result says whether the key existed.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// if !client.delete("user:1").await?.existed {
///     println!("there was no such user");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct Delete {
    scope: Arc<Scope>,
    key: Bytes,
    timeout: Option<Duration>,
}

/// The result of a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// Its commit timestamp.
    pub version: Timestamp,
    /// Whether there was a key to delete.
    pub existed: bool,
}

impl Deleted {
    /// Returns [`Deleted::existed`], under the name that the clients of all languages share.
    #[must_use]
    pub fn deleted(&self) -> bool {
        self.existed
    }
}

impl Delete {
    pub(crate) fn new(scope: &Arc<Scope>, key: Data) -> Self {
        Self { scope: scope.clone(), key: key.0, timeout: None }
    }

    async fn run(self) -> Result<Deleted> {
        let message = |header| Request::Delete(pb::DeleteRequest { header: Some(header), key: self.key.clone() });
        let answer = self.scope.write_key(&self.key, self.timeout, &message).await?;
        let response = super::response!(answer.response, Delete)?;
        Ok(Deleted { version: Timestamp(response.commit_timestamp), existed: response.deleted })
    }
}

super::request!(Delete -> Deleted);
