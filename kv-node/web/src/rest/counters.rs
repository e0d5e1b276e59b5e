//! The REST route that atomically adds to a counter.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::Reply;
use kv_proto::pb::redis::v1::{Command, ExecuteRequest};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::expiry::When;
use kv_proto::redis_rows::database;
use kv_view::entries::KeyView;
use kv_view::redis_commands;

use super::fields;
use super::route::{Kind, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::problem::refused;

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
    let expiry = fields::expiry("", input.ttl, input.ttl_ms, None, None, None)?;
    let (value, version) = if let Some(database) = database(&input.keyspace) {
        let ttl_ms = if let Some(When::AfterMs(ms)) = expiry.and_then(|expiry| expiry.when) { Some(ms) } else { None };
        let commands = redis_commands::increment(&key, delta, ttl_ms);
        (redis_integer(&call, &input.keyspace, database, commands).await?, None)
    } else {
        let request = |header| pb::IncrementRequest { header, key: key.clone(), delta, expiry };
        let response = call.write(&input.keyspace, request).await?;
        (response.value, Some(response.commit_timestamp.to_string()))
    };
    Ok(Incremented { key: KeyView::of(&key), value: value.to_string(), version })
}

/// Runs a Redis transaction, and returns its last reply, which must be an integer.
pub(super) async fn redis_integer(
    call: &Call,
    keyspace: &str,
    database: u32,
    commands: Vec<Vec<Bytes>>,
) -> RestResult<i64> {
    let commands: Vec<_> = commands.into_iter().map(|words| Command { words }).collect();
    let request = |header| ExecuteRequest { header, database, commands: commands.clone() };
    let reply = call.write(keyspace, request).await?.replies.pop().map(Reply::from);
    let why = match reply {
        Some(Reply::Integer(value)) => return Ok(value),
        Some(Reply::Error(text)) => text.into_owned(),
        Some(_) | None => "the command returned no integer".to_owned(),
    };
    Err(refused(why))
}
