//! `kvctl backup`: creates, lists and verifies backups in a directory or an S3-compatible store.
//!
//! Not here: reading and writing backup files (kv-backup); continuous archiving for point-in-time recovery (`archive`);
//! deleting and pruning (`delete`).

mod archive;
mod delete;
pub(crate) mod schedule;
pub(crate) mod restore;
mod restore_report;
mod lost_consumers;
mod ranges;
mod verify;
pub(crate) mod target;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use futures::FutureExt as _;
use kv_backup::create::{self, PIN_MAX, PIN_MIN, SnapshotPins, create_with_pins};
use kv_backup::error::BackupError;
use kv_backup::key_counts::KeyCounts;
use kv_backup::listing::{Listed, elsewhere, restorable};
use kv_backup::manifest::Manifest;
use kv_backup::progress::Progress;
use kv_backup::target::{Startup, Target};
use kv_client::latest::ServiceError;
use kv_client::latest::admin::Catalog;
use kv_view::encryption::backup_key;
use kv_view::human;
use kv_view::restore_needs::RestoreNeeds;
use serde_json::{Value, json};

use crate::commands::backup::archive::ArchiveArgs;
use crate::commands::backup::delete::{DeleteArgs, PruneArgs, finished, name};
use crate::commands::backup::ranges::ClusterRanges;
use crate::commands::backup::restore::RestoreArgs;
use crate::commands::backup::schedule::ScheduleCommand;
use crate::commands::backup::target::{TARGETS, TargetArg, failed, full_disk_hint, quoted, rate};
use crate::commands::backup::verify::VerifyArgs;
use crate::commands::diagnose::doctor::restores;
use crate::context::{Context, signals};
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Output, Text, toned};
use crate::io::progress;
use crate::io::style::Tone;
use crate::io::values;

/// Interval between updates of the progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Subcommands of `backup`.
#[derive(Clone, Debug, Subcommand)]
#[command(after_help = TARGETS)]
pub(crate) enum BackupCommand {
    /// Back up a consistent snapshot of the cluster or of selected keyspaces
    Create(CreateArgs),
    /// List the backups in a target, and the times to which each keyspace can be restored
    List(TargetArg),
    /// Check all files of a backup, and of the archive after the latest; with --keys, also that your key files decrypt it
    Verify(VerifyArgs),
    /// Restore a backup, or a point in time, into the cluster
    Restore(RestoreArgs),
    /// Archive changes continuously for point-in-time recovery, until stopped
    Archive(ArchiveArgs),
    /// Delete backups and archived changes that are older than a recovery window
    Prune(PruneArgs),
    /// Manage scheduled backups
    #[command(subcommand)]
    Schedule(ScheduleCommand),
    /// Delete a backup; incremental backups based on it become unusable
    Delete(DeleteArgs),
}

/// Arguments of `backup create`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Only these keyspaces
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Copy only changes since the last backup; keyspaces without retention are copied in full
    #[arg(long)]
    incremental: bool,
    /// Include users, roles and tenants. Anyone who can read the target can then read the password and API key hashes
    #[arg(long)]
    users: bool,
    /// Resume the last backup after an interruption
    #[arg(long, conflicts_with_all = ["only", "incremental", "users"])]
    resume: bool,
    /// Pin the snapshot for at least this long, up to 10m, which leaves more time for --resume if kvctl is killed
    #[arg(long, value_name = "DURATION", value_parser = pin, default_value = "30s")]
    pin: Duration,
    /// Maximum bytes per second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
}

fn pin(text: &str) -> Result<Duration, String> {
    let pin = duration::parse(text)?;
    let expected = || format!("expected {} to {}", human::duration(PIN_MIN), human::duration(PIN_MAX));
    (PIN_MIN..=PIN_MAX).contains(&pin).then_some(pin).ok_or_else(expected)
}

