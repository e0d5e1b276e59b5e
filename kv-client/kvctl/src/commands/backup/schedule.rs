//! `kvctl backup schedule`: manages the backups that the cluster takes periodically.
//!
//! Not here: taking them (kv-node's `backups`); warning about overdue backups (`doctor`).

mod run;

use std::time::Duration;

use clap::Subcommand;
use kv_backup::target::Target;
use kv_proto::levels::RESTORABLE_RANGES;
use kv_proto::pb::admin::v1::{
    BackupSchedule, Catalog, CreateBackupScheduleRequest, DeleteBackupScheduleRequest, Keyspace,
    ListBackupSchedulesRequest, UpdateKeyspaceRequest,
};
use kv_proto::schedules::ARCHIVE_RETENTION_SECONDS;
use kv_proto::timestamp;
use kv_view::human;
use kv_view::schedules::{ScheduleView, is_archive_behind, is_overdue, next_backup_ms, unarchived, unarchived_warning};
use serde_json::json;

use crate::commands::backup::target::{TARGETS, TargetArg, failed, rate};
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::Tone;

pub(crate) const DAY_MS: u64 = 24 * 3600 * 1000;

/// Subcommands of `backup schedule`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Schedule periodic backups
    Create(Box<CreateArgs>),
    /// List schedules and their last backups
    #[command(visible_alias = "ls")]
    List,
    /// Have the cluster take one backup of a schedule now, and wait for the result
    Run {
        /// Schedule name, from `backup schedule list`
        name: String,
    },
    /// Delete a schedule but keep its backups
    #[command(visible_alias = "rm")]
    Delete {
        /// Schedule name, from `backup schedule list`
        name: String,
    },
}

/// Arguments of `backup schedule create`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = TARGETS)]
pub(crate) struct CreateArgs {
    /// Name of the new schedule
    name: String,
    #[command(flatten)]
    target: TargetArg,
    /// Interval between backups, such as 1h or 1d
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration::parse)]
    every: Duration,
    /// Time of day of the first backup in UTC, such as 02:30. Default: now
    #[arg(long, value_name = "HH:MM", value_parser = time_of_day)]
    at: Option<Duration>,
    /// Interval between full backups, with incremental ones in between; keyspaces without retention are always copied
    /// in full
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    full_every: Option<Duration>,
    /// How far back restores must remain possible; older files are deleted. Default: keep everything
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    keep: Option<Duration>,
    /// Also archive changes continuously for point-in-time recovery. Keyspaces without retention get 10m, also
    /// later ones
    #[arg(long)]
    archive: bool,
    /// Include users (with password and API key hashes), roles and tenants
    #[arg(long)]
    users: bool,
    /// Only these keyspaces
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Maximum bytes per second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
}

/// Parses `HH:MM` as the time since midnight.
pub(crate) fn time_of_day(text: &str) -> Result<Duration, String> {
    let parts = text.split_once(':').and_then(|(hour, minute)| Some((hour.parse().ok()?, minute.parse().ok()?)));
    match parts {
        Some((hour @ 0..24, minute @ 0..60)) => Ok(Duration::from_secs(hour * 3600 + minute * 60)),
        Some((_, _)) | None => Err("expected a time of day, such as 02:30".to_owned()),
    }
}

/// Returns the next occurrence of a UTC time of day, in Unix milliseconds.
pub(crate) fn next(at: Duration, now_ms: u64) -> u64 {
    let at_ms = u64::try_from(at.as_millis()).unwrap_or_default();
    let today = now_ms - now_ms % DAY_MS + at_ms;
    if today >= now_ms { today } else { today + DAY_MS }
}

