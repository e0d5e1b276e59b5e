//! Checks strict serializability: committed transactions appear to run one at a time, in an order consistent with real
//! time.
//!
//! The checker builds the dependency graph of the transactions and searches it for cycles (Adya, "Generalized Isolation
//! Level Definitions"; Kingsbury and Alvaro, "Elle"). Its edges are write-write, write-read, read-write
//! (anti-dependency) and real-time dependencies. A cycle means that no valid serial order exists. The version order of
//! a key is the order of its commit timestamps, which increase for each key.
//!
//! Invariants: a transaction of unknown outcome counts as committed, with all its writes, once one of them was read.
//!
//! Not here: single-key reads and writes (linearizability).

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use crate::history::{ApplyStatus, History, Transaction};
use crate::violation::Violation;

const PROPERTY: &str = "serializability";

/// The most cycles reported. Further cycles most likely have the same cause.
const CYCLES_MAX: usize = 5;

/// The number of transactions from which the search for a short cycle starts.
const CYCLE_SEARCH_STARTS: usize = 50;

/// An edge of the dependency graph: the reason why one transaction precedes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    /// The first completed before the second started.
    RealTime,
    /// The second overwrote a version that the first wrote.
    WriteWrite,
    /// The second read a version that the first wrote.
    WriteRead,
    /// The second overwrote a version that the first read (an anti-dependency).
    ReadWrite,
}

/// The dependency graph: the outgoing edges of each transaction, by its index in the history.
type Graph = BTreeMap<usize, BTreeSet<(usize, Dependency)>>;

/// A key and the value that was written to it.
type Written<'h> = (&'h str, &'h str);

/// Checks all transactions. Returns their number, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    let all = &history.transactions;
    let writers: HashMap<Written<'_>, usize> = all
        .iter()
        .enumerate()
        .flat_map(|(at, one)| one.writes.iter().map(move |(key, value)| ((key.as_str(), value.as_str()), at)))
        .collect();
    let mut faults = Vec::new();
    let versions = versions(all, &writers, &mut faults);
    let mut graph = dependencies(all, &writers, &versions);
    add_real_time_edges(all, &versions, &mut graph);
    faults.extend(cycles(&graph).iter().map(|cycle| describe(all, cycle)));
    (all.len(), faults.into_iter().map(|message| Violation::new(PROPERTY, message)).collect())
}

/// Returns the commit timestamps of the transactions that took effect. Adds to `faults` each read of a value that was
/// never written, was not applied, or has a different version than its transaction.
fn versions(
    all: &[Transaction],
    writers: &HashMap<Written<'_>, usize>,
    faults: &mut Vec<String>,
) -> BTreeMap<usize, u64> {
    let is_committed = |one: &Transaction| one.outcome.apply_status() == ApplyStatus::Applied;
    let committed = all.iter().enumerate().filter(|(_, one)| is_committed(one));
    let mut versions: BTreeMap<usize, u64> =
        committed.map(|(at, one)| (at, one.outcome.written().unwrap_or_default())).collect();
    // A transaction of unknown outcome may have read from another, so each one found to be committed is queued too.
    let mut readers: VecDeque<usize> = versions.keys().copied().collect();
    while let Some(reader) = readers.pop_front() {
        for (key, found) in all.get(reader).into_iter().flat_map(|one| &one.reads) {
            let Some(found) = found else { continue };
            let context =
                || format!("key {key} in the transaction of process {}", all.get(reader).map_or(0, |one| one.process));
            let Some(writer) = writers.get(&(key.as_str(), found.value.as_str())).copied() else {
                faults.push(format!("{}: {:?} was read, which no transaction wrote", context(), found.value));
                continue;
            };
            match (versions.get(&writer), all.get(writer).map(|one| one.outcome.apply_status())) {
                (_, Some(ApplyStatus::NotApplied)) => {
                    faults.push(format!(
                        "{}: {:?} was read, of a transaction that was not applied",
                        context(),
                        found.value
                    ));
                }
                (Some(version), _) if *version != found.version => {
                    let other = found.version;
                    faults.push(format!(
                        "{}: {:?} has version {other}, and its transaction {version}",
                        context(),
                        found.value
                    ));
                }
                (Some(_), _) => {}
                (None, _) => {
                    versions.insert(writer, found.version);
                    readers.push_back(writer);
                }
            }
        }
    }
    versions
}

