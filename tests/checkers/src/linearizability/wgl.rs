//! Checks linearizability of a register with Wing and Gong's backtracking search and Lowe's memoization (WGL).
//!
//! Invariants: the search applies to any register, but its time is exponential in the number of concurrent operations.
//!
//! Not here: the fast algorithm for unique values (zones).

use std::collections::HashSet;

use super::{Action, Step};
use crate::history::ApplyStatus;

/// The result of the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// A linearization exists.
    Linearizable,
    /// No linearization exists.
    NotLinearizable,
    /// The search exceeded its budget.
    Undecided,
}

/// A partial linearization: a bit set of the steps linearized so far, and the register's value after them.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Prefix<'h> {
    linearized: Vec<u64>,
    value: Option<&'h str>,
}

impl Prefix<'_> {
    fn contains(&self, index: usize) -> bool {
        self.linearized.get(index / 64).is_some_and(|word| word & (1 << (index % 64)) != 0)
    }

    fn put(&mut self, index: usize) {
        if let Some(word) = self.linearized.get_mut(index / 64) {
            *word |= 1 << (index % 64);
        }
    }
}

/// Searches for a linearization, and gives up after visiting `prefixes_max` partial ones.
#[must_use]
pub fn check(steps: &[Step<'_>], prefixes_max: usize) -> Answer {
    let mut steps: Vec<&Step<'_>> = steps.iter().filter(|step| step.apply_status != ApplyStatus::NotApplied).collect();
    steps.sort_by_key(|step| step.invoke);
    let first = Prefix { linearized: vec![0; steps.len().div_ceil(64)], value: None };
    let mut visited = HashSet::from([first.clone()]);
    let mut stack = vec![first];
    while let Some(prefix) = stack.pop() {
        if visited.len() > prefixes_max {
            return Answer::Undecided;
        }
        let missing = || steps.iter().enumerate().filter(|(index, _)| !prefix.contains(*index));
        let bound = missing()
            .filter(|(_, step)| step.apply_status == ApplyStatus::Applied)
            .map(|(_, step)| step.complete)
            .min();
        let Some(bound) = bound else { return Answer::Linearizable };
        for (index, step) in missing().take_while(|(_, step)| step.invoke <= bound) {
            let Some(value) = after(prefix.value, step.action) else { continue };
            let mut longer = Prefix { value, ..prefix.clone() };
            longer.put(index);
            if visited.insert(longer.clone()) {
                stack.push(longer);
            }
        }
    }
    Answer::NotLinearizable
}

/// The register's value after the action; `None` if the action is impossible in a register that holds `value`.
fn after<'h>(value: Option<&'h str>, action: Action<'h>) -> Option<Option<&'h str>> {
    match action {
        Action::Read(seen) => (seen == value).then_some(value),
        Action::Write(new) => Some(new),
        Action::Swap(seen, new) => (seen == value).then_some(Some(new)),
        Action::SpuriousRefusal => None,
    }
}
