//! Test helpers that run a checker on a history with a planted violation.
//!
//! Not here: the planted histories (in the tests of each checker).

use crate::history::{History, Operation};
use crate::violation::Violation;

type Check = fn(&History) -> (usize, Vec<Violation>);

/// Returns the messages of the violations that the checker finds.
pub(crate) fn judged(check: Check, operations: Vec<Operation>) -> Vec<String> {
    let (_, violations) = check(&History { operations, ..History::default() });
    violations.into_iter().map(|violation| violation.message).collect()
}

/// Asserts that the checker finds a violation, and that every message contains `part`.
#[track_caller]
pub(crate) fn broken(check: Check, operations: Vec<Operation>, part: &str) {
    let found = judged(check, operations);
    assert!(
        !found.is_empty() && found.iter().all(|message| message.contains(part)),
        "{part:?} is not in every message of {found:?}"
    );
}
