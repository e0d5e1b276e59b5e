//! Validation, routing, authorization and encoding of the conditions and operations that `BatchWrite`, `Transact` and
//! `Participate` requests share.

use std::fmt::Display;

use bytes::Bytes;
use kv_node_state::router::Space;
use kv_node_state::security::tenants::cipher::ENCRYPTION_OVERHEAD_BYTES;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{Layout, keyspace_range};
use kv_proto::levels::{BOUNDED_ADD, EXPIRY, FIRST, REDIS_FENCES, TRANSACTIONS};
use kv_proto::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kv_proto::pb::v1::condition::Expected as WireExpected;
use kv_proto::pb::v1::write_operation::Operation as WireOperation;
use kv_proto::pb::v1::{Condition as WireCondition, KeptRange, PutOperation, WriteOperation};
use kv_proto::redis_rows::{Sort, ValueId, database};
use kv_raft::command::{Condition, Expected, Operation};

use super::counters::check_adds;
use super::{
    AccessCheck, AccessError, Changes, ExpiryVisitor, KeyScope, Keys, RouteInput, Routed, Verb, condition,
    condition_bytes, expiry, kind_mismatch, level_of, level_of_condition, put,
};
use crate::requests::validate::Violations;

/// A batch: its conditions, the operations to apply if all hold, and those to apply otherwise.
pub(super) struct Writes<'a> {
    pub(super) conditions: &'a [WireCondition],
    pub(super) operations: &'a [WriteOperation],
    pub(super) otherwise: &'a [WriteOperation],
}

impl<'a> Writes<'a> {
    /// Validates every condition and operation, and the batch's total size.
    pub(super) fn check(&self, violations: &mut Violations) {
        for (position, condition) in self.conditions.iter().enumerate() {
            let field = format_args!("conditions[{position}]");
            match end_of_range(condition) {
                // Shards may disagree on whether a key has expired, and only individually named keys are locked against
                // that.
                Some(_) if !self.otherwise.is_empty() => {
                    violations.add(format!("{field}.no_others_before"), "cannot be combined with otherwise");
                }
                Some(before) => violations.range(&field, &condition.key, before),
                None if is_fence(condition) && self.otherwise.is_empty() => check_fence(&field, condition, violations),
                None => violations.condition(&field, condition),
            }
        }
        self.check_overlaps(violations);
        let mut has_adds = false;
        for (field, operations) in [("operations", self.operations), ("otherwise", self.otherwise)] {
            for (position, operation) in operations.iter().enumerate() {
                check_operation(field, position, operation, violations);
                has_adds |= operation.as_add().is_some();
            }
        }
        if has_adds {
            check_adds(self.operations, violations);
        }
        violations.at_most("operations", self.bytes(), BATCH_BYTES_MAX);
    }

