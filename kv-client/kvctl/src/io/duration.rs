//! Parses duration flags, and warns when the unit `M`, which users often intend as minutes, is read as months.
//!
//! Invariants: warnings are collected and printed later, because clap may parse an argument twice and its parsers do
//! not know the output format.
//!
//! Not here: the syntax (`kv_proto::duration`); TTLs, which refuse `M` (`lifetime`).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use kv_proto::duration;

use crate::io::output::Output;

thread_local! {
    /// Warnings about the command line that was parsed last.
    static WARNINGS: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Parses a duration of any length.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    duration::parse(text).inspect(|_| record_warning(text))
}

/// Parses a duration that is short enough to be added to a time.
pub(crate) fn parse_timer(text: &str) -> Result<Duration, String> {
    duration::parse_timer(text).inspect(|_| record_warning(text))
}

fn record_warning(text: &str) {
    WARNINGS.with_borrow_mut(|warnings| warnings.extend(duration::months_warning(text)));
}

/// Prints and clears the warnings about the command line that was just parsed.
pub(crate) fn print_warnings(output: &Output) {
    for warning in WARNINGS.take() {
        output.alert(&format!("warning: {warning}"));
    }
}