impl Context {
    /// Runs `backup`.
    pub(crate) async fn backup(&self, command: &BackupCommand) -> Result<Exit, Failure> {
        match command {
            BackupCommand::Create(args) => self.create_backup(args).await,
            BackupCommand::List(target) => {
                let target = self.open_target_with(target, false, Startup::FailFast, Output::alert)?;
                let (listed, counts): (Vec<Listed>, Vec<KeyCounts>) =
                    KeyCounts::list(&target).await.map_err(failed)?.into_iter().unzip();
                let hint = if listed.is_empty() { elsewhere(&target).await.map_err(failed)? } else { None };
                let restorable = restorable(finished(&listed));
                let backups = listed.iter().zip(&counts).map(|(one, counts)| {
                    let mut json = listed_json(one, counts);
                    if let Value::Object(fields) = &mut json {
                        fields.insert("restorable".into(), restorable.contains(name(one)).into());
                    }
                    json
                });
                // An unreadable archive must not hide the backups.
                let ranges = ClusterRanges::read(&target, finished(&listed)).await;
                let clusters: Option<Vec<Value>> =
                    ranges.as_ref().ok().map(|ranges| ranges.iter().map(ClusterRanges::json).collect());
                let json = json!({ "backups": backups.collect::<Vec<_>>(), "clusters": clusters });
                self.output.show(json, |style| {
                    let nothing =
                        hint.map_or_else(|| "no backups".to_owned(), |hint| format!("no backups here; {hint}"));
                    if listed.is_empty() { nothing } else { table(&listed, &counts).render(style) }
                })?;
                finished(&listed).for_each(|manifest| self.warn_of_standbys(manifest));
                match ranges {
                    Ok(ranges) => ranges.iter().try_for_each(|cluster| cluster.show(&self.output))?,
                    Err(error) => self.output.alert(&format!("warning: the restorable times are unknown: {error}")),
                }
                Ok(Exit::Ok)
            }
            BackupCommand::Verify(args) => self.verify_backup(args).await,
            BackupCommand::Restore(args) => self.restore_backup(args).await,
            BackupCommand::Archive(args) => self.archive(args).await,
            BackupCommand::Schedule(command) => self.schedule(command).await,
            BackupCommand::Prune(args) => self.prune_backups(args).await,
            BackupCommand::Delete(args) => self.delete_backup(args).await,
        }
    }

    /// Handles signals itself, because a backup that is stopped or has failed needs a longer pin to be resumed.
    async fn create_backup(&self, args: &CreateArgs) -> Result<Exit, Failure> {
        let (progress, mut pins) = (Progress::new(args.rate), SnapshotPins::at_least(args.pin));
        let stop = signals::requested(self.session).inspect(|_| {
            if args.resume || !progress.is_new() {
                self.if_stopped(Failure::interrupted("interrupted").advise(resume_hint(&args.target.target)));
            }
        });
        let done = self.unless(stop, self.create_and_show(args, &progress, &mut pins)).await;
        if done.is_err() {
            // A second signal ends the wait.
            let _ = self.unless_stopped(pins.keep_for_resumption().map(Ok)).await;
        }
        done
    }

    async fn create_and_show(
        &self,
        args: &CreateArgs,
        progress: &Progress,
        pins: &mut SnapshotPins,
    ) -> Result<Exit, Failure> {
        let target = self.open_target(&args.target, true)?;
        let keyspaces = self.chosen(&args.only)?;
        let is_incremental = args.incremental;
        let resume = args.resume;
        let users = args.users;
        let options = create::Options { keyspaces, is_incremental, resume, users, ..create::Options::default() };
        let creation = create_with_pins(&self.client, &target, &options, progress, pins);
        let manifest = self
            .with_progress(progress, || "copied", creation)
            .await
            .map_err(|error| creation_failed(error, &args.target.target, !progress.is_new()))?;
        let counts = key_counts(&target, &manifest.id).await;
        self.output.show(json!({ "backup": manifest_json(&manifest, &counts) }), |_| {
            let noun = if counts.total(&manifest) == Some(1) { "key" } else { "keys" };
            let keys = format!("{} {noun}", key_count(&manifest, &counts));
            let size = human::size(manifest.bytes());
            format!("backup {} of {} in {target}: {keys}, {size}", manifest.id, names(&manifest))
        })?;
        self.warn_of_standbys(&manifest);
        for finding in restores::of_keyspaces(&self.client, manifest.keyspaces.keys()).await {
            self.output.alert(&format!("warning: {}, and so does this backup", finding.what));
        }
        let tenants = manifest.encrypted_tenants();
        let catalog = if tenants.is_empty() { Catalog::default() } else { self.catalog_or_default().await };
        self.show_restore_needs(&RestoreNeeds::of_backup(manifest.backup_key_ids(), tenants, &catalog));
        Ok(Exit::Ok)
    }

