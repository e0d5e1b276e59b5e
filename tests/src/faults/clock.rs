//! Wrong clocks for one process: a small library that is loaded before the C library and changes what it says.
//!
//! Invariants: a jump is one of the wall clock only, so that timeouts and intervals are as ever; drift is one of both
//! clocks, from the first look of the process on. A jump can be taken back while the process runs, as NTP does ([`step`]).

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

/// A [`Wrong::UntilStepped`] clock is wrong while this file exists beside the library.
const WRONG_WHILE: &str = "clock.wrong";

/// What is wrong with a clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wrong {
    /// It is off by so many milliseconds.
    By(i64),
    /// It is off by so many milliseconds until [`step`] is called.
    UntilStepped(i64),
    /// It runs at so many percent of its speed.
    Rate(u32),
    /// The monotonic clock leaps ahead by so many days when [`step`] is called, which fires the pending timers.
    LeapsWhenStepped(u32),
}

/// Compiles the library into a folder; for `LD_PRELOAD`. The compiler is there: it has built the storage engine.
pub fn library(wrong: Wrong, folder: &Path) -> Result<PathBuf> {
    let (shift, rate, leap) = match wrong {
        Wrong::By(milliseconds) | Wrong::UntilStepped(milliseconds) => (milliseconds, 100, 0),
        Wrong::Rate(percent) => (0, percent, 0),
        Wrong::LeapsWhenStepped(days) => (0, 100, days),
    };
    let (source, library) = (folder.join("clock.c"), folder.join(format!("clock{shift}at{rate}leap{leap}.so")));
    fs::write(&source, SOURCE)?;
    let steps = matches!(wrong, Wrong::UntilStepped(_) | Wrong::LeapsWhenStepped(_));
    if steps {
        fs::write(folder.join(WRONG_WHILE), "")?;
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
        &format!("-DWRONG_WHILE=\"{}\"", folder.join(WRONG_WHILE).display()),
    ]);
    let ran = compiler.arg("-o").arg(&library).arg(&source).output().context("starting cc")?;
    ensure!(ran.status.success(), "cc: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(library)
}

/// Steps the [`Wrong::UntilStepped`] clocks whose library is in this directory to the right time, and lets
/// the [`Wrong::LeapsWhenStepped`] clocks leap.
pub fn step(directory: &Path) -> Result<()> {
    let file = directory.join(WRONG_WHILE);
    if file.exists() {
        fs::remove_file(file)?;
    }
    Ok(())
}
