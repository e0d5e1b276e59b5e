//! What a restore did, for people and programs.
//!
//! Not here: restoring (backup).

use kv_backup::restore::{Report, Restored};
use kv_backup::users::Returned;
use kv_view::human;
use serde_json::{Value, json};

use crate::io::output::Grid;
use crate::io::values;

/// The time of a restored keyspace, in the form that `--at` accepts.
fn as_of(report: &Report, restored: &Restored) -> String {
    human::moment(report.restorable.get(&restored.from).unwrap_or(&restored.at).millis())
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

/// What became of users and roles, if any were asked for.
pub(crate) fn statement(Returned { users, roles, kept, without }: &Returned) -> String {
    let mut text = String::new();
    if users.len() + roles.len() > 0 {
        let (users, roles) = (human::count(users.len(), "user"), human::count(roles.len(), "role"));
        text.push_str(&format!("\n\n{users} and {roles} are as they were then"));
    }
    if !kept.is_empty() {
        text.push_str(&format!("\n\nThese were there and stay as they are: {}", kept.join(", ")));
    }
    for (role, keyspace) in without {
        text.push_str(&format!("\n\nRole {role} has no rights to {keyspace} now, which was not restored"));
    }
    text
}

pub(crate) fn restored_table(report: &Report) -> Grid {
    let mut grid = Grid::new(&["KEYSPACE", "FROM", "AS OF", ">KEYS", ">EXPIRED SINCE=0", ">LEASE OVER=0"]);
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
