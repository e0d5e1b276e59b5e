//! The doctor finding for an unfinished restore. It is not part of `diagnose`, since the check reads the data.

use super::{Finding, Severity, finding, help};
use crate::human;

/// Describes keyspaces that restores with unknown commands have not completed.
pub fn unfinished_without_command(keyspaces: &[String]) -> Finding {
    let mut found = unfinished("", keyspaces);
    found.help.insert(0, help("show the command that continues it", "kvctl doctor"));
    found
}

/// Describes the keyspaces that the restore with this command has not completed.
pub fn unfinished(command: &str, keyspaces: &[String]) -> Finding {
    let subject = format!("{} {}", if keyspaces.len() == 1 { "keyspace" } else { "keyspaces" }, human::list(keyspaces));
    let what = format!("a restore into {subject} is running or was interrupted, so the cluster lacks keys");
    let command = if command.is_empty() { "kvctl backup restore TARGET" } else { command };
    finding(Severity::Warning, "restore-unfinished", subject, what)
        .help("if it was interrupted, repeat it, with --users if it had that option", command)
        .help("or give it up", "kvctl keyspace delete NAME")
}
