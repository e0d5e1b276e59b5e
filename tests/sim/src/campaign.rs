//! The simulator's command line. It runs one seed, or fresh seeds up to a count or a time limit, each in its own
//! process.
//!
//! Invariants: a failing seed is printed immediately, with the command that replays it. The last line on standard
//! output is the summary as JSON.
//!
//! Not here: the simulation of one seed (run).

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::plan::{FULL, Plan, SICK, STALLS, Shape};
use crate::{run, workloads};

/// The environment variable with the seed of a simulated process; see libc.c.
const SEED: &str = "KV_SIM_SEED";
/// The environment variable with the directory of the nodes' files. The parent process creates the directory, because a
/// simulated process would always draw the same name, and removes it even if the child dies.
const DISKS: &str = "KV_SIM_DISKS";
/// The default length of the fault phase, in simulated milliseconds.
const TICKS: u64 = 30_000;
/// A seed that takes longer than this counts as hung. Time spent waiting for a CPU does not count.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);

/// The distance between the first seeds of campaigns with consecutive values of `TEST_SEED`.
const CAMPAIGN_SEED_STRIDE: u64 = 10_000;

/// How many seeds `cover` chooses each set from.
const COVER_CANDIDATES: u64 = 200;
/// The shapes that the sets of `cover` take in turn.
const COVER_SHAPES: [&str; 4] = ["figure-8", "churn", "splits", "any"];

/// Faults can leave a workload with no checked operation in one seed, but not in this many seeds.
const IDLE_SEEDS: u64 = 6;

/// The code paths that the simulation must take, by the names of their counters, one on a line.
const SIMULATED_PATHS: &str = include_str!("../paths.txt");

/// A campaign of this many full seeds must take all [`SIMULATED_PATHS`]. Fewer seeds could miss one by chance.
const COVERING_SEEDS: u64 = 100;

/// If this environment variable is set, a campaign draws seeds that are not full, which are cheaper.
const BASIC: &str = "KV_SIM_BASIC";

/// The environment variable that names a file to which a campaign appends one line for each seed; see
/// docs/testing/results.md.
const RUNS: &str = "KV_SIM_RUNS";

const USAGE: &str = "\
usage: kv-sim seed SEED [TICKS]        one seed; KV_SIM_LOG=info shows the nodes' logs
       kv-sim twice SEED [TICKS]       one seed twice; both runs must be identical
       kv-sim cover SETS               prints sets of fresh seeds; each set has one shape and runs every workload.
                                       A seed of the shape sick follows each set
       kv-sim campaign SECONDS JOBS [SEEDS] [TICKS]
                                       fresh seeds, for up to SECONDS and up to SEEDS (0 means no limit)
       kv-sim shape NAME SECONDS JOBS [SEEDS]
                                       fresh seeds of a shape until one fails: figure-8, churn, lost-tail, leases, clocks,
                                       splits, any, sick
TEST_SEED, if it is set, decides which seeds are fresh.";

