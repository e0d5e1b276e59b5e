//! `kvctl backup restore`: restores a backup, or a point in time, into the cluster.
//!
//! Not here: reading the files and writing the keys (kv-backup); formatting the result (`restore_report`).

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kv_backup::error::BackupError;
use kv_backup::listing::{BackupSelector, damaged_after, find};
use kv_backup::progress::Progress;
use kv_backup::restore::{self, At, Report, replacement_warnings, restore_keyspaces, starting_point};
use kv_backup::users::{RestoredUsers, Users};
use kv_proto::datetime;
use kv_proto::timestamp::Timestamp;
use kv_view::human;
use serde_json::json;

use crate::commands::backup::restore_report::{restored_json, restored_table, statement};
use crate::commands::backup::target::{TargetArg, failed, quoted, rate};
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};

const RESUME_HINT: &str = "the restore is unfinished: run the same command again to continue it";
const SWAP_HINT: &str = "a store is not replaced if `kvctl keyspace list` still shows its staging keyspace: delete that \
    keyspace, and repeat the command with --only STORE";

/// Arguments of `backup restore`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Backup ID, from `backup list`. Default: the latest
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Point in time to restore from the archive: 2026-03-01T14:05:00Z, 10m (ago), or latest
    #[arg(long, value_name = "TIME", value_parser = RestoreTime::parse, default_value = "backup", hide_default_value = true)]
    at: RestoreTime,
    /// Restore only these keyspaces, by their names in the backup
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Restore a keyspace under another name; repeatable
    #[arg(long, value_name = "OLD=NEW", value_parser = renaming)]
    rename: Vec<(String, String)>,
    /// Also restore users, roles and tenants; existing ones are kept unless --overwrite is set
    #[arg(long)]
    users: bool,
    /// Overwrite existing keys; keys that are not in the backup are kept
    #[arg(long)]
    overwrite: bool,
    /// Replace existing etcd keyspaces atomically; they keep their tenant, settings and grants
    #[arg(long, conflicts_with = "overwrite")]
    replace: bool,
    /// Do not prompt for confirmation of --replace
    #[arg(long, short)]
    yes: bool,
    /// Check all files and names, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Maximum bytes per second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
}

impl RestoreArgs {
    /// Returns the command with the arguments that choose what is restored, and where.
    fn command(&self, keyspaces: &[String]) -> String {
        let mut words = vec!["kvctl backup restore".to_owned(), quoted(&self.target.target)];
        words.extend(self.backup.iter().map(|id| format!("--backup {}", quoted(id))));
        if self.at.point != At::Backup {
            words.push(format!("--at {}", quoted(&self.at.text)));
        }
        if !keyspaces.is_empty() {
            words.push(format!("--only {}", keyspaces.join(",")));
        }
        words.extend(self.rename.iter().map(|(old, new)| format!("--rename {old}={new}")));
        words.extend(self.replace.then(|| "--replace".to_owned()));
        words.join(" ")
    }
}

/// The value of `--at`, with its text: `10m` means another time in each run of the same command.
#[derive(Clone, Debug)]
struct RestoreTime {
    point: At,
    text: String,
}

impl RestoreTime {
    fn parse(text: &str) -> Result<Self, String> {
        let point = parse_restore_time(text)?;
        let text = if matches!(point, At::Timestamp(_)) { text.to_owned() } else { text.to_ascii_lowercase() };
        Ok(Self { point, text })
    }
}

/// Parses `--at`. The result includes every commit within the given millisecond, or second if there is no fraction.
pub(crate) fn parse_restore_time(text: &str) -> Result<At, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "backup" => return Ok(At::Backup),
        "latest" => return Ok(At::Latest),
        _ => {}
    }
    let now = SystemTime::now();
    let time = time(text.trim(), now).ok_or_else(|| {
        "expected a time such as 2026-03-01T14:05:00Z or 2026-03-01T15:05:00+01:00, an age such as 10m, or \
         latest"
            .to_owned()
    })?;
    if time > now + Duration::from_secs(1) {
        let now = datetime::format_seconds(now);
        return Err(format!(
            "that time is in the future: it is now {now}. Times are in UTC unless they have an offset such as \
             +01:00"
        ));
    }
    let ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let next = u64::try_from(ms).unwrap_or_default() + 1;
    Ok(At::Timestamp(Timestamp(Timestamp::from_millis(next).0 - 1)))
}

