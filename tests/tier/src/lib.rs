//! The differences between the two test tiers: the gate (`scripts/test`) and the long tier (`scripts/proof`).
//!
//! The gate runs unoptimised builds in parallel on a machine that may be busy, so it asserts no upper bound on real
//! time. The long tier runs one test at a time on optimised builds, and asserts the times that the product guarantees.
//! A test that only the long tier runs is marked `#[ignore = "long tier: REASON"]`.
//!
//! The scripts set three variables, which tests in other languages read too:
//!
//! | variable | meaning |
//! |---|---|
//! | `TEST_TIER` | `long` in the long tier |
//! | `TEST_SEED` | the seed of all random choices; a fresh one is drawn if it is unset |
//! | `TEST_SKIPS` | a file that takes one line for each test that could not run |

use std::fs::OpenOptions;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::sync::OnceLock;
use std::time::Duration;

/// How long a test waits for a condition before it reports a hang.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether this process runs in the long tier.
#[must_use]
pub fn is_long() -> bool {
    std::env::var_os("TEST_TIER").is_some_and(|tier| tier == "long")
}

/// Chooses a size, a count or a duration by tier.
pub fn choose<T>(gate: T, long: T) -> T {
    if is_long() { long } else { gate }
}

/// The time limit for an event that the product guarantees within `bound`: exactly `bound` in the long tier, and at
/// least [`HANG_TIMEOUT`] in the gate.
#[must_use]
pub fn limit(bound: Duration) -> Duration {
    choose(bound.max(HANG_TIMEOUT), bound)
}

/// The seed of this process's random choices. The first call prints it, so that a failure can be replayed.
///
/// # Panics
///
/// If `TEST_SEED` is not a number.
#[must_use]
pub fn seed() -> u64 {
    static SEED: OnceLock<u64> = OnceLock::new();
    *SEED.get_or_init(|| {
        let seed = match std::env::var("TEST_SEED") {
            Ok(text) => text.parse().expect("TEST_SEED is a number"),
            Err(_) => RandomState::new().hash_one(()) >> 32,
        };
        print_uncaptured(&format!("replay with TEST_SEED={seed}"));
        seed
    })
}

/// Reports that the calling test cannot run on this machine. `missing` names the missing requirement.
///
/// # Errors
///
/// With `CI=true`, where every test must run, and if the list of skipped tests cannot be written.
pub fn skip(missing: impl std::fmt::Display) -> io::Result<()> {
    let thread = std::thread::current();
    let line = format!("{}: {missing}", thread.name().unwrap_or("a test"));
    if std::env::var_os("CI").is_some_and(|value| value == "true") {
        return Err(io::Error::other(format!("CI=true allows no skipped test: {line}")));
    }
    print_uncaptured(&format!("SKIPPED {line}"));
    let Some(list) = std::env::var_os("TEST_SKIPS") else { return Ok(()) };
    let line = line.replace('\n', " ") + "\n";
    OpenOptions::new().create(true).append(true).open(list)?.write_all(line.as_bytes())
}

/// Prints a line to standard error. `cargo test` would show the output of `eprintln!` only if the calling test failed.
fn print_uncaptured(line: &str) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}
