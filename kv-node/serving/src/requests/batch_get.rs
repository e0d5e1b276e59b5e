//! The `BatchGet` request: reads several keys from one consistent state of a shard.

use bytes::Bytes;
use kv_node_state::work::ReadKind;
use kv_proto::errors::ServiceError;
use kv_proto::limits::{BATCH_BYTES_MAX, BATCH_GET_BYTES_MAX, KEY_BYTES_MAX};
use kv_proto::pb::v1::{BatchGetRequest, BatchGetResponse, ReadOptions};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Versioned;
use kv_raft::data_engine::{DataError, ReadKeys, RowPart};
use tokio::time::timeout_at;

use super::{
    AccessCheck, AccessError, ExpiryVisitor, KeyScope, Kind, KindResponse, RouteInput, Routed, Verb, entry_bytes,
};
use crate::requests::local::Call;
use crate::requests::validate::Violations;

impl Kind for BatchGetRequest {
    fn check(&self, violations: &mut Violations) {
        if self.keys.is_empty() {
            violations.add("keys", "is empty");
        }
        violations.count("keys", self.keys.len());
        for (position, key) in self.keys.iter().enumerate() {
            if key.is_empty() || key.len() > KEY_BYTES_MAX {
                violations.key(&format!("keys[{position}]"), key);
            }
        }
        violations.at_most("keys", self.bytes(), BATCH_BYTES_MAX);
        violations.read(self.read.as_ref());
    }

    fn bytes(&self) -> usize {
        self.keys.iter().map(|key| key.len()).sum()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        input.many(self.keys.iter())
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        self.keys.iter().try_for_each(|key| touch(Verb::Read, KeyScope::Key(key)))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        self.keys.iter().map(AsRef::as_ref).collect()
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn options(&self) -> Option<&ReadOptions> {
        self.read.as_ref()
    }
}

impl KindResponse for BatchGetResponse {
    fn bytes(&self) -> usize {
        self.entries.iter().map(entry_bytes).sum()
    }
}

pub(super) async fn read(
    batch: &BatchGetRequest,
    keys: &[Bytes],
    call: &Call<'_>,
) -> Result<BatchGetResponse, ServiceError> {
    let (mut found, at) = find(batch, keys, call).await?;
    let expires = found.iter().flatten().filter_map(|found| found.ends.at()).min();
    if call.has_expired(at, expires).await? {
        found = find(batch, keys, call).await?.0;
    }
    let entries = batch.keys.iter().zip(found);
    let entries = entries.filter_map(|(key, found)| Some(call.key_value(key.clone(), found?))).collect();
    Ok(BatchGetResponse { header: Some(call.header()), entries })
}

async fn find(
    batch: &BatchGetRequest,
    keys: &[Bytes],
    call: &Call<'_>,
) -> Result<(Vec<Option<Versioned>>, Option<Timestamp>), ServiceError> {
    let wanted: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
    let mut priority = None;
    let (found, at) = loop {
        let (view, at) = call.view(batch.read.as_ref(), ReadKeys::Keys(&wanted)).await?;
        let cold = view.cold_keys(wanted.iter().copied(), RowPart::Value);
        if cold.len() > 1 {
            // The read below reports a timeout.
            let _ = timeout_at(call.deadline, cold.load_in_turns()).await;
        }
        let (view, _cancel_on_drop) = view.cancellable();
        let wanted = keys.to_vec();
        let get_many = move || {
            let wanted: Vec<&[u8]> = wanted.iter().map(AsRef::as_ref).collect();
            view.get_many(&wanted, at, BATCH_GET_BYTES_MAX)
        };
        let bytes_max = (keys.len() * call.value_bytes_max()).min(BATCH_GET_BYTES_MAX + call.value_bytes_max());
        match call.blocking(ReadKind::Point, bytes_max, get_many).await? {
            Err(DataError::Locked(transactions)) => call.released(&transactions, &mut priority).await?,
            found => break (found.map_err(|error| call.failed(error, at))?, at),
        }
    };
    if found.len() < keys.len() {
        // kv-client splits the request when `keys` is the only invalid field.
        let why =
            format!("with their values exceed the response limit of {BATCH_GET_BYTES_MAX} bytes: ask for fewer keys");
        return Err(ServiceError::invalid("keys", why));
    }
    Ok((found, at))
}
