//! The `Increment` request: adds to a decimal counter. Does no I/O.
//!
//! The leader turns concurrent increments into a chain of conditional commands: "if 7, set 8", "if 8, set 9".
//!
//! Not here: queueing and proposing them (`serve::counters`); applying each one once (kv-raft).

use bytes::Bytes;
use kv_node_base::refusals::refused;
use kv_node_state::errors::internal;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::LeaseId;
use kv_proto::levels::COUNTERS;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{IncrementRequest, IncrementResponse, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::{Command, Condition, EncodedCommand, Expected, Operation, Versioned};

use super::encryption::{decrypt_value, encrypt_value};
use super::key_writes::KeyWrites;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed, Verb,
    Write, expiry, kind_mismatch,
};
use crate::requests::validate::{self, Violations};

impl Kind for IncrementRequest {
    fn check(&self, violations: &mut Violations) {
        violations.key("key", &self.key);
        if LeaseId::of_key(&self.key).is_some() {
            violations.add("key", "names a lease, which cannot be a counter");
        }
        violations.expiry(&"expiry", self.expiry.as_ref());
        if self.expiry.as_ref().is_some_and(|expiry| matches!(expiry.when, Some(When::LeaseMs(_)))) {
            violations.add("expiry.lease_ms", "cannot be set for a counter: use after_ms or lease_id");
        }
    }

    fn bytes(&self) -> usize {
        self.key.len()
    }

    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        input.refuse_redis("INCRBY")?;
        input.one(&self.key)
    }

    /// An increment is also a read, because it returns the value.
    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        touch(Verb::Write, KeyScope::Key(&self.key))?;
        touch(Verb::Read, KeyScope::Key(&self.key))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        vec![&self.key]
    }

    fn for_each_expiry(&mut self, visit: ExpiryVisitor<'_>) {
        visit(&mut self.expiry);
    }

    fn write(&self) -> Option<&dyn Write> {
        Some(self)
    }

    fn level(&self) -> u32 {
        COUNTERS
    }
}

impl Write for IncrementRequest {
    fn key_writes(&self) -> KeyWrites<'_> {
        KeyWrites::put(&self.key, &[], self.expiry.as_ref())
    }

    fn changes_keys(&self) -> bool {
        true
    }

    fn adds_data(&self, _keyspace: &str) -> bool {
        true
    }

    /// Names the key for lock checks. [`Counter::add`] builds the command that is proposed.
    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
        let Keys::One(key) = keys else { return Err(kind_mismatch()) };
        Ok((Vec::new(), vec![Operation::SetCounter { key, value: None, expiry: None }]))
    }

    fn applied(&self, _header: ResponseHeader, _commit: Timestamp, _deleted: u32) -> Option<Response> {
        None
    }
}

impl KindResponse for IncrementResponse {
    fn bytes(&self) -> usize {
        0
    }
}

/// The state that a key is assumed to have when the next command applies.
enum Assumed {
    Absent,
    Version(Timestamp),
    /// The value, as stored, that the previous command writes.
    Value(Bytes),
}

/// A counter as the leader expects it to be after the commands that were built so far.
pub struct Counter<'a> {
    user_key: &'a [u8],
    encoded_key: &'a [u8],
    cipher: Option<&'a TenantCipher>,
    assumed: Assumed,
    /// `None` if the value is not an integer.
    number: Option<i64>,
}

impl<'a> Counter<'a> {
    /// Starts from the key's current version.
    pub fn new(
        user_key: &'a [u8],
        encoded_key: &'a [u8],
        cipher: Option<&'a TenantCipher>,
        current: Option<Versioned>,
    ) -> Result<Self, ServiceError> {
        let mut counter = Self { user_key, encoded_key, cipher, assumed: Assumed::Absent, number: Some(0) };
        if let Some(current) = current {
            counter.assumed = Assumed::Version(current.commit);
            counter.number = counter.decode(&current.value)?;
        }
        Ok(counter)
    }

    /// Returns the command for the next increment. An impossible increment needs one too, because it may be the retry
    /// of one that was applied.
    pub fn add(&mut self, request: &IncrementRequest) -> Result<EncodedCommand, ServiceError> {
        let sum = self.number.and_then(|number| number.checked_add(request.delta));
        let stored = sum.map(|sum| self.encode(sum)).transpose()?;
        let key = self.encoded_key;
        let expected = match &self.assumed {
            Assumed::Absent => Expected::Exists(false),
            Assumed::Version(commit) => Expected::WrittenAt(*commit),
            Assumed::Value(value) => Expected::Value(value),
        };
        let expiry = expiry(request.expiry.as_ref());
        let command = EncodedCommand::new(&Command {
            session: validate::session_tag(validate::header_of(&request.header)),
            conditions: vec![Condition { key, expected }],
            operations: vec![Operation::SetCounter { key, value: stored.as_deref(), expiry }],
        });
        if let Some(stored) = stored {
            self.assumed = Assumed::Value(stored);
            self.number = sum;
        }
        Ok(command)
    }

    /// Builds the response to an increment that stored `value`.
    pub fn response(&self, header: ResponseHeader, commit: Timestamp, value: &[u8]) -> Result<Response, ServiceError> {
        let value = self.decode(value)?.ok_or_else(|| internal("a counter is not an integer", Outcome::Unknown))?;
        Ok(Response::Increment(IncrementResponse { header: Some(header), commit_timestamp: commit.0, value }))
    }

    /// Builds the error for an increment that the shard has refused.
    #[must_use]
    pub fn refusal(&self) -> ServiceError {
        let cause = match self.number {
            Some(_) => "the result would overflow a signed 64-bit integer",
            None => "its value is not a decimal 64-bit integer; overwrite or delete the key first",
        };
        let why = format!("cannot increment key {:?}: {cause}", String::from_utf8_lossy(self.user_key));
        refused(why)
    }

    fn encode(&self, number: i64) -> Result<Bytes, ServiceError> {
        let text = Bytes::from(number.to_string());
        match self.cipher {
            Some(cipher) => encrypt_value(cipher, self.user_key, &text),
            None => Ok(text),
        }
    }

    fn decode(&self, stored: &[u8]) -> Result<Option<i64>, ServiceError> {
        match self.cipher {
            Some(cipher) => decrypt_value(cipher, self.user_key, stored).map(|text| parse(&text)),
            None => Ok(parse(stored)),
        }
    }
}

/// Accepts only the form that an increment writes, as Redis does, so that text such as "007" is never rewritten.
fn parse(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    text.parse::<i64>().ok().filter(|number| number.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_counters() {
        for number in [0, -1, i64::MIN, i64::MAX] {
            assert_eq!(parse(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "007", "+1", "-0", "1\n", " 1", "1.0", "9223372036854775808"] {
            assert_eq!(parse(text.as_bytes()), None, "{text:?}");
        }
    }
}
