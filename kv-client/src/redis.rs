//! Runs Redis commands over gRPC.
//!
//! Invariants: all attempts of a request carry the same sequence until a node has recorded it as not applied, so it is
//! applied once.
//!
//! Not here: node selection and retries (`admin`, `retry`), and the commands' implementation (kv-values).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kv_proto::errors::{Outcome, ServiceError as WireError};
use kv_proto::pb::redis::v1::redis_service_client::RedisServiceClient;
use kv_proto::pb::redis::v1::{Command, ExecuteRequest};
use kv_proto::pb::v1::RequestHeader;
pub use kv_resp::Reply;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::admin::{Admin, needs_new_sequence};
use crate::core::{Core, header};
use crate::data::Data;
use crate::error::Error;
use crate::service_error::ServiceError;

/// The largest request that a node accepts.
const REQUEST_BYTES_MAX: usize = 128 << 20;
/// Room for the header that each attempt adds.
const HEADER_BYTES_MAX: usize = 1024;
/// Room for the 256 MiB that a transaction may return, and for their framing.
const RESPONSE_BYTES_MAX: usize = 512 << 20;

/// A Redis database of the cluster. Cheap to clone.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::RedisError> {
/// use kv_client::Reply;
///
/// let redis = client.redis(0);
/// assert_eq!(redis.execute(["LPUSH", "q", "a"]).await?, Reply::Integer(1));
/// let replies = redis.transaction([vec!["RPOP", "q"], vec!["INCR", "taken"]]).await?;
/// # Ok(()) }
/// ```
///
/// Blocking commands return at once. Connection commands, such as `SELECT`, `MULTI` and `SUBSCRIBE`, are unsupported.
#[derive(Clone)]
pub struct Redis {
    core: Arc<Core>,
    database: u32,
    timeout: Duration,
}

/// Why a command gave no result.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum RedisError {
    /// A Redis error reply, which starts with its code, such as `ERR` or `WRONGTYPE`.
    #[error("{0}")]
    Reply(String),
    /// The request failed; [`Error::outcome`] says whether it may have been applied.
    #[error(transparent)]
    Request(#[from] Error),
}

impl Redis {
    pub(crate) fn new(core: Arc<Core>, database: u32) -> Self {
        Self { timeout: core.timeouts.request, core, database }
    }

    /// Overrides the client's timeout for each request, including retries. Commands that may have been applied are sent
    /// again for at most three minutes.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Runs a command, given as its name followed by its arguments. Retries never apply it twice.
    ///
    /// # Errors
    /// If the command returns an error, or the request fails.
    pub fn execute<W: Into<Data>>(
        &self,
        words: impl IntoIterator<Item = W>,
    ) -> BoxFuture<'static, Result<Reply, RedisError>> {
        let replies = self.transaction([words]);
        Box::pin(async move {
            let reply = replies.await?.pop().expect("each command has a reply");
            if let Reply::Error(text) = reply { Err(RedisError::Reply(text.into_owned())) } else { Ok(reply) }
        })
    }

    /// Runs commands atomically, like `MULTI` and `EXEC`, and returns one reply each. A failed command yields a
    /// [`Reply::Error`] and does not roll back the others.
    ///
    /// # Errors
    /// If the whole transaction is refused, for example for an unknown command, or the request fails.
    pub fn transaction<C: IntoIterator<Item: Into<Data>>>(
        &self,
        commands: impl IntoIterator<Item = C>,
    ) -> BoxFuture<'static, Result<Vec<Reply>, RedisError>> {
        let command = |words: C| Command { words: words.into_iter().map(|word| word.into().0).collect() };
        Box::pin(self.clone().run(commands.into_iter().map(command).collect()))
    }

    async fn run(self, commands: Vec<Command>) -> Result<Vec<Reply>, RedisError> {
        let asked = commands.len();
        if asked == 0 {
            return Ok(Vec::new());
        }
        let core = self.core.clone();
        let write = Mutex::new(self.core.sequencer.begin());
        let admin = Admin::new(self.core).timeout(self.timeout);
        let attempt = admin.attempt_timeout();
        let end = Instant::now() + self.timeout;
        let send = async move |channel, mut request: Request<ExecuteRequest>| {
            let header = header(core.cluster_name().to_owned(), end.min(Instant::now() + attempt));
            let (session, trace) = (Some(write.lock().session()), crate::trace::current());
            request.get_mut().header = Some(RequestHeader { session, trace, ..header });
            let client = RedisServiceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            let response = client.max_encoding_message_size(REQUEST_BYTES_MAX).execute(request).await;
            if response.as_ref().is_err_and(|status: &Status| needs_new_sequence(&WireError::from_status(status))) {
                *write.lock() = core.sequencer.begin();
            }
            response
        };
        let is_read = commands.iter().all(|command| kv_resp::is_read_only(&command.words));
        let request = ExecuteRequest { header: None, database: self.database, commands };
        let bytes = prost::Message::encoded_len(&request) + HEADER_BYTES_MAX;
        if bytes > REQUEST_BYTES_MAX {
            return Err(RedisError::Reply(format!(
                "ERR the request has {bytes} bytes; the limit is {REQUEST_BYTES_MAX}"
            )));
        }
        let replies = admin.call_in_session(is_read, request, send).await.map_err(to_redis_error)?.replies;
        if replies.len() != asked {
            let message = format!("{} replies to {asked} commands", replies.len());
            let error = ServiceError::Foreign { code: tonic::Code::Internal, message };
            return Err(Error::Service { error, outcome: Outcome::Unknown, attempts: 1 }.into());
        }
        Ok(replies.into_iter().map(Reply::from).collect())
    }
}

/// Returns the refusal of a full disk that a `READONLY` error quotes. Redis has only this code for a standby too.
fn quoted_disk_refusal(error: &Error) -> Option<Error> {
    let Error::Service { error: ServiceError::Refused { why, .. }, outcome, attempts } = error else { return None };
    let read_only = |why: &str| WireError::ReadOnly { why: why.to_owned(), retry_after: Duration::ZERO };
    let (_, why) = why.strip_prefix("READONLY ")?.split_once(&read_only("").to_string())?;
    Some(Error::Service { error: read_only(why).into(), outcome: *outcome, attempts: *attempts })
}

/// Extracts the Redis error that a node quotes when it refuses a whole transaction.
fn to_redis_error(error: Error) -> RedisError {
    if let Some(refusal) = quoted_disk_refusal(&error).filter(|_| crate::maintenance::waits_for_disk_space()) {
        return RedisError::Request(refusal);
    }
    let quoted = if let Some(ServiceError::Invalid { violations }) = error.service() {
        violations.first().map(|violation| &violation.description)
    } else if let Some(ServiceError::Refused { why, .. }) = error.service() {
        Some(why)
    } else {
        None
    };
    let text = quoted.filter(|text| text.starts_with("ERR ") && error.outcome() == Outcome::NotApplied).cloned();
    text.map_or(RedisError::Request(error), RedisError::Reply)
}

impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redis").field("database", &self.database).finish_non_exhaustive()
    }
}
