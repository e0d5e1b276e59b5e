//! Takes one backup of a schedule's keyspaces, without those that were deleted or erased.
//!
//! Not here: when a backup is due, its target, and recording its result (`work`).

use kv_backup::create::{Options, RESTART_BACKOFF, STARTS_MAX, create};
use kv_backup::error::Result;
use kv_backup::keyspaces::{is_erased, serving, tenants_of, was_deleted};
use kv_backup::manifest::Manifest;
use kv_backup::progress::Progress;
use kv_backup::resume::unfinished_restores;
use kv_backup::target::Target;
use kv_client::Client;
use kv_node_base::log;
use kv_proto::pb::admin::v1::{BackupSchedule, Keyspace};

use super::warning::warning;

/// A finished backup.
pub(super) struct Completed {
    pub(super) manifest: Manifest,
    /// Why the backup may be incomplete; usually empty.
    pub(super) warning: String,
}

/// Returns the keyspaces that a schedule names, without deleted and erased ones. If none remains it returns all, so that
/// the backup fails.
fn remaining_keyspaces(schedule: &BackupSchedule, existing: &[String]) -> Vec<String> {
    let (remaining, deleted): (Vec<String>, Vec<String>) =
        schedule.keyspaces.iter().cloned().partition(|name| existing.contains(name));
    if remaining.is_empty() { deleted } else { remaining }
}

/// Takes the backup, and starts it again if one of the schedule's keyspaces is deleted meanwhile.
pub(super) async fn back_up(
    client: &Client,
    schedule: &BackupSchedule,
    target: &Target,
    is_incremental: bool,
) -> Result<Completed> {
    // `create` starts again by itself only if no keyspaces are named.
    let mut starts = 1;
    loop {
        let served = serving(client).await?;
        let named: Vec<_> = served.iter().filter(|one| schedule.keyspaces.contains(&one.name)).cloned().collect();
        let made = copy(client, schedule, target, served, is_incremental).await;
        let may_restart = !named.is_empty() && starts < STARTS_MAX;
        match &made {
            Err(error) if may_restart && was_deleted(client, &named, error).await => starts += 1,
            Ok(_) | Err(_) => return made,
        }
        tokio::time::sleep(RESTART_BACKOFF).await;
    }
}

/// Backs up the schedule's keyspaces among the `served` ones.
async fn copy(
    client: &Client,
    schedule: &BackupSchedule,
    target: &Target,
    served: Vec<Keyspace>,
    is_incremental: bool,
) -> Result<Completed> {
    let tenants = tenants_of(client, &served).await?;
    let existing: Vec<String> =
        served.into_iter().filter(|one| !is_erased(one, &tenants)).map(|one| one.name).collect();
    let keyspaces = remaining_keyspaces(schedule, &existing);
    // A restore may end or begin while the backup runs, so the markers are read before and after it.
    let copied = if keyspaces.is_empty() { existing } else { keyspaces.clone() };
    let before = unfinished_restores(client, copied).await;
    let options =
        Options { keyspaces, is_incremental, users: schedule.users, whole_or_nothing: true, ..Options::default() };
    let progress = Progress::new(Some(schedule.bytes_per_second).filter(|limit| *limit > 0));
    let manifest = create(client, target, &options, &progress).await?;
    let after = unfinished_restores(client, manifest.keyspaces.keys().cloned().collect()).await;
    let is_unfinished = |name: &&String| before.contains_key(*name) || after.contains_key(*name);
    let unfinished: Vec<&String> = manifest.keyspaces.keys().filter(is_unfinished).collect();
    let warning = warning(&manifest, &unfinished);
    if !unfinished.is_empty() {
        log::warn!(schedule = schedule.name, warning, "a backup has copied an unfinished restore");
    } else if !warning.is_empty() {
        log::warn!(schedule = schedule.name, warning, "a backup has copied an inconsistent standby");
    }
    Ok(Completed { manifest, warning })
}
