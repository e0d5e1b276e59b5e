//! The doctor finding for an unfinished restore. It is not part of `diagnose`, since the check reads the data.

use super::{Finding, Severity, finding, help};
use crate::human;

/// Describes keyspaces that restores with unknown commands have not completed.
pub fn unfinished_without_command(keyspaces: &[String]) -> Finding {
    let mut found = unfinished("", keyspaces);
    found.help.insert(0, help("show the command that continues it", "kvctl doctor"));
    found
}

/// Describes the keyspaces that the restore or the etcd import with this command has not completed.
pub fn unfinished(command: &str, keyspaces: &[String]) -> Finding {
    let subject = format!("{} {}", if keyspaces.len() == 1 { "keyspace" } else { "keyspaces" }, human::list(keyspaces));
    let words: Vec<&str> = command.split(' ').collect();
    let (operation, repeat) = if matches!(words.as_slice(), ["kvctl", "-k", _, "import", ..]) {
        ("an import", "if it was interrupted, repeat it")
    } else {
        ("a restore", "if it was interrupted, repeat it, with --users if it had that option")
    };
    let deletions = keyspaces.iter().map(|name| help("or give it up", format!("kvctl keyspace delete {name}")));
    let effect = if words.last() == Some(&"--replace") { "no store is replaced yet" } else { "the cluster lacks keys" };
    let what = format!("{operation} into {subject} is running or was interrupted, so {effect}");
    let command = if command.is_empty() { "kvctl backup restore TARGET" } else { command };
    finding(Severity::Warning, "restore-unfinished", subject, what).help(repeat, command).help_all(deletions.collect())
}

/// Returns a note about the keyspaces whose restore marker could not be read, if there are any.
pub fn unchecked(keyspaces: &[&str]) -> Option<Finding> {
    const NAMES_MAX: usize = 10;
    let names = kv_proto::words::short_list(keyspaces, NAMES_MAX);
    let what = format!("these keyspaces could not be read, and were not checked for an unfinished restore: {names}");
    let found = finding(Severity::Note, "restores-unchecked", "cluster", what);
    (!keyspaces.is_empty()).then(|| found.help("check again, as a user who may read them", "kvctl doctor"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unfinished_import_is_not_described_as_a_restore() {
        let found = unfinished("kvctl -k shop import /final.db", &["shop".to_owned()]);
        assert!(found.what.starts_with("an import into keyspace shop"), "{}", found.what);
        assert!(found.help.iter().all(|step| !step.when.contains("--users")));
    }
}
