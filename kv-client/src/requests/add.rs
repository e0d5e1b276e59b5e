//! The bounded `add` of a batch: its message and its error.
//!
//! Not here: building and sending the batch (`batch`); a single unbounded addition (`increment`).

use std::fmt;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use kv_proto::errors::Outcome;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::write_operation::Operation;

use crate::error::Error;
use crate::service_error::ServiceError;

/// The error of [`Batch::with_values`](crate::Batch::with_values).
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum AddError {
    /// A bound refused the batch, so nothing was written.
    #[error(transparent)]
    OutOfBounds(OutOfBounds),
    /// The request failed for another reason, such as an overflow or a timeout.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A violated bound becomes `REFUSED`, with the same message.
impl From<AddError> for Error {
    fn from(error: AddError) -> Self {
        match error {
            AddError::OutOfBounds(violation) => {
                let error = ServiceError::Refused { why: violation.to_string(), force: String::new() };
                Self::Service { error, outcome: Outcome::NotApplied, attempts: violation.attempts }
            }
            AddError::Failed(error) => error,
        }
    }
}

/// The first add of a batch whose sum would have been outside its bounds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutOfBounds {
    /// The counter's key.
    pub key: Bytes,
    /// The add's position among all writes of the batch.
    pub operation: usize,
    /// The counter's value before this add.
    pub current: i64,
    /// The amount that was not added.
    pub delta: i64,
    /// The lowest permitted sum.
    pub min: i64,
    /// The highest permitted sum.
    pub max: i64,
    attempts: u32,
}

impl OutOfBounds {
    /// Combines a node's refusal with the operations of the refused batch.
    #[must_use]
    pub fn of(violation: pb::BoundViolation, operations: &[pb::WriteOperation]) -> Self {
        let operation = violation.operation as usize;
        let add = operations.get(operation).and_then(pb::WriteOperation::as_add).cloned().unwrap_or_default();
        Self {
            key: violation.key,
            operation,
            current: violation.current,
            delta: add.delta,
            min: add.min.unwrap_or(i64::MIN),
            max: add.max.unwrap_or(i64::MAX),
            attempts: 1,
        }
    }

    pub(super) fn after(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }
}

impl fmt::Display for OutOfBounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, current, delta, min, max, .. } = self;
        let key = std::str::from_utf8(key).map_or_else(|_| format!("{key:?}"), |text| format!("{text:?}"));
        let (name, bound) = if current.saturating_add(*delta) < *min { ("minimum", min) } else { ("maximum", max) };
        write!(f, "cannot add {delta} to key {key}: it holds {current}, and the {name} is {bound}")
    }
}

impl std::error::Error for OutOfBounds {}

pub(super) fn operation(
    key: Bytes,
    delta: i64,
    bounds: &impl RangeBounds<i64>,
    expiry: Option<pb::Expiry>,
) -> pb::WriteOperation {
    let inclusive = |bound: Bound<&i64>, inward: i64| match bound {
        Bound::Included(limit) => Some(Some(*limit)),
        Bound::Excluded(limit) => limit.checked_add(inward).map(Some),
        Bound::Unbounded => Some(None),
    };
    // A range such as `..i64::MIN` has no inclusive form. The node refuses it like any other empty range.
    let empty = (Some(i64::MAX), Some(i64::MIN));
    let (min, max) = inclusive(bounds.start_bound(), 1).zip(inclusive(bounds.end_bound(), -1)).unwrap_or(empty);
    let add = pb::AddOperation { key, delta, min, max, expiry, position: 0 };
    pb::WriteOperation { operation: Some(Operation::Add(add)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(bounds: impl RangeBounds<i64>) -> (Option<i64>, Option<i64>) {
        let operation = operation(Bytes::new(), 1, &bounds, None);
        operation.as_add().map(|add| (add.min, add.max)).unwrap()
    }

    #[test]
    fn every_kind_of_range_becomes_inclusive_bounds() {
        assert_eq!(sent(..), (None, None));
        assert_eq!(sent(0..), (Some(0), None));
        assert_eq!(sent(-5..10), (Some(-5), Some(9)));
        assert_eq!(sent((Bound::Excluded(0), Bound::Included(10))), (Some(1), Some(10)));
        assert_eq!(sent(..i64::MIN), (Some(i64::MAX), Some(i64::MIN)));
    }
}