    fn warn_of_standbys(&self, manifest: &Manifest) {
        for warning in manifest.standby_warnings() {
            self.output.alert(&format!("warning: {warning}"));
        }
    }

    /// Reads the catalog for a hint, so a failure fails no command.
    async fn catalog_or_default(&self) -> Catalog {
        self.catalog().await.unwrap_or_default()
    }

    /// Names the keys that a restore of future backups of these keyspaces needs, or of all if none are named.
    pub(crate) async fn show_future_restore_needs(&self, keyspaces: &[String]) {
        self.show_restore_needs(&RestoreNeeds::of_keyspaces(&self.catalog_or_default().await, keyspaces));
    }

    fn show_restore_needs(&self, needs: &RestoreNeeds) {
        if let Some(text) = needs.text() {
            self.output.alert(&format!("{text}\n`kvctl backup verify TARGET --keys FILE` tests them."));
        }
    }

    /// Awaits `work` while showing a progress bar. `done` returns the verb for the entries that are counted at present.
    async fn with_progress<T>(
        &self,
        progress: &Progress,
        done: impl Fn() -> &'static str,
        work: impl Future<Output = T>,
    ) -> T {
        let bar = progress::Progress::share(&self.output, 100);
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return result,
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
            }
            let bytes = progress.bytes();
            let entries = human::entries(progress.entries());
            // The total is an estimate, so stop at 99%.
            let percent = (bytes * 100).checked_div(progress.whole()).unwrap_or(0).min(99);
            bar.set(percent, format!("{entries} {}, {}", done(), human::size(bytes)));
        }
    }
}

const PERMISSIONS_HINT: &str = "a backup needs the permission to observe, to read its keyspaces and, with --users, to \
                                manage; --only selects keyspaces, and kvctl whoami shows your permissions";

fn resume_hint(target: &str) -> String {
    let target = quoted(target);
    format!("kvctl backup create {target} --resume continues the backup while the cluster retains its snapshot")
}

/// Returns how to continue once the cause of a failed backup is removed.
fn next_step(target: &str, has_begun: bool) -> String {
    if has_begun { resume_hint(target) } else { "create the backup again".to_owned() }
}

/// Converts the error of `backup create`. A backup that `has_begun` to copy keys can be resumed.
fn creation_failed(error: BackupError, target: &str, has_begun: bool) -> Failure {
    let hint = if error.is_disk_full() {
        full_disk_hint(target, &next_step(target, has_begun))
    } else if let BackupError::Cluster { error: cause, .. } = &error
        && cause.service().is_some_and(|error| matches!(error.latest().error, ServiceError::PermissionDenied { .. }))
    {
        PERMISSIONS_HINT.to_owned()
    } else if has_begun && matches!(error, BackupError::Cluster { .. } | BackupError::Store { .. }) {
        resume_hint(target)
    } else {
        return failed(error);
    };
    failed(error).advise(hint)
}

/// Returns the ID of the cluster that a backup was taken from.
fn cluster(listed: &Listed) -> Option<&str> {
    match listed {
        Listed::Done(manifest) => Some(&manifest.cluster_id),
        Listed::Unfinished { .. } | Listed::Damaged { .. } => None,
    }
}

/// Returns the backup's keyspace names, separated by commas.
fn names(manifest: &Manifest) -> String {
    manifest.keyspaces.keys().map(|name| values::show(name.as_bytes())).collect::<Vec<_>>().join(", ")
}

/// Counts are only shown, so a failure to read them fails no command.
async fn key_counts(target: &Target, id: &str) -> KeyCounts {
    KeyCounts::read(target, id).await.unwrap_or_default()
}