/// Builds the write-write, write-read and read-write edges from the version order of each key.
fn dependencies(all: &[Transaction], writers: &HashMap<Written<'_>, usize>, versions: &BTreeMap<usize, u64>) -> Graph {
    let mut chains: BTreeMap<&str, Vec<(u64, usize)>> = BTreeMap::new();
    for (writer, version) in versions {
        for (key, _) in all.get(*writer).into_iter().flat_map(|one| &one.writes) {
            chains.entry(key).or_default().push((*version, *writer));
        }
    }
    let mut graph = Graph::new();
    let mut before = |one: usize, other: usize, dependency| {
        if one != other {
            graph.entry(one).or_default().insert((other, dependency));
        }
    };
    for chain in chains.values_mut() {
        chain.sort_unstable();
        for ((_, one), (_, next)) in chain.iter().zip(chain.iter().skip(1)) {
            before(*one, *next, Dependency::WriteWrite);
        }
    }
    for reader in versions.keys() {
        for (key, found) in all.get(*reader).into_iter().flat_map(|one| &one.reads) {
            let seen = found.as_ref().map_or(0, |found| found.version);
            if let Some(writer) = found.as_ref().and_then(|found| writers.get(&(key.as_str(), found.value.as_str()))) {
                before(*writer, *reader, Dependency::WriteRead);
            }
            let chain = chains.get(key.as_str()).map_or(&[][..], Vec::as_slice);
            let next = chain.get(chain.partition_point(|(version, _)| *version <= seen));
            if let Some((_, next)) = next {
                before(*reader, *next, Dependency::ReadWrite);
            }
        }
    }
    graph
}

/// Adds the real-time edges. Only the most recently completed transactions get an edge, because earlier ones are
/// ordered transitively.
fn add_real_time_edges(all: &[Transaction], versions: &BTreeMap<usize, u64>, graph: &mut Graph) {
    let committed = || versions.keys().filter_map(|at| Some((*at, all.get(*at)?)));
    let ends = committed().filter(|(_, one)| one.outcome.apply_status() == ApplyStatus::Applied);
    // At equal times, invocations sort before completions, so the transactions count as concurrent.
    let mut events: Vec<(u64, bool, usize)> = committed().map(|(at, one)| (one.invoke, false, at)).collect();
    events.extend(ends.filter_map(|(at, one)| Some((one.complete?, true, at))));
    events.sort_unstable();
    let mut last: Vec<(u64, usize)> = Vec::new();
    for (time, is_end, at) in events {
        if is_end {
            let began = all.get(at).map_or(0, |one| one.invoke);
            last.retain(|(ended, _)| *ended >= began);
            last.push((time, at));
        } else {
            for (_, earlier) in &last {
                graph.entry(*earlier).or_default().insert((at, Dependency::RealTime));
            }
        }
    }
}

/// Finds short, disjoint cycles, at most [`CYCLES_MAX`].
fn cycles(graph: &Graph) -> Vec<Vec<(usize, Dependency)>> {
    let mut remaining = cycle_candidates(graph);
    let mut found = Vec::new();
    while found.len() < CYCLES_MAX && !remaining.is_empty() {
        let shortest = remaining
            .iter()
            .take(CYCLE_SEARCH_STARTS)
            .filter_map(|from| cycle(graph, &remaining, *from))
            .min_by_key(Vec::len);
        let Some(shortest) = shortest else { break };
        for (member, _) in &shortest {
            remaining.remove(member);
        }
        found.push(shortest);
        // Drops the transactions whose only cycles went through the members just removed.
        remaining = cycle_candidates(&subgraph(graph, &remaining));
    }
    found
}

fn subgraph(graph: &Graph, remaining: &BTreeSet<usize>) -> Graph {
    let inner = |after: &BTreeSet<(usize, Dependency)>| {
        after.iter().copied().filter(|(to, _)| remaining.contains(to)).collect()
    };
    graph.iter().filter(|(from, _)| remaining.contains(from)).map(|(from, after)| (*from, inner(after))).collect()
}

