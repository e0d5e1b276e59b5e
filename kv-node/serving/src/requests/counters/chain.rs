//! Turns concurrent writes to counters into a chain of conditional commands: "if 7, set 8", "if 8, set 9". Pure.
//!
//! Invariants: every command names the state from which its sums, or its refusal, were computed. A wrong guess about
//! earlier commands therefore costs only a repetition.
//!
//! Not here: the client's conditions, which only the state machine evaluates.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::RefusedAdd;
use kv_proto::pb::v1::condition::Expected as WireExpected;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::write_operation::Operation as WireOperation;
use kv_proto::timestamp::Timestamp;
use kv_raft::command::{Condition, EncodedCommand, Expected, LeaseStatus, Operation, Versioned};

use super::{adds, batch, decode, encode};
use crate::requests::local::Call;
use crate::requests::{self, Encoding, Keys, PageEncoding, commands, kind_mismatch};

/// The state that a key is assumed to have when a command applies.
#[derive(Clone)]
enum Assumed {
    Absent,
    Version(Timestamp),
    /// The value, as stored, that an earlier command writes.
    Value(Bytes),
}

/// A counter as the leader expects it to be.
pub struct Counter {
    assumed: Assumed,
    /// `None` if the value is not an integer.
    number: Option<i64>,
}

impl Counter {
    /// Starts from the key's current version.
    pub fn new(
        cipher: Option<&TenantCipher>,
        user_key: &[u8],
        current: Option<Versioned>,
    ) -> Result<Self, ServiceError> {
        let Some(current) = current else { return Ok(Self { assumed: Assumed::Absent, number: Some(0) }) };
        Ok(Self { assumed: Assumed::Version(current.commit), number: decode(cipher, user_key, &current.value)? })
    }
}

/// Counters by encoded key. The error of a read fails only the writes to that counter.
pub type Counters<'r> = BTreeMap<&'r [u8], Result<Counter, ServiceError>>;

/// The state that the commands built so far are expected to leave.
pub struct Chain<'r> {
    cipher: Option<&'r TenantCipher>,
    counters: Counters<'r>,
    /// The user keys that conditional batches write.
    written: HashSet<&'r [u8]>,
}

/// One evaluated add.
struct Sum<'r> {
    key: &'r [u8],
    position: u32,
    /// `None` if the add continues an earlier one of its batch.
    assumed: Option<Assumed>,
    /// The new number and its stored form. `None` from the first impossible add on.
    result: Option<(i64, Bytes)>,
}

/// The evaluated adds of one write.
pub struct Evaluation<'r> {
    sums: Vec<Sum<'r>>,
    /// The first add that cannot be applied.
    pub impossible: Option<RefusedAdd>,
}

impl<'r> Chain<'r> {
    /// Starts from the current state of all counters that the writes name.
    #[must_use]
    pub fn new(cipher: Option<&'r TenantCipher>, counters: Counters<'r>) -> Self {
        Self { cipher, counters, written: HashSet::new() }
    }

    /// Returns false if an earlier write of the chain puts or deletes one of the write's counters.
    #[must_use]
    pub fn can_evaluate(&self, request: &Request, keys: &Keys) -> bool {
        super::keys(request, keys).all(|(key, _)| self.counters.contains_key(&key[..]))
    }

    /// Appends a proposed write. Later writes build on its sums if it is likely to apply.
    pub fn push(&mut self, request: &'r Request, keys: &Keys, evaluation: &Evaluation<'r>) {
        if evaluation.impossible.is_some() || !self.is_likely_to_apply(request) {
            return;
        }
        for sum in &evaluation.sums {
            if let Some((number, stored)) = &sum.result {
                let counter = Counter { assumed: Assumed::Value(stored.clone()), number: Some(*number) };
                self.counters.insert(sum.key, Ok(counter));
            }
        }
        let (conditions, operations) = batch(request);
        if !conditions.is_empty() {
            self.written.extend(operations.iter().map(|operation| &operation.key()[..]));
        }
        for (operation, key) in operations.iter().zip(keys.iter().skip(conditions.len())) {
            if matches!(operation.operation, Some(WireOperation::Put(_) | WireOperation::Delete(_))) {
                self.counters.remove(key);
            }
        }
    }

