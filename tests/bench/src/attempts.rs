//! The journal of benchmark attempts, and the rules for which of them may be published.
//!
//! Invariants:
//! - attempts are judged by the machine's conditions and the spread of their rounds, never by their speed;
//! - all published benchmarks, except the standalone ones, come from one binary on one kind of machine.
//!
//! Not here: observing the machine (conditions), running and repeating benchmarks (run).

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::benchmarks::{BENCHMARKS, Group, is_standalone};
use crate::machine::Machine;
use crate::record::{Record, median};

const STEAL_PERCENT_MAX: f64 = 10.0;
pub(crate) const OTHERS_PERCENT_MAX: f64 = 5.0;
const DRIFT_PERCENT_MAX: f64 = 25.0;
/// Rounds on a shared virtual machine usually deviate by 5 to 13 %.
const SPREAD_PERCENT_MAX: f64 = 20.0;

/// The completed attempts of one binary on one kind of machine.
pub(crate) struct Attempts {
    /// Oldest first. Each record has one run.
    pub(crate) records: Vec<Record>,
    /// Multiplies all limits.
    pub(crate) tolerance: f64,
}

/// Reads the journal's attempts that match `machine`. Skips a line that a crash has cut off.
pub(crate) fn load(journal: &Path, machine: &Machine) -> Result<Vec<Record>> {
    if !journal.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(journal).with_context(|| format!("reading {}", journal.display()))?;
    let records = text.lines().filter_map(|line| serde_json::from_str::<Record>(line).ok());
    Ok(records.filter(|record| record.runs.iter().all(|run| run.machine.is_comparable(machine))).collect())
}

pub(crate) fn append(journal: &Path, attempt: &Record) -> Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).open(journal)?;
    // The leading newline ends a line that was cut off.
    write!(file, "\n{}", serde_json::to_string(attempt)?)?;
    Ok(file.sync_data()?)
}