    /// Rejects overlapping range conditions, so that no key is examined twice.
    fn check_overlaps(&self, violations: &mut Violations) {
        let ranges = self.conditions.iter().enumerate();
        let mut ranges: Vec<_> = ranges
            .filter_map(|(position, condition)| Some((&condition.key, end_of_range(condition)?, position)))
            .collect();
        ranges.sort_unstable();
        for ((_, before, _), (start, _, position)) in ranges.iter().zip(ranges.iter().skip(1)) {
            if before.is_empty() || start < before {
                violations
                    .add(format!("conditions[{position}].no_others_before"), "overlaps another range: merge the two");
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let conditions = self.conditions.iter().map(condition_bytes).sum::<usize>();
        conditions.saturating_add(self.operations.iter().chain(self.otherwise).map(WriteOperation::bytes).sum())
    }

    /// Returns the user keys, in the order that [`Self::changes`] expects.
    pub(super) fn keys(&self) -> impl Iterator<Item = &'a Bytes> + Clone + use<'a> {
        let conditions = self.conditions.iter().map(|condition| &condition.key);
        conditions.chain(self.operations.iter().chain(self.otherwise).map(WriteOperation::key))
    }

    /// Returns whether either branch has an operation.
    pub(super) fn has_operations(&self) -> bool {
        !(self.operations.is_empty() && self.otherwise.is_empty())
    }

    /// Returns whether either branch may increase the storage that `keyspace` uses.
    pub(super) fn adds_data(&self, keyspace: &str) -> bool {
        self.any_add_or_put(|put| !frees_pages(put, keyspace))
    }

    /// Like [`Self::adds_data`], but ignores the replies that every Redis write stores for its retries, even `DEL`.
    pub(super) fn stores_values(&self, keyspace: &str) -> bool {
        let is_reply = |put: &PutOperation| Sort::Answers.matches(&put.key) && database(keyspace).is_some();
        self.any_add_or_put(|put| !frees_pages(put, keyspace) && !is_reply(put))
    }

    fn any_add_or_put(&self, predicate: impl Fn(&PutOperation) -> bool) -> bool {
        let mut operations = self.operations.iter().chain(self.otherwise);
        operations.any(|one| {
            one.as_add().is_some() || matches!(&one.operation, Some(WireOperation::Put(put)) if predicate(put))
        })
    }

    /// Returns the shard that owns all keys, and the encoded keys.
    pub(super) fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        let mut keys = input.space.encode_all(self.keys());
        let mut ranges = Vec::new();
        for ((position, condition), key) in self.conditions.iter().enumerate().zip(&mut keys) {
            if let Some(range) = range_of(condition, input.space, position)? {
                key.clone_from(range.start());
                ranges.push(range);
            }
        }
        let shard = input.routing.shard_of_all(input.header, &keys)?;
        let mut ends = Vec::new();
        for range in ranges {
            if !shard.range.covers(&range) {
                let second = input.routing.view.shard_of_key(shard.range.end()).map_or(ShardId(0), |next| next.id());
                return Err(ServiceError::CrossShard { first: shard.id(), second });
            }
            ends.push(range.end().clone());
        }
        Ok((shard, if ends.is_empty() { Keys::Many(keys) } else { Keys::WithRanges { keys, ends } }))
    }

    /// Reports each key access. A condition counts as a read, because its failure returns the current value, and so does
    /// an add. `check_put` authorizes the other fields of each put.
    pub(super) fn check_access(
        &self,
        touch: AccessCheck<'_>,
        check_put: impl Fn(&PutOperation) -> Result<(), AccessError>,
    ) -> Result<(), AccessError> {
        for condition in self.conditions {
            touch(
                Verb::Read,
                match end_of_range(condition) {
                    Some(before) => {
                        KeyRange::new(condition.key.clone(), before.clone()).map_or(KeyScope::Some, KeyScope::Range)
                    }
                    None if is_fence(condition) => KeyScope::NodesOnly,
                    None => KeyScope::Key(&condition.key),
                },
            )?;
        }
        let mut operations = self.operations.iter().chain(self.otherwise);
        operations.try_for_each(|operation| {
            touch(Verb::Write, KeyScope::Key(operation.key()))?;
            match &operation.operation {
                Some(WireOperation::Put(put)) => check_put(put),
                Some(WireOperation::Add(add)) => touch(Verb::Read, KeyScope::Key(&add.key)),
                Some(WireOperation::Delete(_) | WireOperation::Expire(_)) | None => Ok(()),
            }
        })
    }

    /// Returns the minimum feature level for the whole batch.
    pub(super) fn level(&self) -> u32 {
        let of = |operation: &WriteOperation| match &operation.operation {
            Some(WireOperation::Put(put)) => level_of(put.expiry.as_ref()),
            Some(WireOperation::Expire(expire)) => level_of(expire.expiry.as_ref()).max(EXPIRY),
            Some(WireOperation::Add(_)) => BOUNDED_ADD,
            Some(WireOperation::Delete(_)) | None => FIRST,
        };
        let goes_by = self.conditions.iter().map(level_of_condition).max().unwrap_or(FIRST);
        let own = if self.otherwise.is_empty() { goes_by } else { goes_by.max(TRANSACTIONS) };
        self.operations.iter().chain(self.otherwise).map(of).max().unwrap_or(FIRST).max(own)
    }

    /// Returns the key of the condition with this index.
    pub(super) fn key_of(&self, condition: u32) -> Bytes {
        let named = usize::try_from(condition).ok().and_then(|position| self.conditions.get(position));
        named.map(|condition| condition.key.clone()).unwrap_or_default()
    }

    /// Returns the batch in the log format, with its operations appended to `operations`. `has_otherwise` is explicit
    /// because that branch may have all its operations on other shards.
    pub(super) fn changes(
        &self,
        keys: &'a Keys,
        mut operations: Vec<Operation<'a>>,
        has_otherwise: bool,
    ) -> Result<Changes<'a>, ServiceError> {
        let (keys, ends) = match keys {
            Keys::Many(keys) => (keys, &[][..]),
            Keys::WithRanges { keys, ends } => (keys, ends.as_slice()),
            Keys::One(_) | Keys::Scan { .. } => return Err(kind_mismatch()),
        };
        let missing = || ServiceError::invalid("operations", "is not complete");
        let mut keys = keys.iter();
        let mut ends = ends.iter();
        let mut conditions = Vec::with_capacity(self.conditions.len());
        for (wire, key) in self.conditions.iter().zip(&mut keys) {
            conditions.push(match end_of_range(wire) {
                Some(_) => Condition { key, expected: Expected::NoOthers(ends.next().ok_or_else(kind_mismatch)?) },
                None if heads_range(wire).is_some() => {
                    Condition { key, expected: Expected::NoOtherHeads(ends.next().ok_or_else(kind_mismatch)?) }
                }
                None => condition(wire, key).ok_or_else(missing)?,
            });
        }
        operations.reserve(self.operations.len() + usize::from(has_otherwise) + self.otherwise.len());
        for (wire, key) in self.operations.iter().zip(&mut keys) {
            operations.push(operation(wire, key).ok_or_else(missing)?);
        }
        operations.extend(has_otherwise.then_some(Operation::Otherwise));
        for (wire, key) in self.otherwise.iter().zip(&mut keys) {
            operations.push(operation(wire, key).ok_or_else(missing)?);
        }
        Ok((conditions, operations))
    }
}

