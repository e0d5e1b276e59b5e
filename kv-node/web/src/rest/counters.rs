//! The REST route that atomically adds to a counter.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::Reply;
use kv_proto::errors::ServiceError;
use kv_proto::pb::redis::v1::{Command, ExecuteRequest};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::expiry::When;
use kv_proto::redis_rows::database;
use kv_view::entries::KeyView;

use super::fields;
use super::route::{Kind, RestResult, Route, inputs, outputs, route};
use crate::call::Call;

pub(super) fn routes() -> Vec<Route> {
    let line = "POST /v1/keyspaces/{keyspace}/increment/{key}";
    vec![route(line, increment_key, "Increment", "Atomically add to a counter").is(Kind::Write)]
}

inputs! {
    struct Increment {
        keyspace: String,
        key: Option<String>,
        key_base64: Option<String>,
        /// The amount to add, which may be negative. Defaults to 1. A missing key counts as 0.
        delta: Option<i64>,
        /// The key's TTL if this request creates it, such as 30m. An existing key keeps its expiry.
        ttl: Option<String>,
        ttl_ms: Option<u64>,
    }
}

outputs! {
    struct Incremented {
        #[serde(flatten)]
        key: KeyView,
        /// The new value: a signed 64-bit integer in decimal.
        value: String,
        /// The key's new version; null in a Redis database.
        version: Option<String>,
    }
}

async fn increment_key(call: Arc<Call>, input: Increment) -> RestResult<Incremented> {
    let key = fields::required("key", input.key, input.key_base64)?;
    let delta = input.delta.unwrap_or(1);
    let expiry = fields::expiry("", (input.ttl, input.ttl_ms), None, None, None)?;
    let (value, version) = if let Some(database) = database(&input.keyspace) {
        let request = |header| ExecuteRequest { header, database, commands: redis_commands(&key, delta, expiry) };
        let mut response = call.write(&input.keyspace, request).await?;
        (redis_value(response.replies.pop().map(Reply::from))?, None)
    } else {
        let request = |header| pb::IncrementRequest { header, key: key.clone(), delta, expiry };
        let response = call.write(&input.keyspace, request).await?;
        (response.value, Some(response.commit_timestamp.to_string()))
    };
    Ok(Incremented { key: KeyView::of(&key), value: value.to_string(), version })
}

/// Returns the equivalent Redis transaction, because nodes refuse `Increment` in a Redis database.
fn redis_commands(key: &Bytes, delta: i64, expiry: Option<pb::Expiry>) -> Vec<Command> {
    let add = Command { words: vec!["INCRBY".into(), key.clone(), delta.to_string().into()] };
    let Some(When::AfterMs(ttl_ms)) = expiry.and_then(|expiry| expiry.when) else { return vec![add] };
    let words = vec!["SET".into(), key.clone(), "0".into(), "NX".into(), "PX".into(), ttl_ms.to_string().into()];
    vec![Command { words }, add]
}

fn redis_value(reply: Option<Reply>) -> RestResult<i64> {
    let why = match reply {
        Some(Reply::Integer(value)) => return Ok(value),
        Some(Reply::Error(text)) => text.into_owned(),
        Some(_) | None => "INCRBY returned no integer".to_owned(),
    };
    Err(ServiceError::Refused { why, force: String::new() }.into())
}
