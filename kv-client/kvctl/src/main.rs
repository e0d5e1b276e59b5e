//! kvctl: reads, writes and runs a kv cluster from a terminal or a script.
//!
//! Invariants:
//! - results go to standard output, everything else to standard error;
//! - the exit code says what became of the command (exit).
//!
//! Not here: how requests find their shard and are retried (kv-client).

mod cli;
mod commands;
mod context;
mod io;
mod version;

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::run::main().into()
}