/// Returns the exclusive end key if the condition applies to a range.
pub(super) fn end_of_range(condition: &WireCondition) -> Option<&Bytes> {
    if let Some(WireExpected::NoOthersBefore(before)) = &condition.expected { Some(before) } else { None }
}

/// Returns the encoded range of a condition on the keys of a Redis database.
pub fn heads_range(condition: &WireCondition) -> Option<&KeptRange> {
    if let Some(WireExpected::NoOtherHeads(range)) = &condition.expected { Some(range) } else { None }
}

/// Returns the condition that an encoded range has no Redis keys except those that other conditions name.
#[must_use]
pub fn no_other_heads(range: &KeyRange) -> WireCondition {
    let range = KeptRange { start: range.start().clone(), end: range.end().clone() };
    WireCondition { key: Bytes::new(), expected: Some(WireExpected::NoOtherHeads(Box::new(range))) }
}

/// Returns the encoded range of a condition, if it applies to one. `position` is its index in the batch.
pub fn range_of(
    condition: &WireCondition,
    space: &Space,
    position: impl Display,
) -> Result<Option<KeyRange>, ServiceError> {
    let Some(KeptRange { start, end }) = heads_range(condition) else {
        return end_of_range(condition).map(|before| space.range(&condition.key, before, position)).transpose();
    };
    let is_valid = |range: &KeyRange| space.layout == Layout::Hash && keyspace_range(space.id).covers(range);
    let invalid = || {
        ServiceError::invalid(format!("conditions[{position}].no_other_heads"), "is not a range of this hash keyspace")
    };
    KeyRange::new(start.clone(), end.clone()).filter(is_valid).map(Some).ok_or_else(invalid)
}

/// Returns whether a condition is one of those that only a Redis round may use.
fn is_fence(condition: &WireCondition) -> bool {
    level_of_condition(condition) == REDIS_FENCES
}

fn check_fence(field: &impl Display, condition: &WireCondition, violations: &mut Violations) {
    if heads_range(condition).is_none() && (condition.key.is_empty() || condition.key.len() > KEY_BYTES_MAX) {
        violations.key(&format!("{field}.key"), &condition.key);
    }
}

