//! A queue whose elements are all different, and which was emptied in the end: each comes out once, in the order in which they went in.
//!
//! The ways to fail are those of Henzinger, Sezgin and Vafeiadis, "Aspect-Oriented Linearizability Proofs": an element that nobody pushed,
//! one that comes twice, one that overtakes, and a queue that is empty while it is not. A pop without an answer excuses one that is missing.

use std::collections::{HashMap, HashSet};

use super::{Timed, UNKNOWN};

/// What is done to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// This element.
    Push(u64),
    /// What it got; None also if it was not answered.
    Pop(Option<u64>),
}

/// What no linearizable queue does.
#[must_use]
pub fn judge(history: &[Timed<Call>]) -> Vec<String> {
    let (mut pushes, mut pops, mut empty, mut found) = (HashMap::new(), HashMap::new(), Vec::new(), Vec::new());
    for one in history {
        match one.what {
            Call::Push(element) => drop(pushes.insert(element, one)),
            Call::Pop(Some(element)) => {
                found.extend(pops.insert(element, one).map(|_| format!("{element} came twice")))
            }
            Call::Pop(None) => empty.push(one),
        }
    }
    let (open, empty): (Vec<&Timed<Call>>, Vec<&Timed<Call>>) =
        empty.into_iter().partition(|one: &&Timed<Call>| one.complete == UNKNOWN);
    // For each element that surely went in and came out: from when it surely was in, and until when.
    let mut stays: Vec<(u64, u64)> = Vec::new();
    let mut missing = HashSet::new();
    for push in history.iter().filter(|one| one.complete != UNKNOWN) {
        let Call::Push(element) = push.what else { continue };
        match pops.get(&element) {
            Some(pop) => stays.push((push.complete, pop.invoke)),
            None => drop(missing.insert(element)),
        }
    }
    if missing.len() > open.len() {
        found.push(format!("{} elements are missing, and {} pops were not answered", missing.len(), open.len()));
    }
    stays.sort_unstable();
    stays.iter_mut().fold(0, |latest, (_, until)| {
        *until = latest.max(*until);
        *until
    });
    // Whether an element that was in before the one moment still was after the other.
    let outstays = |before: u64, after: u64| {
        let last = stays.partition_point(|(since, _)| *since < before).checked_sub(1);
        last.and_then(|at| stays.get(at)).is_some_and(|(_, until)| *until > after)
    };
    for pop in history {
        let Call::Pop(Some(element)) = pop.what else { continue };
        match pushes.get(&element).filter(|push| push.invoke <= pop.complete) {
            None => found.push(format!("{element} came out, and had not gone in")),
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
    fn what_was_not_answered_may_have_happened() {
        assert_eq!(after_two_pushes(&[Some(1), Some(2), None], &[(0, UNKNOWN, Push(3))]), "");
        assert_eq!(after_two_pushes(&[Some(2), Some(3)], &[(0, UNKNOWN, Push(3)), (0, UNKNOWN, Pop(None))]), "");
    }

    #[test]
    fn each_way_to_fail_is_found() {
        for (pops, said) in [
            (&[Some(1), Some(2), Some(2)][..], "twice"),
            (&[Some(1), None], "missing"),
            (&[Some(2), Some(1)], "overtook"),
            (&[Some(1), Some(2), Some(3)], "not gone in"),
            (&[Some(1), None, Some(2)], "found nothing"),
        ] {
            assert!(after_two_pushes(pops, &[]).contains(said), "{pops:?}");
        }
    }
}