pub(crate) fn main() -> Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize, default: u64| -> Result<u64> {
        arguments.get(at).map_or(Ok(default), |text| text.parse().with_context(|| format!("{text} is not a number")))
    };
    match arguments.first().map(String::as_str) {
        Some("run") => one(number(1, TICKS)?),
        Some("seed") if arguments.len() > 1 => {
            let found = child(number(1, 0)?, number(2, TICKS)?)?;
            println!("{found}");
            Ok(if is_clean(&found) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Some("twice") if arguments.len() > 1 => twice(number(1, 0)?, number(2, TICKS)?),
        Some("cover") if arguments.len() > 1 => {
            for set in 0..number(1, 0)? {
                workloads::covering_seeds(&cover_candidates(set)?)?.iter().for_each(|seed| println!("{seed}"));
                println!("{}", first_fresh_seed(SICK) + set);
            }
            Ok(ExitCode::SUCCESS)
        }
        Some("campaign") if arguments.len() > 2 => {
            let lowest = if std::env::var_os(BASIC).is_some() { STALLS } else { SICK + FULL };
            let campaign = Campaign::fresh(lowest, number(1, 0)?, number(2, 1)?, number(3, 0)?);
            Campaign { ticks: number(4, TICKS)?, ..campaign }.run()
        }
        Some("shape") if arguments.len() > 3 => {
            let name = arguments.get(1).map_or("", String::as_str);
            let (seconds, jobs, seeds) = (number(2, 0)?, number(3, 1)?, number(4, 0)?);
            if name == "sick" {
                return Campaign { until_failure: true, ..Campaign::fresh(SICK, seconds, jobs, seeds) }.run();
            }
            let digit = Shape::digit(name).with_context(|| format!("there is no shape {name}"))?;
            // Seeds that are not full have only the faults of their shape, and so reach its bugs sooner.
            let fresh = Campaign::fresh(STALLS, seconds, jobs, seeds);
            Campaign { first: fresh.first / 10 * 10 + digit, step: 10, until_failure: true, ..fresh }.run()
        }
        _ => bail!(USAGE),
    }
}

fn first_fresh_seed(lowest: u64) -> u64 {
    lowest + kv_tier::seed() * CAMPAIGN_SEED_STRIDE
}

/// Returns the fresh plans from which `cover` chooses a set. They have one shape, and the next set has the next shape.
fn cover_candidates(set: u64) -> Result<Vec<Plan>> {
    let turn = usize::try_from((kv_tier::seed() + set) % COVER_SHAPES.len() as u64)?;
    let digit = COVER_SHAPES.get(turn).and_then(|name| Shape::digit(name)).context("a shape to cover is unknown")?;
    let first = first_fresh_seed(SICK + FULL).div_ceil(10) + set * COVER_CANDIDATES;
    Ok((first..first + COVER_CANDIDATES).map(|tens| Plan::draw(tens * 10 + digit, TICKS)).collect())
}

/// Runs the simulation of one seed. This is the entry point of the child process.
fn one(ticks: u64) -> Result<ExitCode> {
    // The subscriber is always installed and creates no hash maps, which would consume random numbers. Enabling logs
    // therefore does not change the run.
    let filter: Targets = std::env::var("KV_SIM_LOG").unwrap_or_else(|_| "off".to_owned()).parse()?;
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .finish()
        .with(filter)
        .init();
    let seed = std::env::var(SEED).context("no seed")?.parse()?;
    let disks = std::env::var_os(DISKS).context("no directory for the disks")?;
    println!("{}", run::run(seed, ticks, Path::new(&disks))?);
    Ok(ExitCode::SUCCESS)
}

fn is_clean(found: &Value) -> bool {
    found.get("violations").and_then(Value::as_array).is_some_and(Vec::is_empty)
}

/// Runs a seed in a child process. A child that dies counts as a violation.
fn child(seed: u64, ticks: u64) -> Result<Value> {
    let base = if Path::new("/dev/shm").is_dir() { "/dev/shm".into() } else { std::env::temp_dir() };
    let disks = TempDir::with_prefix_in("kv-sim-", base).context("cannot create a directory for the disks")?;
    let mut process = Command::new(std::env::current_exe()?)
        .args(["run", &ticks.to_string()])
        .env(SEED, seed.to_string())
        .env(DISKS, disks.path())
        .stdout(Stdio::piped())
        .spawn()?;
    // A long report would fill the pipe and block the process.
    let stdout = process.stdout.take().context("the process has no output")?;
    let reader = std::thread::spawn(move || std::io::read_to_string(stdout));
    let began = Instant::now();
    while process.try_wait()?.is_none() {
        let overrun = began.elapsed().saturating_sub(SEED_TIMEOUT);
        if !overrun.is_zero() && overrun > cpu_wait(process.id()).unwrap_or_default() {
            process.kill()?;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let status = process.wait()?;
    let text = reader.join().ok().context("the reader of the output panicked")??;
    // Violations may name files, and must read the same in every run.
    let text = text.replace(&*disks.path().to_string_lossy(), DISKS);
    let found = text.lines().last().and_then(|line| serde_json::from_str::<Value>(line).ok());
    let died = || json!({ "seed": seed, "violations": [format!("the process ended with {status}")] });
    Ok(found.filter(|_| status.success()).unwrap_or_else(died))
}

/// How long the main thread of a process has waited for a CPU, if Linux reports it.
fn cpu_wait(pid: u32) -> Option<Duration> {
    let statistics = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?;
    statistics.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
}

fn twice(seed: u64, ticks: u64) -> Result<ExitCode> {
    let (one, two) = (child(seed, ticks)?, child(seed, ticks)?);
    ensure!(one == two, "the runs of seed {seed} differ:\n{one}\n{two}");
    println!("{one}");
    Ok(if is_clean(&one) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The totals of all seeds of a campaign.
#[derive(Default)]
struct Total {
    seeds: u64,
    /// Seeds whose load continued after the faults.
    extended: u64,
    sums: BTreeMap<String, u64>,
    maxima: BTreeMap<String, u64>,
    failed: Vec<u64>,
}

impl Total {
    fn add(&mut self, seed: u64, found: &Value) {
        self.seeds += 1;
        if !is_clean(found) {
            self.failed.push(seed);
        }
        self.extended += u64::from(found.get("extended") == Some(&Value::Bool(true)));
        for (name, _) in found.get("workloads").and_then(Value::as_object).into_iter().flatten() {
            *self.sums.entry(format!("seeds.{name}")).or_default() += 1;
        }
        for group in ["operations", "faults", "judged", "paths", "workloads"] {
            for (name, count) in found.get(group).and_then(Value::as_object).into_iter().flatten() {
                *self.sums.entry(format!("{group}.{name}")).or_default() += count.as_u64().unwrap_or_default();
            }
        }
        for (name, value) in found.get("maxima").and_then(Value::as_object).into_iter().flatten() {
            let maximum = self.maxima.entry(name.clone()).or_default();
            *maximum = value.as_u64().unwrap_or_default().max(*maximum);
        }
        let simulated = found.get("simulated_ms").and_then(Value::as_u64).unwrap_or_default();
        *self.sums.entry("simulated_ms".to_owned()).or_default() += simulated;
    }

    /// Finds a workload that had no checked operation in many seeds, and therefore proves nothing.
    fn idle_workload(&self) -> Option<&str> {
        let judged = self.group("workloads.");
        let is_idle = |(name, seeds): &(&str, u64)| *seeds >= IDLE_SEEDS && judged.get(name) == Some(&0);
        self.group("seeds.").into_iter().find(is_idle).map(|(name, _)| name)
    }

    fn missing_path(&self) -> Option<&'static str> {
        let paths = self.group("paths.");
        SIMULATED_PATHS.lines().find(|name| paths.get(name).is_none_or(|count| *count == 0))
    }

    fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    fn group(&self, prefix: &str) -> BTreeMap<&str, u64> {
        self.sums.iter().filter_map(|(name, count)| Some((name.strip_prefix(prefix)?, *count))).collect()
    }
}

/// Converts a seed's result to the run format of docs/results/tests.md.
fn run_line(found: &Value) -> Value {
    let count = |group: &str, name: &str| found.get(group).and_then(|group| group.get(name)).and_then(Value::as_u64);
    let workloads = found.get("workloads").and_then(Value::as_object).cloned().unwrap_or_default();
    let seconds = found.get("simulated_ms").and_then(Value::as_u64).unwrap_or_default() / 1_000;
    json!({
        "kind": "simulation",
        "seed": found.get("seed"),
        "seconds": seconds,
        "operations": workloads.values().filter_map(Value::as_u64).sum::<u64>(),
        "workloads": workloads,
        "extended": found.get("extended"),
        "acknowledged": count("judged", "monotonic_commits").unwrap_or_default(),
        "unknown": count("operations", "unknown").unwrap_or_default(),
        "faults": found.get("faults").cloned().unwrap_or_else(|| json!({})),
        "judged": found.get("judged").cloned().unwrap_or_else(|| json!({})),
        "paths": found.get("paths").cloned().unwrap_or_else(|| json!({})),
        "violations": found.get("violations").and_then(Value::as_array).map_or(1, Vec::len),
    })
}

/// A series of seeds that run in parallel.
struct Campaign {
    budget: Duration,
    jobs: u64,
    /// The maximum number of seeds.
    seeds: u64,
    first: u64,
    step: u64,
    ticks: u64,
    until_failure: bool,
}

impl Campaign {
    fn fresh(lowest: u64, seconds: u64, jobs: u64, seeds: u64) -> Self {
        Self {
            budget: if seconds == 0 { Duration::MAX } else { Duration::from_secs(seconds) },
            jobs: jobs.max(1),
            seeds: if seeds == 0 { u64::MAX } else { seeds },
            first: first_fresh_seed(lowest),
            step: 1,
            ticks: TICKS,
            until_failure: false,
        }
    }

    fn run(&self) -> Result<ExitCode> {
        let began = Instant::now();
        let total = parking_lot::Mutex::new(Total::default());
        let append = |path| OpenOptions::new().create(true).append(true).open(path);
        let runs = std::env::var_os(RUNS).map(append).transpose().context("cannot open the file for the runs")?;
        eprintln!("seeds from {}, {} simulated ms with faults each", self.first, self.ticks);
        let next = AtomicU64::new(0);
        let work = || -> Result<()> {
            while began.elapsed() < self.budget && !(self.until_failure && total.lock().has_failed()) {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= self.seeds {
                    break;
                }
                let seed = self.first + number * self.step;
                let found = child(seed, self.ticks)?;
                if !is_clean(&found) {
                    eprintln!("seed {seed} FAILED; replay: scripts/sim {seed}\n{found}");
                }
                let mut total = total.lock();
                total.add(seed, &found);
                if let Some(mut runs) = runs.as_ref() {
                    writeln!(runs, "{}", run_line(&found))?;
                }
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.jobs).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().unwrap_or_else(|_| bail!("a worker panicked")))
        })?;
        let total = total.into_inner();
        eprintln!("simulation: {} seeds, {} failed", total.seeds, total.failed.len());
        println!("{}", self.summary(&total, began.elapsed()));
        if let Some(name) = total.idle_workload() {
            bail!("no operation of workload {name} succeeded in any seed");
        }
        let must_cover = self.first >= SICK + FULL && self.ticks >= TICKS && total.seeds >= COVERING_SEEDS;
        if must_cover && let Some(name) = total.missing_path() {
            bail!("no seed had any {name}, so the campaign did not test that code path");
        }
        Ok(if total.has_failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }

    fn summary(&self, total: &Total, took: Duration) -> Value {
        json!({
            "campaign": "simulation",
            "first_seed": self.first,
            "seeds": total.seeds,
            "ticks_each": self.ticks,
            "seconds": took.as_secs(),
            "simulated_seconds": total.group("simulated_").values().sum::<u64>() / 1_000,
            "operations": total.group("operations."),
            "faults": total.group("faults."),
            "judged": total.group("judged."),
            "paths": total.group("paths."),
            "maxima": total.maxima,
            "workloads": total.group("workloads."),
            "extended_seeds": total.extended,
            "violations": total.failed.len(),
            "failed_seeds": total.failed,
        })
    }
}
