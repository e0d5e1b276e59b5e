//! The journal of benchmark attempts, and the rules for which of them may be published.
//!
//! Invariants:
//! - attempts are judged by the machine's conditions and the spread of their rounds, never by their speed;
//! - all published benchmarks, except the standalone ones, come from one binary on one kind of machine.
//!
//! Not here: observing the machine (conditions), running and repeating benchmarks (run).

use std::fs::{self, OpenOptions};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use crate::benchmarks::{BENCHMARKS, Group, is_standalone};
use crate::machine::Machine;
use crate::results::Run;
use crate::statistics::median;

const STEAL_PERCENT_MAX: f64 = 10.0;
pub(crate) const OTHERS_PERCENT_MAX: f64 = 5.0;
const DRIFT_PERCENT_MAX: f64 = 25.0;
/// Rounds on a shared virtual machine usually deviate by 5 to 13 %.
const SPREAD_PERCENT_MAX: f64 = 20.0;

/// The completed attempts of one binary on one kind of machine.
pub(crate) struct Attempts {
    /// Oldest first.
    pub(crate) runs: Vec<Run>,
    /// Multiplies all limits.
    pub(crate) tolerance: f64,
}

/// Reads the journal's attempts that match `machine`. Skips a line that a crash has cut off.
pub(crate) fn load(journal: &Path, machine: &Machine) -> Result<Vec<Run>> {
    if !journal.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(journal).with_context(|| format!("reading {}", journal.display()))?;
    let runs = text.lines().filter_map(|line| serde_json::from_str::<Run>(line).ok());
    Ok(runs.filter(|run| run.machine.is_comparable(machine)).collect())
}

pub(crate) fn append(journal: &Path, attempt: &Run) -> Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).open(journal)?;
    // The leading newline ends a line that was cut off.
    write!(file, "\n{}", serde_json::to_string(attempt)?)?;
    Ok(file.sync_data()?)
}

