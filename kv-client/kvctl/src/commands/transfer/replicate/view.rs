//! Formats the state and lag of replicated keyspaces for `kvctl replicate`, as a table and as JSON.

use kv_client::latest::admin::LinkRole;
use kv_mirror::pair::EndCause;
use kv_mirror::standby::Standby;
use kv_mirror::state::Phase;
use kv_view::doctor::standbys::BEHIND_MS;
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

/// Explains why the replication of a keyspace has ended, and what to do next.
pub(super) fn end_note(name: &str, cause: EndCause) -> String {
    let why = match cause {
        EndCause::Promoted => "it was promoted, and accepts writes in this cluster. To make the old primary its \
                               standby, run `kvctl replicate run` there, with this cluster as --from"
            .to_owned(),
        EndCause::DeletedOnPrimary => format!(
            "it was deleted on the primary. This cluster keeps its copy: `kvctl replicate promote --only {name}` \
             makes it an ordinary keyspace, and `kvctl keyspace delete {name}` deletes it. If a restore has replaced \
             it, `kvctl replicate run --overwrite` copies the new keyspace"
        ),
        EndCause::DeletedOnStandby => {
            "it was deleted in this cluster. To copy it again, restart `kvctl replicate run`".to_owned()
        }
        EndCause::Unlinked => {
            "its link to the primary was removed or replaced. `kvctl replicate status` shows the links".to_owned()
        }
    };
    format!("keyspace {name} is no longer replicated: {why}")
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
        // The stored phase stays the same after the replicating process has ended.
        let is_behind = standby.follows()
            && standby.state.as_ref().is_some_and(|state| matches!(state.phase(), Phase::Following))
            && standby.reached().is_some_and(|at| now_ms.saturating_sub(at.millis()) > BEHIND_MS);
        let word = if is_behind { "stopped or lagging" } else { state_word(standby) };
        let tone = if is_behind || (standby.follows() && !standby.is_whole()) { Tone::Warn } else { Tone::Good };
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
