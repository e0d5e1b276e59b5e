//! Checks a linearizable FIFO queue: each element is popped exactly once, in the order of the pushes. The elements must
//! be distinct, and the queue must have been drained at the end of the history.
//!
//! The checker looks for the four violations of Henzinger, Sezgin and Vafeiadis, "Aspect-Oriented Linearizability
//! Proofs": a popped element that was never pushed, an element that is popped twice, elements that are popped out of
//! order, and an empty result from a non-empty queue. Each pop of unknown outcome excuses one missing element.

use std::collections::{HashMap, HashSet};

use super::{Timed, UNKNOWN};

/// An operation on the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// A push of this element.
    Push(u64),
    /// A pop, with its element; `None` if the queue was empty or no response arrived.
    Pop(Option<u64>),
}

/// Returns the violations in a queue's history.
#[must_use]
pub fn judge(history: &[Timed<Call>]) -> Vec<String> {
    let (mut pushes, mut pops, mut empty, mut found) = (HashMap::new(), HashMap::new(), Vec::new(), Vec::new());
    for one in history {
        match one.observed {
            Call::Push(element) => drop(pushes.insert(element, one)),
            Call::Pop(Some(element)) => {
                found.extend(pops.insert(element, one).map(|_| format!("{element} was popped twice")))
            }
            Call::Pop(None) => empty.push(one),
        }
    }
    let (unanswered, empty): (Vec<&Timed<Call>>, Vec<&Timed<Call>>) =
        empty.into_iter().partition(|one: &&Timed<Call>| one.complete == UNKNOWN);
    // For each element that was certainly pushed and popped: the interval during which it was certainly queued.
    let mut stays: Vec<(u64, u64)> = Vec::new();
    let mut missing = HashSet::new();
    for push in history.iter().filter(|one| one.complete != UNKNOWN) {
        let Call::Push(element) = push.observed else { continue };
        match pops.get(&element) {
            Some(pop) => stays.push((push.complete, pop.invoke)),
            None => drop(missing.insert(element)),
        }
    }
    if missing.len() > unanswered.len() {
        found.push(format!("{} elements are missing, and {} pops were not answered", missing.len(), unanswered.len()));
    }
    stays.sort_unstable();
    stays.iter_mut().fold(0, |latest, (_, until)| {
        *until = latest.max(*until);
        *until
    });
    // Whether some element was queued before the time `before` and was still queued after the time `after`.
    let outstays = |before: u64, after: u64| {
        let last = stays.partition_point(|(since, _)| *since < before).checked_sub(1);
        last.and_then(|at| stays.get(at)).is_some_and(|(_, until)| *until > after)
    };
    for pop in history {
        let Call::Pop(Some(element)) = pop.observed else { continue };
        match pushes.get(&element).filter(|push| push.invoke <= pop.complete) {
            None => found.push(format!("{element} was popped before it was pushed")),
            Some(push) if outstays(push.invoke, pop.complete) => found.push(format!("{element} overtook another")),
            Some(_) => {}
        }
    }
    let wrong = empty.into_iter().filter(|pop| outstays(pop.invoke, pop.complete));
    found.extend(wrong.map(|pop| format!("{pop:?} found nothing, while an element waited")));
    found
}

#[cfg(test)]
mod tests {
    use super::Call::{Pop, Push};
    use super::*;
    use crate::objects::history;

    fn after_two_pushes(pops: &[Option<u64>], more: &[(u64, u64, Call)]) -> String {
        let pops = (5..).step_by(2).zip(pops).map(|(at, got)| (at, at + 1, Pop(*got)));
        let calls: Vec<_> =
            [(1, 2, Push(1)), (3, 4, Push(2))].into_iter().chain(pops).chain(more.iter().copied()).collect();
        judge(&history(&calls)).concat()
    }

    #[test]
    fn an_operation_without_a_response_may_have_taken_effect() {
        assert_eq!(after_two_pushes(&[Some(1), Some(2), None], &[(0, UNKNOWN, Push(3))]), "");
        assert_eq!(after_two_pushes(&[Some(2), Some(3)], &[(0, UNKNOWN, Push(3)), (0, UNKNOWN, Pop(None))]), "");
    }

    #[test]
    fn each_kind_of_queue_violation_is_caught() {
        for (pops, expected) in [
            (&[Some(1), Some(2), Some(2)][..], "twice"),
            (&[Some(1), None], "missing"),
            (&[Some(2), Some(1)], "overtook"),
            (&[Some(1), Some(2), Some(3)], "before it was pushed"),
            (&[Some(1), None, Some(2)], "found nothing"),
        ] {
            assert!(after_two_pushes(pops, &[]).contains(expected), "{pops:?}");
        }
    }
}
