//! Runs the selected benchmarks. When publishing, it saves each attempt, resumes, and repeats disturbed benchmarks.
//!
//! Not here: the list of benchmarks (benchmarks), which attempts may be published (attempts).

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kv_tests::files::copy_directory;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::attempts::{self, Attempts, OTHERS_PERCENT_MAX, Repetition};
use crate::benchmarks::{self, BENCHMARKS, Benchmark, Group};
use crate::cli::Arguments;
use crate::conditions::{self, Observer};
use crate::machine::Machine;
use crate::measurements::against::Builds;
use crate::measurements::bulk::large_data;
use crate::measurements::redis::loads::LOADS;
use crate::measurements::{connections, emulated, etcd_api, limits};
use crate::renderer;
use crate::results::{self, Run};
use crate::shapes::SHAPES;
use crate::smoke::{self, Size};

/// The published results and the journal of attempts, below the docs directory.
const RESULTS: &str = "bench/results.json";
const JOURNAL: &str = "bench/attempts.jsonl";
const ATTEMPTS_MAX: Size<usize> = Size { full: 3, smoke: 1 };
/// A benchmark counts as hanging after this multiple of its expected duration.
const HANG_FACTOR: u32 = 4;
const QUIET_WINDOW: Duration = Duration::from_secs(1);
const BUSY_BACKOFF: Duration = Duration::from_secs(5);
/// Accepts the conditions of any machine.
const SMOKE_TOLERANCE: f64 = 1000.0;