fn time(text: &str, now: SystemTime) -> Option<SystemTime> {
    if let Ok(ago) = duration::parse(text.trim_end_matches(" ago")) {
        return now.checked_sub(ago);
    }
    // The text may end with a UTC offset such as +01:00.
    let offset = text.len().checked_sub(6).and_then(|at| text.split_at_checked(at));
    let (text, ahead) = match offset {
        Some((time, offset)) if offset.starts_with(['+', '-']) && time.contains(':') => {
            let (hours, minutes) = offset.get(1..)?.split_once(':')?;
            let minutes = hours.parse::<i64>().ok()? * 60 + minutes.parse::<i64>().ok()?;
            (time, if offset.starts_with('-') { -minutes } else { minutes })
        }
        Some(_) | None => (text, 0),
    };
    let time = datetime::parse_assuming_utc(text)?;
    let time = if text.contains('.') { time } else { time + Duration::from_millis(999) };
    let shift = Duration::from_secs(ahead.unsigned_abs() * 60);
    if ahead > 0 { time.checked_sub(shift) } else { time.checked_add(shift) }
}

fn renaming(text: &str) -> Result<(String, String), String> {
    let names = text.split_once('=').filter(|(old, new)| !old.is_empty() && !new.is_empty());
    names.map(|(old, new)| (old.to_owned(), new.to_owned())).ok_or_else(|| "OLD=NEW".to_owned())
}

impl Context {
    async fn confirm_replacement(&self, options: &restore::Options, backup_id: &str) -> Result<(), Failure> {
        let names = options.keyspaces.iter().map(|from| options.renamed.get(from).unwrap_or(from).as_str());
        let names = names.collect::<Vec<_>>().join(", ");
        let stores = if names.is_empty() { "every restored etcd keyspace" } else { &names };
        let danger = format!("--replace discards the current data of {stores}");
        let question = format!("{danger}. Restore backup {backup_id}? Type yes:");
        self.confirm_that(&question, &danger, "nothing was changed").await
    }