impl Attempts {
    /// Returns the name, value and limit of each sign of a disturbance, in percent.
    pub(crate) fn indicators(&self, attempt: &Record) -> [(&'static str, f64, f64); 4] {
        let conditions_of = |record: &Record| record.runs.first().and_then(|run| run.conditions).unwrap_or_default();
        let usual_us = median(self.records.iter().map(|record| conditions_of(record).calibration_us));
        let conditions = conditions_of(attempt);
        [
            ("steal time", conditions.steal_percent, STEAL_PERCENT_MAX),
            ("other processes", conditions.others_percent, OTHERS_PERCENT_MAX),
            ("calibration drift", 100.0 * (conditions.calibration_us / usual_us - 1.0).abs(), DRIFT_PERCENT_MAX),
            ("spread", attempt.spread_percent(), SPREAD_PERCENT_MAX),
        ]
        .map(|(name, value, limit)| (name, value, limit * self.tolerance))
    }

    pub(crate) fn is_disturbed(&self, attempt: &Record) -> bool {
        self.indicators(attempt).iter().any(|(_, value, limit)| value > limit)
    }

    /// Returns a benchmark's latest undisturbed attempt, ignoring the first `skipped` records.
    pub(crate) fn accepted(&self, benchmark: &str, skipped: usize) -> Option<&Record> {
        self.records.iter().skip(skipped).rfind(|record| record.run(benchmark).is_some() && !self.is_disturbed(record))
    }

    /// Adds the accepted attempts to the published results. Results of another build are removed, which needs the whole
    /// standard set unless `allow_missing` is set.
    pub(crate) fn merge_into(&self, mut published: Record, allow_missing: bool) -> Result<Record> {
        let accepted: Vec<&Record> = BENCHMARKS.iter().filter_map(|one| self.accepted(one.name, 0)).collect();
        let new = accepted.iter().flat_map(|record| &record.runs).find(|run| !is_standalone(&run.benchmark));
        let mut old = published.runs.iter().filter(|run| !is_standalone(&run.benchmark));
        if new.is_some_and(|new| old.any(|old| !old.machine.is_comparable(&new.machine))) {
            let standard = BENCHMARKS.iter().filter(|one| one.group == Group::Standard).map(|one| one.name);
            let missing: Vec<&str> = standard.filter(|name| self.accepted(name, 0).is_none()).collect();
            ensure!(
                allow_missing || missing.is_empty(),
                "nothing was published, because the pages show another build and this one has no undisturbed result \
                for {}: run the standard set to resume, or pass --allow-missing",
                missing.join(", ")
            );
            published = standalone_results(published);
        }
        for record in accepted {
            let mut record = record.clone();
            record.runs.iter_mut().for_each(|run| run.tolerance = self.tolerance);
            published.update(record);
        }
        Ok(published)
    }
}

fn standalone_results(Record { mut runs, mut tables, capacity, overload, large_data, large, .. }: Record) -> Record {
    runs.retain(|run| is_standalone(&run.benchmark));
    tables.retain(|name, _| is_standalone(name));
    Record { runs, tables, capacity, overload, large_data, large, ..Record::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::large_data::LargeData;
    use crate::record::{Conditions, Gap, Run, Sample, Versus};

    const QUIET: Conditions = Conditions { steal_percent: 3.0, others_percent: 1.0, calibration_us: 1000.0 };

    fn machine(binary: &str) -> Machine {
        Machine { binary_sha256: binary.to_owned(), ..Machine::default() }
    }

    fn attempt(benchmark: &str, binary: &str, conditions: Conditions) -> Record {
        let benchmark = benchmark.to_owned();
        let run = Run { benchmark, machine: machine(binary), conditions: Some(conditions), ..Run::default() };
        Record { runs: vec![run], ..Record::default() }
    }

    fn attempts(records: Vec<Record>) -> Attempts {
        Attempts { records, tolerance: 1.0 }
    }

    fn with_rounds(rates: [f64; 3]) -> Record {
        let kv = rates.map(|per_second| Sample { per_second, ..Sample::default() }).into();
        let shapes = [("put-1".to_owned(), Versus { kv, etcd: Vec::new() })].into();
        Record { shapes, ..attempt("etcd", "new", QUIET) }
    }

    #[test]
    fn a_disturbed_attempt_is_not_published_but_its_repetition_is() {
        for disturbed in [
            attempt("etcd", "new", Conditions { steal_percent: 11.0, ..QUIET }),
            attempt("etcd", "new", Conditions { others_percent: 6.0, ..QUIET }),
            attempt("etcd", "new", Conditions { calibration_us: 1300.0, ..QUIET }),
            attempt("etcd", "new", Conditions { calibration_us: 700.0, ..QUIET }),
            with_rounds([50.0, 100.0, 120.0]),
        ] {
            let mut all = attempts(vec![attempt("idle", "new", QUIET), attempt("redis", "new", QUIET)]);
            all.records.push(disturbed.clone());
            assert!(all.merge_into(Record::default(), true).unwrap().run("etcd").is_none(), "{disturbed:?}");
            all.records.extend([with_rounds([87.0, 100.0, 113.0]), disturbed]);
            assert_eq!(all.merge_into(Record::default(), true).unwrap().shapes["put-1"].kv[0].per_second, 87.0);
        }
    }

    #[test]
    fn a_new_build_replaces_all_results_but_the_standalone_ones() {
        let mut old = Record { failover: vec![Gap { shard: 2, ms: 1.0 }], ..attempt("failover", "old", QUIET) };
        old.update(Record { large_data: Some(vec![LargeData::default()]), ..attempt("dev", "old", QUIET) });
        let names = |record: Record| record.runs.into_iter().map(|run| run.benchmark).collect::<Vec<_>>();
        let merge = |name, binary, allow| attempts(vec![attempt(name, binary, QUIET)]).merge_into(old.clone(), allow);
        assert!(merge("etcd", "new", false).unwrap_err().to_string().contains("failover"));
        assert!(merge("etcd", "new", true).unwrap().failover.is_empty());
        assert!(merge("etcd", "new", true).unwrap().large_data.is_some());
        assert_eq!(names(merge("etcd", "new", true).unwrap()), ["dev", "etcd"]);
        assert_eq!(names(merge("etcd", "old", false).unwrap()), ["failover", "dev", "etcd"]);
        assert_eq!(names(merge("capacity", "new", false).unwrap()), ["failover", "dev", "capacity"]);
        let standard = BENCHMARKS.iter().filter(|one| one.group == Group::Standard);
        let complete = attempts(standard.map(|one| attempt(one.name, "new", QUIET)).collect());
        assert!(complete.merge_into(old, false).unwrap().failover.is_empty());
    }

    #[test]
    fn a_run_resumes_with_the_attempts_of_its_own_build() {
        let journal = tempfile::NamedTempFile::new().unwrap();
        fs::write(journal.path(), "{\"runs\": [{\"bench").unwrap();
        append(journal.path(), &attempt("etcd", "new", QUIET)).unwrap();
        append(journal.path(), &attempt("idle", "old", QUIET)).unwrap();
        let resumed = attempts(load(journal.path(), &machine("new")).unwrap());
        assert!(resumed.accepted("etcd", 0).is_some() && resumed.accepted("idle", 0).is_none());
        assert!(load(journal.path(), &Machine { cores: 64, ..machine("new") }).unwrap().is_empty());
    }
}
