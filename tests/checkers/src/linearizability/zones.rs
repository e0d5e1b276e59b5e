//! Checks linearizability of a register with unique values in O(n log n).
//!
//! This is the zone algorithm of Gibbons and Korach ("Testing Shared Memories", 1997), extended to compare-and-sets.
//! Each write forms a cluster with the reads that returned its value. A successful compare-and-set is the last
//! operation of the cluster that it read and the first of the cluster that it wrote, so such clusters are adjacent and
//! form a chain. Chain A must precede chain B if an operation of A completed before an operation of B was invoked. The
//! history is linearizable if and only if these constraints have no cycle. Every cycle contains a cycle of two chains
//! (the chain with the earliest completion and its predecessor), so it is enough to check pairs.
//!
//! Invariants: a write of unknown outcome counts as applied if its value was observed. Otherwise it counts as not
//! applied, which adds the fewest constraints.
//!
//! Not here: registers whose values repeat or that are deleted (wgl).

use std::collections::HashMap;

use super::{Action, Step};
use crate::history::ApplyStatus;

/// Why a register was not found linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The algorithm does not apply, because values repeat or the key was deleted.
    NotApplicable,
    /// The history is not linearizable.
    Violated(String),
}

/// A value and the operations on it.
#[derive(Clone, Debug)]
struct Cluster<'h> {
    value: Option<&'h str>,
    /// The step that wrote it; None for the initial value.
    writer: Option<Step<'h>>,
    /// Whether the value was certainly written.
    is_written: bool,
    /// The earliest completion of its operations.
    first_end: i64,
    /// The latest invocation of its operations.
    last_start: i64,
    /// The cluster of the value that a compare-and-set replaced this value with.
    next: Option<usize>,
    /// Whether a compare-and-set wrote this value.
    is_next: bool,
}

/// The interval from the earliest completion to the latest invocation in a chain, and the chain's first value.
#[derive(Clone, Copy, Debug)]
struct Zone<'h> {
    first_end: i64,
    last_start: i64,
    value: Option<&'h str>,
}

/// Checks whether the steps are linearizable.
///
/// # Errors
/// If they are not, or if the algorithm does not apply.
pub fn check(steps: &[Step<'_>]) -> Result<(), Fault> {
    let mut clusters = Clusters::of(steps)?;
    clusters.mark_written(steps)?;
    clusters.join(steps)?;
    clusters.add_reads(steps)?;
    pairwise(clusters.chains()?)
}

struct Clusters<'h> {
    list: Vec<Cluster<'h>>,
    by_value: HashMap<Option<&'h str>, usize>,
}

impl<'h> Clusters<'h> {
    /// Creates one cluster for the absent key, and one for the value of each attempted write.
    fn of(steps: &[Step<'h>]) -> Result<Self, Fault> {
        let mut clusters = Self { list: vec![], by_value: HashMap::new() };
        clusters.add(None, None);
        for step in steps {
            let value = match step.action {
                Action::Read(_) => continue,
                Action::SpuriousRefusal => {
                    return Err(violated(
                        "a compare-and-set was refused although the key had the expected value".to_owned(),
                    ));
                }
                Action::Write(None) => return Err(Fault::NotApplicable),
                Action::Write(Some(value)) | Action::Swap(_, value) => Some(value),
            };
            if clusters.by_value.contains_key(&value) {
                return Err(Fault::NotApplicable);
            }
            clusters.add(value, Some(step.clone()));
        }
        Ok(clusters)
    }

    fn add(&mut self, value: Option<&'h str>, writer: Option<Step<'h>>) {
        let initial = writer.is_none();
        let is_written = initial || writer.as_ref().is_some_and(|step| step.apply_status == ApplyStatus::Applied);
        // The initial value precedes every operation.
        let (first_end, last_start) = if initial { (i64::MIN, i64::MIN) } else { (i64::MAX, i64::MIN) };
        self.by_value.insert(value, self.list.len());
        self.list.push(Cluster { value, writer, is_written, first_end, last_start, next: None, is_next: false });
    }

    fn index_of(&self, value: Option<&'h str>) -> Result<usize, Fault> {
        let index = self.by_value.get(&value).copied();
        index.ok_or_else(|| violated(format!("{} was seen and never written", name(value))))
    }

    fn at(&mut self, index: usize) -> &mut Cluster<'h> {
        self.list.get_mut(index).expect("indexes come from `add`")
    }

