//! Formats the state and lag of replicated keyspaces for `kvctl replicate`, as a table and as JSON.

use kv_client::latest::admin::LinkRole;
use kv_mirror::standby::Standby;
use kv_mirror::state::Phase;
use kv_view::human;
use serde_json::{Value, json};

use crate::io::output::{Grid, toned};
use crate::io::style::Tone;
use crate::io::values;

pub(super) fn word(phase: Phase) -> &'static str {
    match phase {
        Phase::Copying => "copying",
        Phase::Comparing => "comparing",
        Phase::CatchingUp => "catching up",
        Phase::Following => "following",
    }
}

fn state_word(standby: &Standby) -> &'static str {
    match (standby.link.role(), &standby.state) {
        (LinkRole::TookOver, _) => "took over",
        (LinkRole::HandedOver, _) => "handed over",
        (LinkRole::Follows | LinkRole::Merges | LinkRole::Unspecified, None) => "waiting",
        (LinkRole::Follows | LinkRole::Merges | LinkRole::Unspecified, Some(state)) => word(state.phase()),
    }
}

/// Returns the latest timestamp at which the standby was a complete copy of the primary, if any.
fn as_of(standby: &Standby) -> Option<kv_client::Timestamp> {
    standby.state.as_ref().map(|state| state.whole).filter(|at| at.0 > 0)
}

/// Announces the rollback that precedes a promotion.
pub(super) fn rollback_note(standby: &Standby) -> String {
    let name = values::show(standby.name.as_bytes());
    let at = human::datetime(as_of(standby).unwrap_or_default().millis());
    format!("keyspace {name} has only some of the writes after {at}, so they will be rolled back")
}

pub(super) fn to_json(standby: &Standby, now_ms: u64) -> Value {
    let at = as_of(standby);
    json!({
        "name": standby.name,
        "state": state_word(standby),
        "cluster_id": standby.link.cluster_id,
        "address": standby.link.address,
        "conflicts": if standby.link.role() == LinkRole::Merges { "overwrite" } else { "refuse" },
        "timestamp": at.map(|at| at.0.to_string()),
        "as_of_ms": at.map(|at| at.millis()),
        "behind_ms": at.map(|at| now_ms.saturating_sub(at.millis())),
    })
}

pub(super) fn table(found: &[Standby], now_ms: u64) -> Grid {
    let mut grid = Grid::new(&["KEYSPACE", "STATE", "OTHER CLUSTER", "AS OF", ">BEHIND"]);
    for standby in found {
        let at = as_of(standby);
        let word = state_word(standby);
        let tone = if standby.follows() && !standby.is_whole() { Tone::Warn } else { Tone::Good };
        grid.row(vec![
            values::show(standby.name.as_bytes()).into(),
            toned(word, tone),
            standby.link.address.as_str().into(),
            at.map_or_else(|| human::NOTHING.to_owned(), |at| human::datetime(at.millis())).into(),
            at.map_or_else(|| human::NOTHING.to_owned(), |at| human::age(now_ms, at.millis())).into(),
        ]);
    }
    grid
}
