//! Clock fault injection for one process, by an `LD_PRELOAD` library that intercepts `clock_gettime`.
//!
//! Invariants: an offset affects only the wall clock, so timeouts and intervals are unchanged. Drift affects both the
//! wall clock and the monotonic clock, from the process's first reading on. An offset can be corrected while the
//! process runs, as NTP would ([`step`]).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

const SOURCE: &str = r"
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long long first[2]; /* of CLOCK_REALTIME and CLOCK_MONOTONIC, 0 and 1 */

static int is_stepped(void) {
    int before = errno, stepped = STEPS && access(WRONG_WHILE, F_OK) != 0;
    errno = before;
    return stepped;
}

int clock_gettime(clockid_t id, struct timespec *now) {
    long failed = syscall(SYS_clock_gettime, id, now);
    if (failed || (id != CLOCK_REALTIME && id != CLOCK_MONOTONIC)) return (int)failed;
    if (RATE_PERCENT != 100) {
        long long time = now->tv_sec * 1000000000LL + now->tv_nsec, begin = 0;
        if (__atomic_compare_exchange_n(&first[id], &begin, time, 0, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST)) begin = time;
        time = begin + (time - begin) * RATE_PERCENT / 100;
        now->tv_sec = time / 1000000000;
        now->tv_nsec = time % 1000000000;
    }
    if (id == CLOCK_REALTIME && !is_stepped()) {
        long long time = now->tv_sec * 1000000000LL + now->tv_nsec + SHIFT_MILLISECONDS * 1000000LL;
        now->tv_sec = time / 1000000000;
        now->tv_nsec = time % 1000000000;
    }
    if (id == CLOCK_MONOTONIC && LEAP_DAYS && is_stepped()) now->tv_sec += LEAP_DAYS * 86400LL;
    return 0;
}
";

/// A [`ClockFault::UntilStepped`] clock is wrong while this file exists beside the library.
const WRONG_WHILE: &str = "clock.wrong";

/// A clock fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockFault {
    /// The wall clock is off by this many milliseconds.
    By(i64),
    /// The wall clock is off by this many milliseconds until [`step`] is called.
    UntilStepped(i64),
    /// Both clocks run at this percentage of real speed.
    Rate(u32),
    /// The monotonic clock leaps ahead by this many days when [`step`] is called, which fires the pending timers.
    LeapsWhenStepped(u32),
}

/// Compiles the library in a directory, and returns its path for `LD_PRELOAD`. A C compiler is available, because
/// RocksDB needs one.
pub fn library(wrong: ClockFault, directory: &Path) -> Result<PathBuf> {
    let (shift, rate, leap) = match wrong {
        ClockFault::By(milliseconds) | ClockFault::UntilStepped(milliseconds) => (milliseconds, 100, 0),
        ClockFault::Rate(percent) => (0, percent, 0),
        ClockFault::LeapsWhenStepped(days) => (0, 100, days),
    };
    let (source, library) = (directory.join("clock.c"), directory.join(format!("clock{shift}at{rate}leap{leap}.so")));
    fs::write(&source, SOURCE)?;
    let steps = matches!(wrong, ClockFault::UntilStepped(_) | ClockFault::LeapsWhenStepped(_));
    if steps {
        fs::write(directory.join(WRONG_WHILE), "")?;
    }
    let mut compiler = Command::new("cc");
    compiler.args([
        "-shared",
        "-fPIC",
        "-O1",
        &format!("-DSHIFT_MILLISECONDS={shift}LL"),
        &format!("-DRATE_PERCENT={rate}"),
        &format!("-DLEAP_DAYS={leap}"),
        &format!("-DSTEPS={}", u8::from(steps)),
        &format!("-DWRONG_WHILE=\"{}\"", directory.join(WRONG_WHILE).display()),
    ]);
    let output = compiler.arg("-o").arg(&library).arg(&source).output().context("starting cc")?;
    ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
    Ok(library)
}

/// Steps the [`ClockFault::UntilStepped`] clocks whose library is in this directory to the right time, and lets
/// the [`ClockFault::LeapsWhenStepped`] clocks leap.
pub fn step(directory: &Path) -> Result<()> {
    let file = directory.join(WRONG_WHILE);
    if file.exists() {
        fs::remove_file(file)?;
    }
    Ok(())
}