/// Runs the command. SIGINT or SIGTERM stops it and its child processes.
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    if let Some(address) = &arguments.echo_server {
        return limits::echo::serve(address).await;
    }
    if let Some(plan) = &arguments.hold_connections {
        return connections::clients::hold(plan).await;
    }
    if arguments.list {
        list();
        return Ok(());
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = dispatch(&arguments) => done,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

fn list() {
    for Benchmark { name, group, expected_duration, title, .. } in BENCHMARKS {
        let note = if group == Group::Standard { "" } else { " (only with --all or --only)" };
        println!("{name:<16} {:>4} s  {title}{note}", expected_duration.as_secs());
    }
    println!("\nSingle workloads on kv and etcd:");
    for shape in SHAPES {
        println!("{:<16} {}", shape.name, shape.title);
    }
}

async fn dispatch(arguments: &Arguments) -> Result<()> {
    arguments.check()?;
    let selected = benchmarks::selected(arguments)?;
    renderer::check()?;
    if let Some(directory) = &arguments.against
        && !arguments.names(large_data::NAME)
        && !arguments.names_etcd_api()
    {
        return against(arguments, Builds::start(&arguments.lines, directory, arguments.guard).await?).await;
    }
    if arguments.encrypt_at_rest {
        return against(arguments, Builds::with_and_without_encryption(&arguments.lines).await?).await;
    }
    if let (true, Some(docs)) = (arguments.render, &arguments.publish) {
        return renderer::publish(docs);
    }
    let mut machine = Machine::detect(&arguments.build, arguments.commit.as_deref())?;
    if let Some(directory) = &arguments.smoke {
        smoke::enable();
        "smoke test".clone_into(&mut machine.build);
        return measure_and_publish(arguments, &selected, &machine, &scratch_docs(directory)?).await;
    }
    let Some(docs) = &arguments.publish else { return measure_and_print(arguments, &selected, &machine).await };
    ensure!(!machine.commit.is_empty(), "kv-node --version names no commit: pass --commit, or build with scripts/dist");
    let generates_load = selected.iter().any(|one| !etcd_api::includes(one.name) && !emulated::includes(one.name));
    ensure!(
        env!("OPT_LEVEL") == "3" || !generates_load,
        "an unoptimised kv-bench would limit the throughput: publish with scripts/bench"
    );
    measure_and_publish(arguments, &selected, &machine, docs).await
}

/// Compares two clusters.
async fn against(arguments: &Arguments, builds: Builds) -> Result<()> {
    let asked = |name: &str, usual| if arguments.only.is_empty() { usual } else { arguments.names(name) };
    let shapes: Vec<_> = SHAPES.into_iter().filter(|shape| asked(shape.name, shape.against)).collect();
    let loads: &[_] = if asked("redis", false) { &LOADS } else { &[] };
    let rounds = arguments.rounds(6, 2.0)?;
    renderer::print_tables(&Run {
        benchmark: "--against".to_owned(),
        round_count: rounds.count,
        round_seconds: rounds.duration.as_secs_f64(),
        results: builds.compare(&shapes, loads, rounds, asked("idle", true)).await?,
        ..Run::default()
    })
}

/// Copies the README and the docs of the working directory, unless an earlier smoke test has done so.
fn scratch_docs(directory: &Path) -> Result<PathBuf> {
    let root = directory.join("smoke");
    let docs = root.join("docs");
    if !docs.exists() {
        fs::create_dir_all(&root)?;
        fs::copy("README.md", root.join("README.md")).context("copying README.md: run in the repository's root")?;
        copy_directory(Path::new("docs"), &docs)?;
        fs::write(docs.join(JOURNAL), "")?;
    }
    Ok(docs)
}

async fn measure_and_print(arguments: &Arguments, selected: &[Benchmark], machine: &Machine) -> Result<()> {
    let mut attempts = Attempts { runs: Vec::new(), tolerance: arguments.tolerance };
    let mut failed = Vec::new();
    for benchmark in selected {
        match attempt(benchmark, arguments, machine, &mut attempts).await {
            Ok(run) => renderer::print_tables(&run)?,
            Err(error) => {
                eprintln!("{} FAILED: {error:#}", benchmark.name);
                failed.push(benchmark.name);
            }
        }
    }
    renderer::print_goals(&attempts.runs)?;
    ensure!(failed.is_empty(), "{} failed: the reasons are printed above", failed.join(", "));
    attempts.runs.iter().try_for_each(check_failures)
}

/// Fails if a benchmark has recorded a failure. The failures of a baseline are results like any other.
fn check_failures(run: &Run) -> Result<()> {
    ensure!(run.results.failures.is_empty(), "{} failed: {}", run.benchmark, run.results.failures.join("; "));
    Ok(())
}

/// Tries every benchmark once before it repeats any, so that one bad benchmark cannot use up the time.
async fn measure_and_publish(
    arguments: &Arguments,
    selected: &[Benchmark],
    machine: &Machine,
    docs: &Path,
) -> Result<()> {
    let deadline = Instant::now() + arguments.time_limit();
    // Finds a missing page or marker before any time is spent.
    renderer::publish(docs)?;
    let journal = docs.join(JOURNAL);
    journal.parent().map(fs::create_dir_all).transpose()?;
    let tolerance = arguments.tolerance * Size { full: 1.0, smoke: SMOKE_TOLERANCE }.get();
    let mut attempts = Attempts { runs: attempts::load(&journal, machine)?, tolerance };
    // A benchmark that --only names is measured again.
    let command = format!("{arguments:?} {machine:?}");
    let begin = || Repetition::begin(&journal, &arguments.only, &command, attempts.runs.len());
    let repetition = (!arguments.only.is_empty()).then(begin).transpose()?;
    let skipped = repetition.as_ref().map_or(0, |repetition| repetition.skipped);
    for run in selected.iter().filter_map(|benchmark| saved_result(&attempts, arguments, benchmark.name, skipped)) {
        eprintln!("{}: using the saved result of {}", run.benchmark, run.date);
    }
    let mut outcomes = Vec::new();
    for benchmark in std::iter::repeat_n(selected, ATTEMPTS_MAX.get()).flatten() {
        if saved_result(&attempts, arguments, benchmark.name, skipped).is_some()
            || !is_quiet_in_time(benchmark, deadline, tolerance).await?
        {
            continue;
        }
        let mut limit = deadline.saturating_duration_since(Instant::now());
        if arguments.has_default_sizes() {
            limit = limit.min(benchmark.expected_duration * HANG_FACTOR);
        }
        let outcome = match timeout(limit, attempt(benchmark, arguments, machine, &mut attempts)).await {
            Ok(Ok(run)) => {
                attempts::append(&journal, &run)?;
                renderer::print_tables(&run)?;
                check_failures(&run)
            }
            Ok(Err(error)) => Err(error.context(format!("{} FAILED", benchmark.name))),
            Err(_) => Err(anyhow!("{} FAILED: it did not finish within {limit:.0?}", benchmark.name)),
        };
        outcomes.push(outcome.inspect_err(|error| eprintln!("{error:#}")));
    }
    // Another run may have published in the meantime.
    attempts.runs = attempts::load(&journal, machine)?;
    let names = selected.iter().map(|benchmark| benchmark.name);
    let missing: Vec<&str> =
        names.clone().filter(|name| saved_result(&attempts, arguments, name, skipped).is_none()).collect();
    outcomes.extend(names.filter_map(|name| saved_result(&attempts, arguments, name, skipped)).map(check_failures));
    // An attempt with other options must not stand in for a missing result.
    attempts.runs.retain(|run| !missing.contains(&run.benchmark.as_str()) || has_options(run, arguments));
    if let Some(repetition) = repetition
        && missing.is_empty()
    {
        repetition.finish()?;
    }
    let allow_missing = arguments.allow_missing || arguments.smoke.is_some();
    let published = attempts.merge_into(results::load(&docs.join(RESULTS))?, allow_missing)?;
    results::save(&docs.join(RESULTS), &published)?;
    renderer::publish(docs)?;
    renderer::print_goals(&published)?;
    println!("\nThese are the published results in {}.", docs.display());
    conclude(outcomes, &missing)
}

/// Returns a benchmark's latest undisturbed attempt after the `skipped` ones, if it had the options of this command.
fn saved_result<'a>(attempts: &'a Attempts, arguments: &Arguments, benchmark: &str, skipped: usize) -> Option<&'a Run> {
    attempts.accepted(benchmark, skipped).filter(|run| has_options(run, arguments))
}

