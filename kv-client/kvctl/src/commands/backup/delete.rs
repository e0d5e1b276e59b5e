//! `kvctl backup delete` and `prune`: delete one backup, or all that are older than a recovery window.
//!
//! Invariants: a deletion names every incremental backup that it makes unusable, and every archived period.
//!
//! Not here: choosing the backups to prune (kv-backup's `prune`).

use std::time::Duration;

use kv_backup::coverage::{LostTimes, lost_without};
use kv_backup::listing::{self, Listed, restorable};
use kv_backup::manifest::Manifest;
use kv_backup::prune::{preview, prune};
use kv_proto::timestamp::{self, Timestamp};
use kv_view::human;
use serde_json::{Value, json};

use crate::commands::backup::target::{TargetArg, failed};
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::values;

/// Arguments of `backup delete`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Backup ID, from `backup list`
    id: String,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

/// Arguments of `backup prune`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PruneArgs {
    #[command(flatten)]
    target: TargetArg,
    /// How far back restores must remain possible; the latest backup is always kept
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    keep: Duration,
    /// List the backups that would be deleted, and delete nothing
    #[arg(long)]
    dry_run: bool,
}

impl Context {
    /// Runs `backup delete`.
    pub(super) async fn delete_backup(&self, DeleteArgs { target, id, yes }: &DeleteArgs) -> Result<Exit, Failure> {
        let target = self.open_target(target, false)?;
        let listed = listing::list(&target).await.map_err(failed)?;
        if !listed.iter().any(|listed| name(listed) == id) {
            return Err(Failure::no("NOT_FOUND", format!("{target} has no backup {id}")));
        }
        let dependents = dependents(&listed, id);
        let loss = (!dependents.is_empty()).then(|| {
            let count = human::count(dependents.len(), "incremental backup");
            format!("{count} cannot be restored without backup {id} ({})", dependents.join(", "))
        });
        // An unreadable archive must not keep a backup from being deleted.
        let lost = lost_without(&target, finished(&listed).cloned().collect(), id).await;
        let lost = lost
            .inspect_err(|error| self.output.alert(&format!("warning: the restorable times are unknown: {error}")))
            .ok();
        let losses: Vec<String> = loss.into_iter().chain(lost.iter().flatten().map(describe)).collect();
        let loss = (!losses.is_empty()).then(|| losses.join("; "));
        if !yes {
            let warning = loss.as_ref().map(|loss| format!("Warning: {loss}. ")).unwrap_or_default();
            let question = format!("{warning}Delete backup {id}? Type yes:");
            self.confirm_that(&question, loss.as_deref().unwrap_or("this deletes data"), "nothing was deleted").await?;
        }
        listing::delete(&target, id).await.map_err(failed)?;
        let lost: Option<Vec<Value>> = lost.map(|lost| lost.iter().map(lost_json).collect());
        let json = json!({ "deleted": id, "unrestorable": dependents, "lost_times": lost });
        self.output.show(json, |_| format!("backup {id} is deleted"))?;
        if let Some(loss) = loss {
            // A new backup replaces unusable ones, but brings back no past time.
            let advice = if dependents.is_empty() { "" } else { "; make a new backup to protect the current state" };
            self.output.alert(&format!("warning: {loss}{advice}"));
        }
        Ok(Exit::Ok)
    }

    /// Runs `backup prune`.
    pub(super) async fn prune_backups(&self, args: &PruneArgs) -> Result<Exit, Failure> {
        let target = self.open_target(&args.target, false)?;
        let keep_ms = u64::try_from(args.keep.as_millis()).unwrap_or(u64::MAX);
        let from = Timestamp::from_millis(timestamp::now_ms().saturating_sub(keep_ms));
        if args.dry_run {
            let backups = preview(&target, from).await.map_err(failed)?;
            self.output.show(json!({ "deleted": backups, "dry_run": true }), |_| {
                let count = human::count(backups.len(), "backup");
                let summary = format!("{count} would be deleted, and the archived changes that no other backup needs");
                backups.iter().cloned().chain([summary]).collect::<Vec<_>>().join("\n")
            })?;
            return Ok(Exit::Ok);
        }
        let pruned = prune(&target, from, None).await.map_err(failed)?;
        let json = json!({ "deleted": pruned.backups, "archive_files_deleted": pruned.files });
        self.output.show(json, |_| {
            let backups = human::count(pruned.backups.len(), "backup");
            format!("{backups} and {} of the archive deleted", human::count(pruned.files, "file"))
        })?;
        Ok(Exit::Ok)
    }
}

fn describe(LostTimes { name, range }: &LostTimes) -> String {
    let (from, until) = (human::datetime(range.from_ms), human::datetime(range.until_ms));
    format!("keyspace {} cannot be restored to times from {from} to {until} without it", values::show(name.as_bytes()))
}

fn lost_json(LostTimes { name, range }: &LostTimes) -> Value {
    json!({ "keyspace": name, "from_ms": range.from_ms, "until_ms": range.until_ms })
}

/// Returns the other backups that can be restored now, but not without backup `id`.
fn dependents<'l>(listed: &'l [Listed], id: &str) -> Vec<&'l str> {
    let afterwards = restorable(finished(listed).filter(|manifest| manifest.id != id));
    restorable(finished(listed)).into_iter().filter(|other| *other != id && !afterwards.contains(other)).collect()
}

/// Returns the manifests of the finished backups.
pub(super) fn finished(listed: &[Listed]) -> impl Iterator<Item = &Manifest> {
    listed.iter().filter_map(|listed| match listed {
        Listed::Done(manifest) => Some(&**manifest),
        Listed::Unfinished { .. } | Listed::Damaged { .. } => None,
    })
}

/// Returns a backup's ID.
pub(super) fn name(listed: &Listed) -> &str {
    match listed {
        Listed::Done(manifest) => &manifest.id,
        Listed::Unfinished { id } | Listed::Damaged { id, .. } => id,
    }
}