impl Attempts {
    /// Returns the name, value and limit of each sign of a disturbance, in percent.
    pub(crate) fn indicators(&self, attempt: &Run) -> [(&'static str, f64, f64); 4] {
        let conditions_of = |run: &Run| run.conditions.unwrap_or_default();
        let usual_us = median(self.runs.iter().map(|run| conditions_of(run).calibration_us));
        let conditions = conditions_of(attempt);
        [
            ("steal time", conditions.steal_percent, STEAL_PERCENT_MAX),
            ("other processes", conditions.others_percent, OTHERS_PERCENT_MAX),
            ("calibration drift", 100.0 * (conditions.calibration_us / usual_us - 1.0).abs(), DRIFT_PERCENT_MAX),
            ("spread", attempt.results.spread_percent(), SPREAD_PERCENT_MAX),
        ]
        .map(|(name, value, limit)| (name, value, limit * self.tolerance))
    }

    pub(crate) fn is_disturbed(&self, attempt: &Run) -> bool {
        self.indicators(attempt).iter().any(|(_, value, limit)| value > limit)
    }

    /// Returns a benchmark's latest undisturbed attempt, ignoring the first `skipped` runs.
    pub(crate) fn accepted(&self, benchmark: &str, skipped: usize) -> Option<&Run> {
        self.runs.iter().skip(skipped).rfind(|run| run.benchmark == benchmark && !self.is_disturbed(run))
    }

    /// Adds the accepted attempts to the published results. Results of another build are removed, which needs the whole
    /// standard set unless `allow_missing` is set.
    pub(crate) fn merge_into(&self, mut published: Vec<Run>, allow_missing: bool) -> Result<Vec<Run>> {
        let accepted: Vec<&Run> = BENCHMARKS.iter().filter_map(|one| self.accepted(one.name, 0)).collect();
        let new = accepted.iter().find(|run| !is_standalone(&run.benchmark));
        let mut old = published.iter().filter(|run| !is_standalone(&run.benchmark));
        if new.is_some_and(|new| old.any(|old| !old.machine.is_comparable(&new.machine))) {
            let standard = BENCHMARKS.iter().filter(|one| one.group == Group::Standard).map(|one| one.name);
            let missing: Vec<&str> = standard.filter(|name| self.accepted(name, 0).is_none()).collect();
            ensure!(
                allow_missing || missing.is_empty(),
                "nothing was published, because the pages show another build and this one has no undisturbed result \
                for {}: run the standard set to resume, or pass --allow-missing",
                missing.join(", ")
            );
            published.retain(|run| is_standalone(&run.benchmark));
        }
        for run in accepted {
            let run = Run { tolerance: self.tolerance, options: String::new(), ..run.clone() };
            match published.iter_mut().find(|old| old.benchmark == run.benchmark) {
                // A run that is already published keeps its remark, and the tolerance that admitted it. A newer one
                // may be of another binary. Dates are in RFC 3339, so they compare as text.
                Some(old) if old.date >= run.date => {}
                Some(old) => *old = run,
                None => published.push(run),
            }
        }
        Ok(published)
    }
}

/// A command that measures its benchmarks again, although the journal may have results for them.
///
/// For each benchmark, a file beside the journal remembers the command and where it began, so that the command resumes
/// until it has finished once. Another command overwrites the file, because its attempts may have other options.
pub(crate) struct Repetition {
    files: Vec<PathBuf>,
    /// The number of attempts that precede the command's own.
    pub(crate) skipped: usize,
}

impl Repetition {
    /// Begins after the `saved` attempts, unless this command is unfinished and was the last to name its benchmarks.
    pub(crate) fn begin(journal: &Path, benchmarks: &[String], command: &str, saved: usize) -> Result<Self> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(command);
        let prefix = format!("{hash:016x} ");
        let mut files = Vec::new();
        let mut skipped: usize = 0;
        for benchmark in benchmarks {
            let file = journal.with_extension(format!("{benchmark}.unfinished"));
            let text = fs::read_to_string(&file).unwrap_or_default();
            let earlier = text.strip_prefix(prefix.as_str()).and_then(|count| count.parse::<usize>().ok());
            skipped = skipped.max(earlier.unwrap_or(saved).min(saved));
            files.push(file);
        }
        for file in &files {
            fs::write(file, format!("{prefix}{skipped}")).with_context(|| format!("writing {}", file.display()))?;
        }
        Ok(Self { files, skipped })
    }