    /// A prepare changes no value yet, and of several batches that race for one key, only the first wins.
    fn is_likely_to_apply(&self, request: &Request) -> bool {
        let (conditions, _) = batch(request);
        let mut racing = conditions.iter().filter(|condition| condition.expected != Some(WireExpected::Exists(true)));
        !matches!(request, Request::Participate(_))
            && !racing.any(|condition| self.written.contains(&condition.key[..]))
    }

    /// Computes the sums of the next write.
    pub fn evaluate(&self, request: &Request, keys: &'r Keys) -> Result<Evaluation<'r>, ServiceError> {
        let mut sums: Vec<Sum<'r>> = Vec::new();
        let mut impossible = None;
        for add in adds(request) {
            let key: &[u8] = keys.as_slice().get(add.key_index).ok_or_else(kind_mismatch)?;
            let mut sum = Sum { key, position: add.position, assumed: None, result: None };
            if impossible.is_none() {
                let current = if let Some(earlier) = sums.iter().rfind(|earlier| earlier.key == key) {
                    earlier.result.as_ref().map(|(number, _)| *number)
                } else {
                    let counter = self.counters.get(key).ok_or_else(kind_mismatch)?.as_ref().map_err(Clone::clone)?;
                    sum.assumed = Some(counter.assumed.clone());
                    counter.number
                };
                match current.and_then(|number| number.checked_add(add.delta)).filter(|new| add.bounds.contains(new)) {
                    Some(number) => sum.result = Some((number, encode(self.cipher, add.user_key, number)?)),
                    None => impossible = Some(RefusedAdd { position: add.position, current }),
                }
            }
            sums.push(sum);
        }
        Ok(Evaluation { sums, impossible })
    }
}

impl Sum<'_> {
    fn assumption(&self) -> Option<Condition<'_>> {
        let expected = match self.assumed.as_ref()? {
            Assumed::Absent => Expected::Exists(false),
            Assumed::Version(commit) => Expected::WrittenAt(*commit),
            Assumed::Value(value) => Expected::Value(value),
        };
        Some(Condition { key: self.key, expected })
    }

    fn stored(&self) -> Option<&[u8]> {
        self.result.as_ref().map(|(_, stored)| &stored[..])
    }
}

impl Evaluation<'_> {
    /// Returns the write's command. An impossible write needs one too: the leader may have been deposed, and the write
    /// may be the retry of one that was applied.
    pub fn command(
        &self,
        call: &Call<'_>,
        request: &Request,
        keys: &Keys,
        leases: LeaseStatus,
    ) -> Result<EncodedCommand, ServiceError> {
        let (mut conditions, mut operations) = requests::changes(request, keys)?;
        let assumptions = self.sums.iter().filter_map(Sum::assumption);
        if let [Operation::SetCounter { value, .. }] = operations.as_mut_slice() {
            *value = self.sums.first().and_then(Sum::stored);
            conditions.extend(assumptions);
        } else {
            let mut sums = self.sums.iter();
            for operation in &mut operations {
                if let Operation::Add { sum, is_new, position, .. } = operation {
                    let evaluated = sums.next().ok_or_else(kind_mismatch)?;
                    *sum = evaluated.stored();
                    *is_new = matches!(evaluated.assumed, Some(Assumed::Absent));
                    *position = evaluated.position;
                }
            }
            let after_step = usize::from(operations.first().is_some_and(Operation::is_step));
            operations.splice(after_step..after_step, assumptions.map(Operation::Assume));
        }
        commands::encode(call, request, keys, Encoding { pages: PageEncoding::Whole, leases }, (conditions, operations))
    }
}