    /// Marks every observed value as written and, transitively, the value that its compare-and-set replaced.
    fn mark_written(&mut self, steps: &[Step<'h>]) -> Result<(), Fault> {
        let mut seen: Vec<Option<&'h str>> = vec![];
        for step in steps.iter().filter(|step| step.apply_status == ApplyStatus::Applied) {
            match step.action {
                Action::Read(value) | Action::Swap(value, _) => seen.push(value),
                Action::Write(_) | Action::SpuriousRefusal => {}
            }
        }
        while let Some(value) = seen.pop() {
            let index = self.index_of(value)?;
            let cluster = self.at(index);
            let Some(writer) = cluster.writer.clone() else { continue };
            if writer.apply_status == ApplyStatus::NotApplied {
                return Err(violated(format!("{} was seen and its write failed as not applied", name(value))));
            }
            if cluster.is_written {
                continue;
            }
            cluster.is_written = true;
            match writer.action {
                Action::Swap(from, _) => seen.push(from),
                Action::Read(_) | Action::Write(_) | Action::SpuriousRefusal => {}
            }
        }
        Ok(())
    }

    /// Adds the applied writes to their clusters, and links the clusters of each compare-and-set.
    fn join(&mut self, steps: &[Step<'h>]) -> Result<(), Fault> {
        for step in steps {
            let (from, to) = match step.action {
                Action::Read(_) | Action::SpuriousRefusal | Action::Write(None) => continue,
                Action::Write(Some(to)) => (None, to),
                Action::Swap(from, to) => (Some(from), to),
            };
            let index = self.index_of(Some(to))?;
            if !self.at(index).is_written {
                continue;
            }
            self.include(index, step);
            let Some(from) = from else { continue };
            let before = self.index_of(from)?;
            self.include(before, step);
            if self.at(before).next.replace(index).is_some() {
                return Err(violated(format!("two compare-and-sets replaced {}", name(from))));
            }
            self.at(index).is_next = true;
        }
        Ok(())
    }

    fn add_reads(&mut self, steps: &[Step<'h>]) -> Result<(), Fault> {
        for step in steps {
            let Action::Read(value) = step.action else { continue };
            if step.apply_status != ApplyStatus::Applied {
                continue;
            }
            let index = self.index_of(value)?;
            let written = self.at(index).writer.as_ref().map_or(i64::MIN, |writer| writer.invoke);
            if step.complete < written {
                return Err(violated(format!("{} was seen before it was written", name(value))));
            }
            self.include(index, step);
        }
        Ok(())
    }

    fn include(&mut self, index: usize, step: &Step<'h>) {
        let cluster = self.at(index);
        cluster.first_end = cluster.first_end.min(step.complete);
        cluster.last_start = cluster.last_start.max(step.invoke);
    }

    /// Returns one zone for each chain. The order within a chain is fixed, and is checked here.
    fn chains(self) -> Result<Vec<Zone<'h>>, Fault> {
        let mut zones = vec![];
        let mut joined = 0;
        for first in self.list.iter().filter(|cluster| cluster.is_written && !cluster.is_next) {
            let mut zone = Zone { first_end: i64::MAX, last_start: i64::MIN, value: first.value };
            let mut link = Some(first);
            while let Some(cluster) = link {
                if cluster.first_end < zone.last_start {
                    return Err(violated(format!(
                        "{} already existed before the start of an operation that read its predecessor",
                        name(cluster.value)
                    )));
                }
                zone.first_end = zone.first_end.min(cluster.first_end);
                zone.last_start = zone.last_start.max(cluster.last_start);
                joined += 1;
                link = cluster.next.and_then(|next| self.list.get(next));
            }
            zones.push(zone);
        }
        if joined < self.list.iter().filter(|cluster| cluster.is_written).count() {
            return Err(violated("compare-and-sets form a cycle".to_owned()));
        }
        Ok(zones)
    }
}

/// Looks for two conflicting chains: each has an operation that completed before an operation of the other started.
fn pairwise(zones: Vec<Zone<'_>>) -> Result<(), Fault> {
    let (mut forward, backward): (Vec<_>, Vec<_>) =
        zones.into_iter().partition(|zone| zone.first_end < zone.last_start);
    forward.sort_by_key(|zone| (zone.first_end, zone.last_start));
    for (one, next) in forward.iter().zip(forward.iter().skip(1)) {
        if next.first_end < one.last_start {
            return Err(conflict(one, next));
        }
    }
    // The forward zones are disjoint, so a backward zone can lie only within the last one that starts before it.
    for zone in backward {
        let after = forward.partition_point(|other| other.first_end < zone.last_start);
        let enclosing = after.checked_sub(1).and_then(|index| forward.get(index));
        if let Some(enclosing) = enclosing.filter(|enclosing| zone.first_end < enclosing.last_start) {
            return Err(conflict(enclosing, &zone));
        }
    }
    Ok(())
}

fn conflict(one: &Zone<'_>, other: &Zone<'_>) -> Fault {
    violated(format!(
        "{} and {} (or their compare-and-set successors) each existed both before and after the other: a stale read or \
         a lost write",
        name(one.value),
        name(other.value)
    ))
}

fn name(value: Option<&str>) -> String {
    value.map_or_else(|| "the absent key".to_owned(), |value| format!("value {:?}", value.trim()))
}

fn violated(why: String) -> Fault {
    Fault::Violated(why)
}
