//! The doctor finding for an unfinished restore. Only kvctl reports it, since the check reads the data.

use super::{Finding, Severity, finding};
use crate::human;

/// Describes the keyspaces that the restore with this command has not completed.
pub fn unfinished(command: &str, keyspaces: &[String]) -> Finding {
    let subject = format!("{} {}", if keyspaces.len() == 1 { "keyspace" } else { "keyspaces" }, human::list(keyspaces));
    let what = format!("a restore into {subject} is running or was interrupted, so the cluster lacks keys");
    let command = if command.is_empty() { "kvctl backup restore TARGET" } else { command };
    finding(Severity::Warning, "restore-unfinished", subject, what)
        .help("if it was interrupted, repeat it, with --users if it had that option", command)
        .help("or give it up", "kvctl keyspace delete NAME")
}