    pub(crate) fn finish(self) -> Result<()> {
        for file in self.files.iter().filter(|file| file.exists()) {
            fs::remove_file(file).with_context(|| format!("removing {}", file.display()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::{Conditions, KV, REQUESTS};

    const QUIET: Conditions = Conditions { steal_percent: 3.0, others_percent: 1.0, calibration_us: 1000.0 };

    fn machine(binary: &str) -> Machine {
        Machine { binary_sha256: binary.to_owned(), ..Machine::default() }
    }

    fn attempt(benchmark: &str, binary: &str, conditions: Conditions) -> Run {
        let benchmark = benchmark.to_owned();
        Run { benchmark, machine: machine(binary), conditions: Some(conditions), ..Run::default() }
    }

    fn attempts(runs: Vec<Run>) -> Attempts {
        Attempts { runs, tolerance: 1.0 }
    }

    fn with_rounds(rates: [f64; 3]) -> Run {
        let mut run = attempt("etcd", "new", QUIET);
        run.results.of("put-1", KV).add_all(REQUESTS, "/s", rates);
        run
    }

    fn names(runs: Vec<Run>) -> Vec<String> {
        runs.into_iter().map(|run| run.benchmark).collect()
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
            all.runs.push(disturbed.clone());
            assert_eq!(names(all.merge_into(Vec::new(), true).unwrap()), ["redis", "idle"], "{disturbed:?}");
            all.runs.extend([with_rounds([87.0, 100.0, 113.0]), disturbed]);
            assert_eq!(all.merge_into(Vec::new(), true).unwrap()[0].results.rounds("put-1", REQUESTS, KV)[0], 87.0);
        }
    }

    #[test]
    fn a_new_build_replaces_all_results_but_the_standalone_ones() {
        let old = vec![attempt("splits", "old", QUIET), attempt("dev", "old", QUIET)];
        let merge = |name, binary, allow| attempts(vec![attempt(name, binary, QUIET)]).merge_into(old.clone(), allow);
        assert!(merge("etcd", "new", false).unwrap_err().to_string().contains("splits"));
        assert_eq!(names(merge("etcd", "new", true).unwrap()), ["dev", "etcd"]);
        assert_eq!(names(merge("etcd", "old", false).unwrap()), ["splits", "dev", "etcd"]);
        assert_eq!(names(merge("capacity", "new", false).unwrap()), ["splits", "dev", "capacity"]);
        let standard = BENCHMARKS.iter().filter(|one| one.group == Group::Standard);
        let complete = attempts(standard.map(|one| attempt(one.name, "new", QUIET)).collect());
        let kept =
            complete.merge_into(old, false).unwrap().into_iter().filter(|run| run.machine.binary_sha256 == "old");
        assert_eq!(names(kept.collect()), ["dev"]);
    }

    #[test]
    fn a_later_run_replaces_the_published_one() {
        let on = |date: &str| Run { date: date.to_owned(), tolerance: 5.0, ..attempt("idle", "new", QUIET) };
        for (date, tolerance) in [("Monday", 5.0), ("Tuesday", 1.0)] {
            let merged = attempts(vec![on(date)]).merge_into(vec![on("Monday")], false).unwrap();
            assert_eq!((merged.len(), merged[0].date.as_str(), merged[0].tolerance), (1, date, tolerance));
        }
    }

    #[test]
    fn the_saved_attempt_of_an_older_binary_does_not_replace_a_newer_result() {
        let on = |date: &str, binary| Run { date: date.to_owned(), ..attempt("dev", binary, QUIET) };
        let (old, new) = (on("2026-12-28", "old"), on("2026-12-28T08:44:50Z", "new"));
        for (saved, published) in [(old.clone(), new.clone()), (new, old)] {
            let merged = attempts(vec![saved]).merge_into(vec![published], false).unwrap();
            assert_eq!(merged[0].machine.binary_sha256, "new");
        }
    }

    #[test]
    fn a_selection_resumes_until_it_has_finished_and_is_then_measured_again() {
        let directory = tempfile::tempdir().unwrap();
        let begin = |command: &str, saved: usize| {
            let benchmarks: Vec<String> = command.split(',').map(str::to_owned).collect();
            Repetition::begin(&directory.path().join("journal"), &benchmarks, command, saved).unwrap()
        };
        assert_eq!([begin("a,b", 2).skipped, begin("c", 3).skipped, begin("a,b", 3).skipped], [2, 3, 2]);
        assert_eq!([begin("b", 3).skipped, begin("a,b", 4).skipped], [3, 4], "another command has measured b");
        begin("a,b", 5).finish().unwrap();
        assert_eq!(begin("a,b", 5).skipped, 5);
    }

    #[test]
    fn a_run_resumes_with_the_attempts_of_its_own_build() {
        let journal = tempfile::NamedTempFile::new().unwrap();
        fs::write(journal.path(), "{\"bench").unwrap();
        append(journal.path(), &attempt("etcd", "new", QUIET)).unwrap();
        append(journal.path(), &attempt("idle", "old", QUIET)).unwrap();
        let resumed = attempts(load(journal.path(), &machine("new")).unwrap());
        assert!(resumed.accepted("etcd", 0).is_some() && resumed.accepted("idle", 0).is_none());
        assert!(load(journal.path(), &Machine { cores: 64, ..machine("new") }).unwrap().is_empty());
    }
}
