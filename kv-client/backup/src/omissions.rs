//! Warns of the keyspaces and writes that a target knows of and a restore does not bring back.
//!
//! Not here: the warnings about deleted keyspaces and about archives that end early (`selection`).

use std::collections::BTreeMap;

use kv_proto::datetime::format_unix_millis;
use kv_proto::words::list;

use crate::coverage::{self, KeyspaceCoverage};
use crate::selection::{Inventory, Request, Selected};
use crate::target::Target;

/// Returns the warnings for a restore. `archive` is `None` if the restore reads only a backup. An unreadable archive is
/// a warning too, because it must not keep a backup from being restored.
pub(crate) async fn warnings(
    target: &Target,
    request: &Request<'_>,
    selected: &BTreeMap<String, Selected<'_>>,
    archive: Option<&Inventory>,
) -> Vec<String> {
    let mut known = match coverage::latest(target, &request.start.cluster_id, request.only).await {
        Ok(known) => known,
        Err(error) => {
            return vec![format!("cannot tell whether the target has later writes or other keyspaces: {error}")];
        }
    };
    known.retain(|keyspace| !keyspace.is_deleted);
    let restored = |keyspace: &KeyspaceCoverage| {
        selected.get(&keyspace.name).filter(|one| one.backup.keyspace_id(&keyspace.name) == Some(keyspace.keyspace_id))
    };
    let mut warnings = Vec::new();
    let mut changed = Vec::new();
    for keyspace in &known {
        let name = &keyspace.name;
        match (restored(keyspace), archive) {
            (Some(one), None) if keyspace.changed_ms > one.at.millis() => changed.push(keyspace),
            (Some(one), Some(archive)) if request.until.is_none() && !archive.is_archived(keyspace.keyspace_id) => {
                let at = format_unix_millis(one.at.millis());
                warnings.push(format!(
                    "keyspace {name} has no archive, so its writes after the backup at {at} are not restored"
                ));
            }
            (None, Some(_)) if request.until.is_some_and(|until| until.millis() < keyspace.known_since_ms) => {}
            (None, _) => warnings.push(missing(keyspace, selected.contains_key(name))),
            (Some(_), _) => {}
        }
    }
    later_writes(&changed).into_iter().chain(warnings).collect()
}

fn later_writes(changed: &[&KeyspaceCoverage]) -> Option<String> {
    let until = format_unix_millis(changed.iter().filter_map(|keyspace| Some(keyspace.range?.until_ms)).max()?);
    let names: Vec<_> = changed.iter().map(|keyspace| &keyspace.name).collect();
    Some(format!(
        "the archive has later writes to {}, up to {until}, which are not restored: to get them, restore with --at \
         latest into empty keyspaces",
        list(&names)
    ))
}

/// Describes a keyspace that is not restored. With `has_predecessor`, an earlier keyspace of the same name is.
fn missing(KeyspaceCoverage { name, range, .. }: &KeyspaceCoverage, has_predecessor: bool) -> String {
    let keyspace = if has_predecessor { "the newer keyspace named" } else { "keyspace" };
    if range.is_some() {
        format!("{keyspace} {name} is not in this backup and is not restored: --only {name} --at latest restores it")
    } else {
        format!("{keyspace} {name} cannot be restored: no usable backup contains it")
    }
}