    /// Runs `backup restore`.
    pub(super) async fn restore_backup(&self, args: &RestoreArgs) -> Result<Exit, Failure> {
        let target = self.open_target(&args.target, false)?;
        let progress = Progress::new(args.rate);
        let keyspaces = self.chosen(&args.only)?;
        let before = if let At::Timestamp(at) = args.at.point { Some(at) } else { None };
        let wanted =
            BackupSelector { id: args.backup.as_deref(), keyspaces: &keyspaces, before, of_any_cluster: false };
        let found = find(&target, wanted).await.map_err(failed)?;
        let command = args.command(&keyspaces);
        let mut options = restore::Options {
            keyspaces,
            renamed: args.rename.iter().cloned().collect::<BTreeMap<_, _>>(),
            at: args.at.point,
            overwrite: args.overwrite,
            replace: args.replace,
            is_dry_run: args.dry_run,
            users: None,
        };
        let (manifest, at) = starting_point(&self.client, &target, found, &options, &command).await.map_err(failed)?;
        let id = manifest.id.clone();
        options.at = at;
        let is_latest = args.backup.is_none() && before.is_none();
        let damaged = if is_latest { damaged_after(&target, &id).await.map_err(failed)? } else { Vec::new() };
        let omits_users = manifest.users.is_some() && !args.users && options.keyspaces.is_empty();
        let users_as_of = args.users.then(|| human::datetime(manifest.timestamp().millis()));
        if args.users {
            options.users = Some(Users::read(&target, &manifest).await.map_err(failed)?);
        }
        let mut shown = Vec::new();
        if args.replace && !args.dry_run {
            shown = replacement_warnings(&self.client, &target, &manifest, &options).await.map_err(failed)?;
            shown.iter().for_each(|warning| self.output.alert(&format!("warning: {warning}")));
            if !args.yes {
                self.confirm_replacement(&options, &id).await?;
            }
        }
        if !args.dry_run {
            self.if_stopped(Failure::interrupted("interrupted").advise(RESUME_HINT));
        }
        let done = restore_keyspaces(&self.client, &target, manifest, &options, &command, &progress);
        // A restore checks all files before it writes, and a dry run writes nothing.
        let verb = || if progress.has_written() { "restored" } else { "checked" };
        let (mut report, pending) = self.with_progress(&progress, verb, done).await.map_err(|error| {
            let is_refusal = matches!(error, BackupError::Refused { .. });
            let failure = failed(error);
            if progress.has_written() && !is_refusal && !failure.is_access_denied() {
                failure.advise(RESUME_HINT)
            } else {
                failure
            }
        })?;
        report.warnings.extend(damaged);
        if omits_users {
            report
                .warnings
                .push("the backup also has users, roles and tenants, which only --users restores".to_owned());
        }
        let returned = match options.users.filter(|_| !args.dry_run) {
            Some(users) => {
                let original = report.keyspaces.iter().filter(|one| !report.recreated.contains(&one.from));
                let names = original.map(|one| (one.from.clone(), one.to.clone())).collect();
                let returned = users.restore(&self.client, &names, args.overwrite).await;
                returned.map_err(|error| failed(error).or_advise(RESUME_HINT))?
            }
            None => RestoredUsers::default(),
        };
        let hint = if args.replace { SWAP_HINT } else { RESUME_HINT };
        if !args.dry_run {
            self.if_stopped(Failure::interrupted("interrupted").advise(hint));
        }
        report.warnings.extend(pending.finish().await.map_err(|error| failed(error).or_advise(hint))?);
        if !args.dry_run {
            self.if_stopped(Failure::interrupted("the restore is complete, but its consumer groups were not checked"));
            let lost = self.lost_consumers(&report.keyspaces).await;
            report.warnings.extend(lost);
        }
        let Report { keyspaces: restored, warnings, resumed, .. } = &report;
        let json = json!({
            "backup": id,
            "dry_run": args.dry_run,
            "keyspaces": restored.iter().map(|one| restored_json(&report, one)).collect::<Vec<_>>(),
            "users": returned.users,
            "roles": returned.roles,
            "users_as_of": users_as_of,
            "kept": returned.kept,
            "warnings": warnings,
            "resumed": resumed,
        });
        self.output.show(json, |style| {
            let would = if args.dry_run { "would be restored" } else { "is restored" };
            let as_of = users_as_of.as_ref().map_or_else(String::new, |time| {
                format!("\n\nUsers and roles are as of the backup, {time}: repeat any later changes to them")
            });
            let table = restored_table(&report).render(style);
            format!("backup {id} {would}\n\n{table}{}{as_of}", statement(&returned, &report))
        })?;
        if !resumed.is_empty() {
            let verb = if args.dry_run { "would continue" } else { "continued" };
            self.output.note(&format!("this {verb} an interrupted restore of {}", resumed.join(", ")));
        }
        for warning in warnings.iter().filter(|warning| !shown.contains(warning)) {
            self.output.note(&format!("warning: {warning}"));
        }
        Ok(self.report_unrestored(&progress.incomplete_keys()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_time_is_parsed_in_its_common_spellings() {
        let ms = |text| match parse_restore_time(text) {
            Ok(At::Timestamp(at)) => at.millis(),
            other => panic!("{text}: {other:?}"),
        };
        let second = ms("2026-03-01T14:05:00Z");
        assert_eq!(second % 1000, 999, "all of that second is in it");
        for same in ["2026-03-01 14:05:00", "2026-03-01T15:05:00+01:00", "2026-03-01 09:05:00-05:00"] {
            assert_eq!(ms(same), second, "{same}");
        }
        assert_eq!(ms("2026-03-01T14:05:00.123Z") + 876, second);
        assert!(ms("10m") < ms("9m ago"));
        assert_eq!((parse_restore_time("latest"), parse_restore_time("backup")), (Ok(At::Latest), Ok(At::Backup)));
        assert!(parse_restore_time("9999-01-01T00:00:00Z").unwrap_err().contains("in the future"));
        assert!(parse_restore_time("yesterday").is_err() && parse_restore_time("14:05").is_err());
    }
}
