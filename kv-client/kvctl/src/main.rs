//! kvctl: reads, writes and runs a kv cluster from a terminal or a script.
//!
//! Invariants:
//! - results go to standard output, everything else to standard error;
//! - the exit code says what became of the command (exit).
//!
//! Not here: how requests find their shard and are retried (kv-client).

// Modules: wiring, then the commands in the order the help lists them, then vocabulary.
mod args;
mod run;
mod shell;
mod prompt;
mod completion;

mod context;

mod data;

mod cas;
mod expiry;

mod batch;
mod backup;
mod archive;
mod schedule;
mod mirror;
mod replicate;
mod source;
mod export;
mod import;
mod txn;
mod scan;
mod watch;
mod consumer;
mod lock;
mod redis;

mod batch_format;
mod file_format;
mod lease;
mod lifetime;

mod keyspace;
mod node;
mod node_view;
mod shard;
mod top;
mod balance;

mod dry_run;
mod action;
mod shard_view;
mod upgrade;

mod user;
mod key;
mod tenant;
mod tenant_keys;
mod audit;
mod security;
mod login;
mod restored;
mod role;
mod secret;

mod checkup;
mod cost;
mod health;

mod slow;
mod settings;

mod bench;

mod trust;
mod logins;
mod secrecy;

mod elsewhere;
mod job;
mod stop;
mod exit;
mod lines;
mod input;
mod local;
mod output;
mod fit;
mod progress;
mod values;
mod words;
mod version;

use std::process::ExitCode;

fn main() -> ExitCode {
    run::main().into()
}