/// The transactions that remain after repeatedly removing those without a predecessor (Kahn's algorithm).
fn cycle_candidates(graph: &Graph) -> BTreeSet<usize> {
    let mut before: BTreeMap<usize, usize> = graph.keys().map(|from| (*from, 0)).collect();
    for (to, _) in graph.values().flatten() {
        *before.entry(*to).or_default() += 1;
    }
    let mut free: Vec<usize> = before.iter().filter(|(_, count)| **count == 0).map(|(at, _)| *at).collect();
    while let Some(at) = free.pop() {
        before.remove(&at);
        for (to, _) in graph.get(&at).into_iter().flatten() {
            if let Some(count) = before.get_mut(to) {
                *count -= 1;
                if *count == 0 {
                    free.push(*to);
                }
            }
        }
    }
    before.into_keys().collect()
}

/// The shortest cycle through `from`, by breadth-first search. Each member comes with its edge to the next.
fn cycle(graph: &Graph, remaining: &BTreeSet<usize>, from: usize) -> Option<Vec<(usize, Dependency)>> {
    let mut predecessors: BTreeMap<usize, (usize, Dependency)> = BTreeMap::new();
    let mut next = VecDeque::from([from]);
    while let Some(at) = next.pop_front() {
        for (to, dependency) in graph.get(&at)?.iter().filter(|(to, _)| remaining.contains(to)) {
            if *to == from {
                let mut path = vec![(at, *dependency)];
                let mut last = at;
                while let Some((earlier, dependency)) = predecessors.get(&last) {
                    path.push((*earlier, *dependency));
                    last = *earlier;
                }
                path.reverse();
                return Some(path);
            }
            if !predecessors.contains_key(to) {
                predecessors.insert(*to, (at, *dependency));
                next.push_back(*to);
            }
        }
    }
    None
}

