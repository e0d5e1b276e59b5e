//! kvctl, the command-line tool for reading and writing keys and administering a kv cluster.
//!
//! Invariants:
//! - results go to standard output, and everything else to standard error;
//! - the exit code reports the command's outcome (`io::exit`).
//!
//! Not here: routing and retrying requests (kv-client).

#[doc(hidden)]
pub mod fuzzing;
mod cli;
mod commands;
mod context;
mod io;

use std::process::ExitCode;

/// Runs kvctl with the arguments of this process.
pub fn main() -> ExitCode {
    cli::run::main().into()
}