fn has_options(run: &Run, arguments: &Arguments) -> bool {
    run.options == arguments.options_of(&run.benchmark)
}

/// Returns the result of the command. A failed attempt fails it even if the repetition passed, because the attempt may
/// have found wrong data.
fn conclude(outcomes: Vec<Result<()>>, missing: &[&str]) -> Result<()> {
    outcomes.into_iter().collect::<Result<()>>()?;
    ensure!(missing.is_empty(), "no undisturbed result for {}: run the command again", missing.join(", "));
    Ok(())
}

/// Waits until other processes leave the CPUs alone. Returns false once the benchmark would miss the deadline.
async fn is_quiet_in_time(benchmark: &Benchmark, deadline: Instant, tolerance: f64) -> Result<bool> {
    while Instant::now() + benchmark.expected_duration < deadline {
        let percent = conditions::others_percent(QUIET_WINDOW).await?;
        if percent <= OTHERS_PERCENT_MAX * tolerance {
            return Ok(true);
        }
        eprintln!("waiting: other processes use {percent:.0} % of the CPUs");
        tokio::time::sleep(BUSY_BACKOFF).await;
    }
    Ok(false)
}

/// Runs a benchmark once, adds it to `attempts`, and reports its conditions.
async fn attempt(
    benchmark: &Benchmark,
    arguments: &Arguments,
    machine: &Machine,
    attempts: &mut Attempts,
) -> Result<Run> {
    eprintln!("{}", benchmark.name);
    let began = Instant::now();
    let observer = Observer::start()?;
    let mut run = Box::pin(benchmark.measure(arguments, machine)).await?;
    run.options = arguments.options_of(benchmark.name);
    run.conditions = Some(observer.finish()?);
    attempts.runs.push(run.clone());
    let verdict = if attempts.is_disturbed(&run) { " and was DISTURBED" } else { "" };
    let signs = attempts.indicators(&run).map(|(name, value, limit)| format!("{name} {value:.1} % (limit {limit:.0})"));
    eprintln!("{} took {:.0?}{verdict}: {}", benchmark.name, began.elapsed(), signs.join(", "));
    Ok(run)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn a_saved_attempt_is_reused_only_with_the_options_that_affect_it() {
        let parse = |line: &str| Arguments::parse_from(["kv-bench"].into_iter().chain(line.split_whitespace()));
        let machine = Machine { binary_sha256: "binary".to_owned(), ..Machine::default() };
        for (name, line, is_reused) in [
            ("idle", "--only idle --minutes 5 --tolerance 2 --etcd none", true),
            ("idle", "--rounds 1", false),
            ("etcd", "--seconds 1", false),
            ("etcd", "--etcd none", false),
            ("on-disk", "--budget-mib 256", false),
            ("etcd-list", "--list-objects 5", false),
        ] {
            let journal = tempfile::NamedTempFile::new().unwrap();
            let run = Run { options: parse(line).options_of(name), ..Run::starting_now(name, &machine) };
            attempts::append(journal.path(), &run).unwrap();
            let saved = Attempts { runs: attempts::load(journal.path(), &machine).unwrap(), tolerance: 1.0 };
            assert!(saved_result(&saved, &parse(line), name, 0).is_some(), "{line}");
            assert_eq!(saved_result(&saved, &parse(""), name, 0).is_some(), is_reused, "{line}");
        }
    }

    #[test]
    fn a_failed_attempt_fails_the_command_although_its_repetition_passed() {
        let mut failed = Run { benchmark: "large".to_owned(), ..Run::default() };
        failed.results.failures.push("wrong data".to_owned());
        let error = conclude(vec![check_failures(&failed), Ok(())], &[]).unwrap_err();
        assert_eq!(error.to_string(), "large failed: wrong data");
        assert!(conclude(vec![Ok(())], &["idle"]).unwrap_err().to_string().contains("result for idle"));
        conclude(vec![Ok(())], &[]).unwrap();
    }
}