/// Names the anomaly in Adya's terms, and lists the transactions of the cycle.
fn describe(all: &[Transaction], cycle: &[(usize, Dependency)]) -> String {
    let has = |dependency| cycle.iter().filter(|(_, why)| *why == dependency).count();
    let name = match (has(Dependency::ReadWrite), has(Dependency::WriteRead), has(Dependency::RealTime)) {
        (0, 0, 0) => "a write cycle (G0)",
        (0, _, 0) => "circular information flow (G1c)",
        (1, _, 0) => "a read that missed a write (G-single)",
        (_, _, 0) => "write skew (G2)",
        _ => "a cycle that contradicts real time",
    };
    let step = |(at, dependency): &(usize, Dependency)| {
        let one = all.get(*at);
        let why = match dependency {
            Dependency::RealTime => "completed before",
            Dependency::WriteWrite => "wrote a version overwritten by",
            Dependency::WriteRead => "wrote a version read by",
            Dependency::ReadWrite => "read a version overwritten by",
        };
        let (process, invoke) = one.map_or((0, 0), |one| (one.process, one.invoke));
        format!("the transaction of process {process} at {invoke} {why}")
    };
    format!("{name}: {} the first", cycle.iter().map(step).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Outcome, Versioned};

    type Reads<'a> = &'a [(&'a str, Option<(&'a str, u64)>)];

    /// A transaction that runs in its own process for ten time units from `at`.
    fn transaction(at: u64, reads: Reads<'_>, writes: &[(&str, &str)], outcome: Outcome) -> Transaction {
        let found = |(value, version): (&str, u64)| Versioned { value: value.to_owned(), version };
        Transaction {
            process: at,
            invoke: at,
            complete: Some(at + 10),
            reads: reads.iter().map(|(key, entry)| ((*key).to_owned(), entry.map(found))).collect(),
            writes: writes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            outcome,
        }
    }

    fn written(version: u64) -> Outcome {
        Outcome::Written { version }
    }

    fn unknown() -> Outcome {
        Outcome::Unknown { reason: String::new() }
    }

    fn judged(transactions: Vec<Transaction>) -> Vec<String> {
        let (judged, violations) = check(&History { transactions: transactions.clone(), ..History::default() });
        assert_eq!(judged, transactions.len());
        violations.into_iter().map(|violation| violation.message).collect()
    }

    #[track_caller]
    fn broken(transactions: Vec<Transaction>, part: &str) {
        let found = judged(transactions);
        assert!(found.len() == 1 && found[0].contains(part), "{part:?} is not all of {found:?}");
    }

    #[test]
    fn sequential_and_independent_concurrent_transactions_pass() {
        let first = transaction(0, &[("a", None)], &[("a", "1"), ("b", "1")], written(1));
        let second = transaction(20, &[("a", Some(("1", 1)))], &[("a", "2")], written(2));
        let beside = transaction(21, &[("b", Some(("1", 1)))], &[("b", "2")], written(3));
        let read_only = transaction(22, &[("a", Some(("1", 1))), ("b", Some(("1", 1)))], &[], written(0));
        assert_eq!(judged(vec![first, second, beside, read_only]), Vec::<String>::new());
    }

    #[test]
    fn a_lost_update_is_found() {
        let begin = transaction(0, &[], &[("a", "0")], written(1));
        let add = |at, value| transaction(at, &[("a", Some(("0", 1)))], &[("a", value)], written(at));
        broken(vec![begin, add(20, "1"), add(21, "2")], "G-single");
    }

    #[test]
    fn write_skew_is_found_on_present_and_absent_keys() {
        for found in [None, Some(("0", 1))] {
            let begin =
                transaction(0, &[], &[("a", "0"), ("b", "0")], if found.is_some() { written(1) } else { unknown() });
            let one = transaction(20, &[("a", found), ("b", found)], &[("a", "1")], written(5));
            let other = transaction(21, &[("a", found), ("b", found)], &[("b", "1")], written(6));
            broken(vec![begin, one, other], "G2");
        }
    }

    #[test]
    fn a_read_of_half_a_transaction_is_found() {
        let begin = transaction(0, &[], &[("a", "0"), ("b", "0")], written(1));
        let both = transaction(20, &[], &[("a", "1"), ("b", "1")], written(2));
        let half = transaction(21, &[("a", Some(("1", 2))), ("b", Some(("0", 1)))], &[], written(0));
        broken(vec![begin, both, half], "G-single");
    }

    #[test]
    fn circular_information_flow_is_found() {
        let one = transaction(0, &[("b", Some(("1", 2)))], &[("a", "1")], written(1));
        let other = transaction(1, &[("a", Some(("1", 1)))], &[("b", "1")], written(2));
        broken(vec![one, other], "G1c");
    }

    #[test]
    fn a_long_fork_is_found() {
        let (one, other) =
            (transaction(0, &[], &[("a", "1")], written(1)), transaction(1, &[], &[("b", "1")], written(2)));
        let sees_one = transaction(2, &[("a", Some(("1", 1))), ("b", None)], &[], written(0));
        let sees_other = transaction(3, &[("a", None), ("b", Some(("1", 2)))], &[], written(0));
        broken(vec![one, other, sees_one, sees_other], "G2");
    }

    #[test]
    fn a_stale_transactional_read_is_found() {
        let write = transaction(0, &[], &[("a", "1")], written(1));
        let late = transaction(20, &[("a", None)], &[], written(0));
        broken(vec![write, late], "real time");
    }

    #[test]
    fn aborted_and_garbage_reads_are_found() {
        let refused = transaction(0, &[], &[("a", "1")], Outcome::NotApplied { reason: String::new() });
        let read = |version| transaction(20, &[("a", Some(("1", version)))], &[], written(0));
        broken(vec![refused, read(1)], "not applied");
        broken(vec![read(1)], "no transaction wrote");
        broken(vec![transaction(0, &[], &[("a", "1")], written(2)), read(3)], "has version 3");
    }

    #[test]
    fn a_transaction_of_unknown_outcome_is_atomic_once_observed() {
        let both = transaction(0, &[], &[("a", "1"), ("b", "1")], unknown());
        let sees = transaction(20, &[("a", Some(("1", 2)))], &[], written(0));
        let misses = transaction(40, &[("b", None)], &[], written(0));
        assert_eq!(judged(vec![both.clone(), misses.clone()]), Vec::<String>::new(), "it may never be applied");
        broken(vec![both, sees, misses], "real time");
    }

    #[test]
    fn a_history_of_fifty_thousand_transactions_passes() {
        let one = |at: u64| {
            let value = at.to_string();
            let key = format!("k{}", at % 10);
            let found = (at > 10).then(|| ((at - 10).to_string(), at - 10));
            let found = found.as_ref().map(|(value, version)| (value.as_str(), *version));
            transaction(at * 5, &[(&key, found)], &[(&key, &value)], written(at))
        };
        assert_eq!(judged((1..50_000).map(one).collect()), Vec::<String>::new());
    }
}
