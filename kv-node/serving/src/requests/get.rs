//! The `Get` request: reads one key.

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{GetRequest, GetResponse, ReadOptions};
use kv_raft::data_engine::ReadKeys;

use super::{
    AccessCheck, AccessError, ExpiryVisitor, KeyScope, Kind, KindResponse, RouteInput, Routed, Verb, entry_bytes,
};
use crate::requests::local::Call;
use crate::requests::validate::{self, Violations};

impl Kind for GetRequest {
    fn check(&self, violations: &mut Violations) {
        violations.key("key", &self.key);
        violations.read(self.read.as_ref());
    }

    fn bytes(&self) -> usize {
        self.key.len()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        input.one(&self.key)
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        // The versions of absent keys share one bounded table, from which a client could evict those of other tenants.
        let tracks_absence = self.read.is_some_and(|read| read.tracks_absence);
        touch(Verb::Read, if tracks_absence { KeyScope::NodesOnly } else { KeyScope::Key(&self.key) })
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        vec![&self.key]
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn options(&self) -> Option<&ReadOptions> {
        self.read.as_ref()
    }
}

impl KindResponse for GetResponse {
    fn bytes(&self) -> usize {
        self.entry.as_ref().map_or(0, entry_bytes)
    }
}

pub(super) async fn read(get: &GetRequest, key: &Bytes, call: &Call<'_>) -> Result<GetResponse, ServiceError> {
    call.reserve(key, validate::header_of(&get.header).reserve);
    // Take the version before the read, so that no write can fall between the two unnoticed.
    let absence = get.read.filter(|read| read.tracks_absence).and_then(|_| call.replica.absence_version(key));
    let (view, at) = call.view(get.read.as_ref(), ReadKeys::Keys(&[key])).await?;
    let cached = if at.is_none() { view.get_cached(key) } else { Ok(None) };
    let found = match cached.map_err(|error| call.failed(error, at))? {
        Some(found) => found,
        None => Box::pin(call.get_from_disk(view, key, at)).await?,
    };
    let expires = found.as_ref().and_then(|found| found.ends.at());
    if expires.is_some() && Box::pin(call.has_expired(at, expires)).await? {
        return Box::pin(read(get, key, call)).await;
    }
    let entry = found.map(|found| call.key_value(get.key.clone(), found));
    let absence_version = absence.filter(|_| entry.is_none()).unwrap_or(0);
    Ok(GetResponse { header: Some(call.header()), entry, absence_version })
}
