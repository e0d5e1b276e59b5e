//! Describes why a scheduled backup may be incomplete. No I/O.

use kv_backup::manifest::Manifest;
use kv_proto::words::short_list;

/// The most keyspaces that the warning about a backup names. The catalog stores the warning.
const KEYSPACES_NAMED_MAX: usize = 10;

/// Returns the warning for a backup of unfinished restores or inconsistent standbys. The catalog stores it, so it names
/// only a few keyspaces.
pub(super) fn warning(manifest: &Manifest, unfinished: &[&String]) -> String {
    let mut warnings = manifest.standby_warnings();
    if warnings.len() > KEYSPACES_NAMED_MAX {
        let all = format!("{} standby keyspaces were inconsistent in all", warnings.len());
        warnings.truncate(KEYSPACES_NAMED_MAX);
        warnings.push(all);
    }
    if !unfinished.is_empty() {
        let names = short_list(unfinished, KEYSPACES_NAMED_MAX);
        let id = &manifest.id;
        warnings.push(format!(
            "backup {id} may be incomplete, because a restore into {names} was running or had been interrupted"
        ));
    }
    warnings.join("; ")
}