fn check_operation(field: &str, position: usize, operation: &WriteOperation, violations: &mut Violations) {
    let (kind, key, value, expiry): (_, &[u8], &[u8], _) = match &operation.operation {
        Some(WireOperation::Put(put)) => ("put", &put.key, &put.value, put.expiry.as_ref()),
        Some(WireOperation::Delete(delete)) => ("delete", &delete.key, &[], None),
        Some(WireOperation::Expire(expire)) => ("expire", &expire.key, &[], expire.expiry.as_ref()),
        Some(WireOperation::Add(add)) => ("add", &add.key, &[], add.expiry.as_ref()),
        None => return violations.add(format!("{field}[{position}]"), "is not a put, delete, expire or add"),
    };
    violations.expiry(&format_args!("{field}[{position}].{kind}.expiry"), expiry);
    // Format the field's path only if there is a violation.
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        violations.key(&format!("{field}[{position}].{kind}.key"), key);
    }
    if value.len() > VALUE_BYTES_MAX {
        violations.value(&format!("{field}[{position}].{kind}.value"), value);
    }
}

fn operation<'k>(wire: &'k WriteOperation, key: &'k [u8]) -> Option<Operation<'k>> {
    Some(match wire.operation.as_ref()? {
        WireOperation::Put(wire) => put(key, &wire.value, wire.expiry.as_ref()),
        WireOperation::Delete(_) => Operation::Delete { key },
        WireOperation::Expire(expire) => Operation::Expire { key, expiry: expiry(expire.expiry.as_ref()) },
        // The leader fills in the rest (`counters`).
        WireOperation::Add(add) => {
            Operation::Add { key, expiry: expiry(add.expiry.as_ref()), sum: None, is_new: false, position: 0 }
        }
    })
}

/// Visits the expiry of every put, add and TTL change.
pub(super) fn for_each_expiry(operations: &mut [WriteOperation], visit: ExpiryVisitor<'_>) {
    for operation in operations {
        match &mut operation.operation {
            Some(WireOperation::Put(put)) => visit(&mut put.expiry),
            Some(WireOperation::Expire(expire)) => visit(&mut expire.expiry),
            Some(WireOperation::Add(add)) => visit(&mut add.expiry),
            Some(WireOperation::Delete(_)) | None => {}
        }
    }
}

/// Returns whether a put is a garbage marker, which makes the sweeper delete a Redis value's pages and then the marker.
fn frees_pages(put: &PutOperation, keyspace: &str) -> bool {
    // The marker is empty, but may have been encrypted.
    matches!(put.value.len(), 0 | ENCRYPTION_OVERHEAD_BYTES)
        && Sort::Garbage.matches(&put.key)
        && ValueId::of(&put.key).is_some_and(|id| id.key(Sort::Garbage, None) == put.key)
        && database(keyspace).is_some()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::BatchWriteRequest;
    use kv_proto::slot::Slot;

    use super::*;
    use crate::requests::{Request, adds_data};

    #[test]
    fn only_an_exact_garbage_row_of_a_redis_database_passes_a_space_quota() {
        let put_adds = |key: &Bytes, value: &str, keyspace| {
            let put = PutOperation { key: key.clone(), value: value.to_owned().into(), expiry: None, etcd: None };
            let operations = vec![WriteOperation { operation: Some(WireOperation::Put(put)) }];
            adds_data(&Request::BatchWrite(BatchWriteRequest { operations, ..Default::default() }), keyspace)
        };
        let id = ValueId { slot: Slot::of(b"a"), number: 7 };
        let garbage = id.key(Sort::Garbage, None);
        assert!(!put_adds(&garbage, "", "redis0"));
        assert!(!put_adds(&garbage, &"x".repeat(ENCRYPTION_OVERHEAD_BYTES), "redis0"));
        assert!(put_adds(&garbage, "data", "redis0") && put_adds(&garbage, "", "default"));
        assert!(put_adds(&[&garbage[..], b"more data than an id"].concat().into(), "", "redis0"));
        assert!(put_adds(&id.key(Sort::Owner, None), "", "redis0"));
    }
}