impl Context {
    /// Runs `backup schedule`.
    pub(crate) async fn schedule(&self, command: &ScheduleCommand) -> Result<Exit, Failure> {
        match command {
            ScheduleCommand::Create(args) => {
                // Nodes of earlier builds accept any address.
                Target::check_address(&args.target.target).map_err(failed)?;
                let schedule = BackupSchedule {
                    name: args.name.clone(),
                    target: args.target.target.clone(),
                    keyspaces: self.chosen(&args.only)?,
                    first_ms: args.at.map_or(0, |at| next(at, timestamp::now_ms())),
                    every_seconds: args.every.as_secs(),
                    full_every_seconds: args.full_every.map_or(0, |every| every.as_secs()),
                    keep_seconds: args.keep.map_or(0, |keep| keep.as_secs()),
                    bytes_per_second: args.rate.unwrap_or_default(),
                    archive: args.archive,
                    users: args.users,
                    ..BackupSchedule::default()
                };
                let before = if args.archive { self.catalog_or_default().await } else { Catalog::default() };
                let request = CreateBackupScheduleRequest { schedule: Some(schedule), replace: false };
                let made = self.write("schedule backups", self.admin().create_backup_schedule(request)).await?;
                let made = made.schedule.unwrap_or_default();
                self.ensure_retention(&made, &before).await?;
                let view = ScheduleView::of(&made, &[], &[]);
                self.output.show(json!(view), |_| {
                    let first = if made.first_ms > timestamp::now_ms() {
                        format!("at {} (nothing can be restored before it)", human::datetime(made.first_ms))
                    } else {
                        "now".to_owned()
                    };
                    format!(
                        "the first backup starts {first}, then one every {}; kvctl backup schedule list shows \
                         the results, and kvctl backup schedule run {} tries the schedule at once\n\n\
                         To restore everything after a loss:\n  {}",
                        human::duration(Duration::from_secs(made.every_seconds)),
                        made.name,
                        view.restore_command
                    )
                })?;
                self.show_future_restore_needs(&made.keyspaces).await;
            }
            ScheduleCommand::List => {
                let listed = self.admin().list_backup_schedules(ListBackupSchedulesRequest {}).await;
                let schedules = listed.map_err(|error| error.read("list schedules"))?.schedules;
                let catalog = self.catalog().await?;
                let views = schedules.iter().map(|one| ScheduleView::of(one, &catalog.keyspaces, &catalog.tenants));
                let json = json!({ "schedules": views.collect::<Vec<_>>() });
                self.output.show(json, |style| {
                    if schedules.is_empty() {
                        return "no backup schedules".to_owned();
                    }
                    table(&schedules, &catalog, timestamp::now_ms()).render(style)
                })?;
            }
            ScheduleCommand::Run { name } => self.run_schedule(name).await?,
            ScheduleCommand::Delete { name } => {
                let request = DeleteBackupScheduleRequest { name: name.clone() };
                self.write("delete a schedule", self.admin().delete_backup_schedule(request)).await?;
                self.output.show(json!({ "deleted": name }), |_| {
                    format!("schedule {name} is deleted; its backups are kept")
                })?;
            }
        }
        Ok(Exit::Ok)
    }

    /// Names the keyspaces to which a new schedule gives a retention. A leader of an earlier release does not set it,
    /// so kvctl does.
    async fn ensure_retention(&self, schedule: &BackupSchedule, before: &Catalog) -> Result<(), Failure> {
        let names = unarchived(schedule, &before.keyspaces, &before.tenants);
        if names.is_empty() {
            return Ok(());
        }
        for name in names.iter().filter(|_| before.feature_level < RESTORABLE_RANGES) {
            let retention_seconds = Some(ARCHIVE_RETENTION_SECONDS);
            let seen = before.keyspaces.iter().find(|keyspace| keyspace.name == *name);
            let request = UpdateKeyspaceRequest { name: name.clone(), retention_seconds, ..Default::default() }
                .bound_to(seen.map(Keyspace::identity));
            let updated =
                self.write(&format!("set the retention of {name}"), self.admin().update_keyspace(request)).await;
            updated.map_err(|failure| failure.advise("the schedule exists: kvctl doctor shows what it leaves out"))?;
        }
        self.output.alert(&format!(
            "for the archive, the retention of {} is now {} minutes: overwritten values keep their space that long",
            human::list(&names),
            ARCHIVE_RETENTION_SECONDS / 60
        ));
        Ok(())
    }
}