/// Returns the number of users' keys, or the number of all rows as an upper bound if the backup has no count.
fn key_count(manifest: &Manifest, counts: &KeyCounts) -> String {
    counts.total(manifest).map_or_else(|| format!("at most {}", human::grouped(manifest.entries())), human::grouped)
}

fn manifest_json(manifest: &Manifest, counts: &KeyCounts) -> Value {
    let keyspaces = manifest.keyspaces.iter().map(|(name, keyspace)| {
        json!({
            "name": name,
            "keys": counts.of_keyspace(name),
            "entries": keyspace.entries,
            "bytes": keyspace.bytes,
            "digest": Some(&keyspace.digest).filter(|digest| !digest.is_empty()),
            "sealed": keyspace.is_encrypted(),
            "backup_key": keyspace.backup_key_id.map(backup_key),
            "incremental": keyspace.is_incremental,
            "standby": keyspace.standby,
        })
    });
    json!({
        "id": manifest.id,
        "state": "done",
        "cluster_id": manifest.cluster_id,
        "timestamp": manifest.at.to_string(),
        "ended_ms": manifest.ended_ms,
        "base": manifest.base,
        "keys": counts.total(manifest),
        "entries": manifest.entries(),
        "bytes": manifest.bytes(),
        "users": manifest.users.is_some(),
        "warnings": manifest.standby_warnings(),
        "restore_needs": {
            "backup_keys": manifest.backup_key_ids().into_iter().map(backup_key).collect::<Vec<_>>(),
            "tenants": manifest.encrypted_tenants(),
        },
        "keyspaces": keyspaces.collect::<Vec<_>>(),
    })
}

fn listed_json(listed: &Listed, counts: &KeyCounts) -> Value {
    match listed {
        Listed::Done(manifest) => manifest_json(manifest, counts),
        Listed::Unfinished { id } => json!({ "id": id, "state": "unfinished" }),
        Listed::Damaged { id, why } => json!({ "id": id, "state": "damaged", "why": why }),
    }
}

fn table(listed: &[Listed], counts: &[KeyCounts]) -> Grid {
    let clusters = listed.iter().filter_map(cluster).collect::<BTreeSet<_>>().len();
    let restorable = restorable(finished(listed));
    let mut grid = Grid::new(&["BACKUP", "STATE", ">KEYS", ">SIZE", "CLUSTER=-", "_BASED ON=-", "_KEYSPACES=-"]);
    for (listed, counts) in listed.iter().zip(counts) {
        let nothing = || Text::from(human::NOTHING);
        let rest = |state, tone| {
            vec![name(listed).into(), toned(state, tone), nothing(), nothing(), nothing(), nothing(), nothing()]
        };
        grid.row(match listed {
            Listed::Done(manifest) => vec![
                manifest.id.as_str().into(),
                if restorable.contains(name(listed)) {
                    toned("done", Tone::Good)
                } else {
                    toned("base missing", Tone::Bad)
                },
                key_count(manifest, counts).into(),
                human::size(manifest.bytes()).into(),
                if clusters > 1 { manifest.cluster_id.as_str().into() } else { nothing() },
                manifest.base.as_deref().unwrap_or(human::NOTHING).into(),
                names(manifest).into(),
            ],
            Listed::Unfinished { .. } => rest("unfinished", Tone::Warn),
            Listed::Damaged { .. } => rest("damaged", Tone::Bad),
        });
    }
    grid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_has_its_unit() {
        assert_eq!((rate("20MiB"), rate("1 MB")), (Ok(20 << 20), Ok(1_000_000)));
        assert!(["5", "5B", "x", ""].into_iter().all(|text| rate(text).is_err()));
    }

    #[test]
    fn the_hint_for_a_full_disk_names_the_target_and_the_next_step() {
        let hint = |target: &str, has_begun| full_disk_hint(target, &next_step(target, has_begun));
        assert_eq!(
            hint("/mnt/my backups", true),
            "free space on the disk, for example with kvctl backup prune '/mnt/my backups' --keep DURATION; then kvctl \
             backup create '/mnt/my backups' --resume continues the backup while the cluster retains its snapshot"
        );
        assert!(hint("/mnt/backups", false).ends_with("then create the backup again"));
    }
}
