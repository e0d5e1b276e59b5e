//! Formats the result of `kvctl backup restore` as text and JSON.
//!
//! Not here: running the restore (`backup`).

use kv_backup::restore::{Report, Restored};
use kv_backup::users::RestoredUsers;
use kv_view::human;
use serde_json::{Value, json};

use crate::io::output::Grid;
use crate::io::values;

/// Returns the time of a restored keyspace, in the form that `--at` accepts.
fn as_of(report: &Report, restored: &Restored) -> String {
    human::datetime(report.restorable.get(&restored.from).unwrap_or(&restored.at).millis())
}

pub(crate) fn restored_json(report: &Report, restored: &Restored) -> Value {
    json!({
        "from": restored.from,
        "to": restored.to,
        "timestamp": restored.at.0.to_string(),
        "as_of": as_of(report, restored),
        "entries": restored.written.entries,
        "expired": restored.written.expired,
        "leased": restored.written.leased,
    })
}

/// Describes which users and roles were restored. Returns an empty string if none were requested.
pub(crate) fn statement(RestoredUsers { users, roles, kept, without }: &RestoredUsers, report: &Report) -> String {
    let mut text = String::new();
    if users.len() + roles.len() > 0 {
        let users = human::count(users.len(), "user");
        let roles = human::count(roles.len(), "role");
        text.push_str(&format!("\n\nRestored {users} and {roles}"));
    }
    if !kept.is_empty() {
        text.push_str(&format!("\n\nThese already existed and are unchanged: {}", kept.join(", ")));
    }
    for (role, keyspace) in without {
        let is_recreated = report.recreated.contains(keyspace);
        let why = if is_recreated { "was deleted and created again after the backup" } else { "was not restored" };
        text.push_str(&format!("\n\nRole {role} has no permissions on {keyspace}, which {why}"));
    }
    text
}

pub(crate) fn restored_table(report: &Report) -> Grid {
    let mut grid = Grid::new(&["KEYSPACE", "FROM", "AS OF", ">KEYS", ">EXPIRED SINCE=0", ">LEASE ENDED=0"]);
    for keyspace in &report.keyspaces {
        grid.row(vec![
            values::show(keyspace.to.as_bytes()).into(),
            values::show(keyspace.from.as_bytes()).into(),
            as_of(report, keyspace).into(),
            human::grouped(keyspace.written.entries).into(),
            human::grouped(keyspace.written.expired).into(),
            human::grouped(keyspace.written.leased).into(),
        ]);
    }
    grid
}
