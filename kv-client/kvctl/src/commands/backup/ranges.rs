//! The second part of `kvctl backup list`: each keyspace's restorable times, and the command that restores the latest.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use kv_backup::coverage::{self, KeyspaceCoverage, RestorablePeriod};
use kv_backup::error::Result;
use kv_backup::manifest::Manifest;
use kv_backup::target::Target;
use kv_view::encryption::backup_key;
use kv_view::human;
use kv_view::schedules::restore_command;
use serde_json::{Value, json};

use crate::io::exit::Failure;
use crate::io::output::{Grid, Output, toned};
use crate::io::style::{Style, Tone};
use crate::io::values;

/// The keyspaces of one cluster in a target.
pub(super) struct ClusterRanges {
    cluster_id: String,
    keyspaces: Vec<KeyspaceCoverage>,
    restore_command: String,
    /// Whether a keyspace has a backup from before its range.
    has_earlier_backups: bool,
}

fn state(keyspace: &KeyspaceCoverage) -> (&'static str, Tone) {
    match keyspace.range {
        _ if keyspace.is_deleted => ("deleted", Tone::Plain),
        None => ("no backup", Tone::Bad),
        Some(range) if range.until_ms > range.from_ms => ("archived", Tone::Plain),
        Some(_) => ("backups only", Tone::Plain),
    }
}

/// Returns whether `backup` holds a state of the keyspace from before its range.
fn precedes(backup: &Manifest, keyspace: &KeyspaceCoverage) -> bool {
    backup.keyspaces.contains_key(&keyspace.name)
        && keyspace.range.is_some_and(|range| backup.timestamp().millis() < range.from_ms)
}

fn period_json(keyspace: &KeyspaceCoverage, period: &RestorablePeriod) -> Value {
    json!({
        "from_ms": period.range.from_ms,
        "until_ms": period.range.until_ms,
        "ends_in_gap": period.ends_in_gap,
        "restore_needs": {
            "backup_keys": period.backup_key_ids.iter().copied().map(backup_key).collect::<Vec<_>>(),
            "tenants": Vec::from_iter(&keyspace.tenant),
        },
    })
}

/// Describes the last gap after an archived period, or after the last backup. Backups from before the archive began have
/// no gaps between them. A running archiver may not have reached a new backup yet.
fn gap(keyspace: &KeyspaceCoverage) -> Option<String> {
    let name = values::show(keyspace.name.as_bytes());
    let last = keyspace.periods.last()?;
    if last.ends_in_gap {
        let since = human::datetime(last.range.until_ms);
        return Some(format!("The archive of {name} has a gap after {since}. Make a backup to restore later times."));
    }
    if let [.., before, last] = keyspace.periods.as_slice()
        && last.range.until_ms == last.range.from_ms
        && before.range.until_ms > before.range.from_ms
        && !before.ends_in_gap
    {
        let (from, until) = (human::datetime(before.range.from_ms), human::datetime(before.range.until_ms));
        return Some(format!("The archive of {name} restores {from} to {until}, and has not reached the last backup."));
    }
    let pairs = keyspace.periods.iter().zip(keyspace.periods.iter().skip(1));
    let mut gaps = pairs.filter(|(before, _)| before.ends_in_gap && before.range.until_ms > before.range.from_ms);
    let (before, after) = gaps.next_back()?;
    let (since, until) = (human::datetime(before.range.until_ms), human::datetime(after.range.from_ms));
    Some(format!("The archive of {name} has a gap from {since} to {until}."))
}

impl ClusterRanges {
    /// Reads the ranges of every cluster that has one of `backups`, which are ordered by time.
    pub(super) async fn read<'m>(
        target: &Target,
        backups: impl IntoIterator<Item = &'m Manifest>,
    ) -> Result<Vec<Self>> {
        let backups: Vec<&Manifest> = backups.into_iter().collect();
        // A restore starts from the latest backup of all keyspaces, or else from the latest one.
        let mut starts = BTreeMap::<&str, &Manifest>::new();
        for &manifest in &backups {
            let start = starts.entry(&manifest.cluster_id).or_insert(manifest);
            if manifest.has_all || !start.has_all {
                *start = manifest;
            }
        }
        let mut all = Vec::new();
        for start in starts.values() {
            let listed = backups.iter().copied().cloned().collect();
            let keyspaces = coverage::of_backups(target, &start.cluster_id, listed, &[]).await?;
            let has_later = keyspaces.iter().any(|keyspace| {
                keyspace.is_archived || keyspace.range.is_some_and(|range| range.until_ms > start.timestamp().millis())
            });
            let command = restore_command(&target.to_string(), has_later, start.users.is_some());
            let restore_command = if starts.len() > 1 { format!("{command} --backup {}", start.id) } else { command };
            let has_earlier_backups = backups.iter().any(|backup| {
                backup.cluster_id == start.cluster_id && keyspaces.iter().any(|keyspace| precedes(backup, keyspace))
            });
            all.push(Self { cluster_id: start.cluster_id.clone(), keyspaces, restore_command, has_earlier_backups });
        }
        Ok(all)
    }

    pub(super) fn json(&self) -> Value {
        let keyspaces = self.keyspaces.iter().map(|keyspace| {
            json!({
                "keyspace": keyspace.name,
                "from_ms": keyspace.range.map(|range| range.from_ms),
                "until_ms": keyspace.range.map(|range| range.until_ms),
                "state": state(keyspace).0,
                "periods": keyspace.periods.iter().map(|period| period_json(keyspace, period)).collect::<Vec<_>>(),
            })
        });
        json!({
            "cluster_id": self.cluster_id,
            "restorable": keyspaces.collect::<Vec<_>>(),
            "restore_command": self.restore_command,
        })
    }

    /// Prints the table, unless the format is JSON. Scripts read one line per backup from standard output, so without a
    /// terminal the table goes to standard error.
    pub(super) fn show(&self, output: &Output) -> std::result::Result<(), Failure> {
        if std::io::stdout().is_terminal() && !output.is_json() {
            return output.raw(format!("\n{}\n", self.render(output.style)).as_bytes());
        }
        output.note(&format!("\n{}", self.render(output.error_style)));
        Ok(())
    }

    fn render(&self, style: Style) -> String {
        let mut grid = Grid::new(&["KEYSPACE", "RESTORABLE FROM", "UP TO", "STATE"]);
        let time = |ms: Option<u64>| ms.map_or_else(|| human::NOTHING.to_owned(), human::datetime);
        for keyspace in &self.keyspaces {
            let (state, tone) = state(keyspace);
            grid.row(vec![
                values::show(keyspace.name.as_bytes()).into(),
                time(keyspace.range.map(|range| range.from_ms)).into(),
                time(keyspace.range.map(|range| range.until_ms)).into(),
                toned(state, tone),
            ]);
        }
        let Self { cluster_id, restore_command, .. } = self;
        let earlier = if self.has_earlier_backups {
            "\n\nOnly the latest period without gaps is shown. Earlier backups exist: use --backup ID or --at TIME."
        } else {
            ""
        };
        let gaps: String = self.keyspaces.iter().filter_map(gap).flat_map(|gap| ["\n\n".to_owned(), gap]).collect();
        format!(
            "{}{gaps}{earlier}\n\nTo restore the latest state of cluster {cluster_id}:\n  {restore_command}",
            grid.render(style)
        )
    }
}