/// Returns the text of a schedule's STATE column.
fn state_text(schedule: &BackupSchedule, state: &ScheduleView, now_ms: u64) -> Text {
    let mut failures = vec![state.failure.as_str(), state.archive_failure.as_str()];
    failures.retain(|why| !why.is_empty());
    // Backups and the archive share a target, so they may report the same error.
    failures.dedup();
    if !failures.is_empty() {
        return toned(failures.join("; "), Tone::Bad);
    }
    if let Some(warning) = unarchived_warning(&state.unarchived) {
        return toned(format!("{warning}: kvctl doctor shows the repair"), Tone::Warn);
    }
    if is_overdue(schedule, now_ms) {
        return toned("a backup is overdue: see the log of shard 1's leader", Tone::Warn);
    }
    if is_archive_behind(schedule, now_ms) {
        return toned("the archive is behind: see the log of shard 1's leader", Tone::Warn);
    }
    if !state.warning.is_empty() {
        return toned(&state.warning, Tone::Warn);
    }
    if state.last_backup_ms == 0 { Text::from("none yet") } else { toned("good", Tone::Good) }
}

fn table(schedules: &[BackupSchedule], catalog: &Catalog, now_ms: u64) -> Grid {
    let ago = |ms| if ms == 0 { human::NOTHING.to_owned() } else { format!("{} ago", human::age(now_ms, ms)) };
    let ahead = |ms| if ms > now_ms { format!("in {}", human::age(ms, now_ms)) } else { "now".to_owned() };
    let seconds = |seconds| match seconds {
        0 => human::NOTHING.to_owned(),
        seconds => human::duration(Duration::from_secs(seconds)),
    };
    let mut grid = Grid::new(&[
        "SCHEDULE",
        "EVERY",
        "FULL EVERY=-",
        "KEPT FOR=-",
        "LAST BACKUP",
        "NEXT",
        "ARCHIVED UP TO=-",
        "_ONLY=-",
        "_TARGET",
        "_STATE",
    ]);
    for schedule in schedules {
        let state = ScheduleView::of(schedule, &catalog.keyspaces, &catalog.tenants);
        grid.row(vec![
            schedule.name.as_str().into(),
            seconds(schedule.every_seconds).into(),
            seconds(schedule.full_every_seconds).into(),
            seconds(schedule.keep_seconds).into(),
            ago(state.last_backup_ms).into(),
            ahead(next_backup_ms(schedule)).into(),
            if schedule.archive { ago(state.archived_ms).into() } else { human::NOTHING.into() },
            if schedule.keyspaces.is_empty() { human::NOTHING.into() } else { schedule.keyspaces.join(", ").into() },
            schedule.target.as_str().into(),
            state_text(schedule, &state, now_ms),
        ]);
    }
    grid
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::BackupState;

    use super::*;

    #[test]
    fn the_next_backup_is_at_the_first_scheduled_time_after_the_last_success() {
        let after = |done_ms| {
            let state = Some(BackupState { done_ms, ..BackupState::default() });
            next_backup_ms(&BackupSchedule { first_ms: 5000, every_seconds: 10, state, ..BackupSchedule::default() })
        };
        assert_eq!([0, 5000, 5200, 24_999].map(after), [5000, 15_000, 15_000, 25_000]);
    }

    #[test]
    fn a_time_of_the_day_is_today_or_tomorrow() {
        let at = |text| time_of_day(text).map(|at| next(at, 10 * DAY_MS + 3_600_000) % (10 * DAY_MS));
        assert_eq!((at("02:30"), at("1:00")), (Ok(9_000_000), Ok(3_600_000)));
        assert_eq!(at("00:30"), Ok(DAY_MS + 1_800_000));
        assert!(["24:00", "2", "x:1", "02:60", "-1:00"].into_iter().all(|text| time_of_day(text).is_err()));
    }
}
