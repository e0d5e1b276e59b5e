//! `backup schedule`: backups that the cluster makes by itself.
//!
//! Not here: making them (kv-node, backups); how old they may get (doctor).

use std::time::Duration;

use clap::Subcommand;
use kv_backup::target::Target;
use kv_proto::pb::admin::v1::{
    BackupSchedule, BackupState, CreateBackupScheduleRequest, DeleteBackupScheduleRequest, ListBackupSchedulesRequest,
};
use kv_view::human;
use kv_view::schedules::{ScheduleView, is_archive_behind, next_backup_ms};
use serde_json::json;

use crate::commands::backup::{TARGETS, TargetArg, failed, rate};
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, Tone, toned};

const DAY_MS: u64 = 24 * 3600 * 1000;

/// `backup schedule`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Have the cluster make backups by itself
    Create(Box<CreateArgs>),
    /// Show when each made its last backup
    #[command(visible_alias = "ls")]
    List,
    /// End a schedule; its backups stay
    #[command(visible_alias = "rm")]
    Delete {
        /// As the list shows it
        name: String,
    },
}

/// `backup schedule create`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = TARGETS)]
pub(crate) struct CreateArgs {
    /// Any name
    name: String,
    #[command(flatten)]
    target: TargetArg,
    /// How often, such as 1h or 1d
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = kv_proto::duration::parse)]
    every: Duration,
    /// The first at this time of the day, in UTC, such as 02:30; without it now
    #[arg(long, value_name = "HH:MM", value_parser = time_of_day)]
    at: Option<Duration>,
    /// Copy everything only so often, and what changed in between; of keyspaces without retention everything each time
    #[arg(long, value_name = "DURATION", value_parser = kv_proto::duration::parse)]
    full_every: Option<Duration>,
    /// Delete what is only needed to restore older moments; without it everything stays
    #[arg(long, value_name = "DURATION", value_parser = kv_proto::duration::parse)]
    keep: Option<Duration>,
    /// Copy every change of keyspaces with retention as well, as it comes, so that any moment can be restored
    #[arg(long)]
    archive: bool,
    /// Also users, with the hashes of their passwords and keys, roles and tenants
    #[arg(long)]
    users: bool,
    /// Only these keyspaces
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Copy no more than this each second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
}

fn time_of_day(text: &str) -> Result<Duration, String> {
    let parts = text.split_once(':').and_then(|(hour, minute)| Some((hour.parse().ok()?, minute.parse().ok()?)));
    match parts {
        Some((hour @ 0..24, minute @ 0..60)) => Ok(Duration::from_secs(hour * 3600 + minute * 60)),
        Some((_, _)) | None => Err("a time of the day, such as 02:30".to_owned()),
    }
}

/// The next moment with this time of the day.
fn next(at: Duration, now_ms: u64) -> u64 {
    let at_ms = u64::try_from(at.as_millis()).unwrap_or_default();
    let today = now_ms - now_ms % DAY_MS + at_ms;
    if today >= now_ms { today } else { today + DAY_MS }
}

impl Context {
    /// `backup schedule ...`.
    pub(crate) async fn schedule(&self, command: &ScheduleCommand) -> Result<Exit, Failure> {
        match command {
            ScheduleCommand::Create(args) => {
                // Nodes of earlier builds accept any address.
                Target::check_address(&args.target.target).map_err(failed)?;
                let schedule = BackupSchedule {
                    name: args.name.clone(),
                    target: args.target.target.clone(),
                    keyspaces: self.chosen(&args.only)?,
                    first_ms: args.at.map_or(0, |at| next(at, human::now_ms())),
                    every_seconds: args.every.as_secs(),
                    full_every_seconds: args.full_every.map_or(0, |every| every.as_secs()),
                    keep_seconds: args.keep.map_or(0, |keep| keep.as_secs()),
                    bytes_per_second: args.rate.unwrap_or_default(),
                    archive: args.archive,
                    users: args.users,
                    ..BackupSchedule::default()
                };
                let request = CreateBackupScheduleRequest { schedule: Some(schedule) };
                let made = self.write("schedule backups", self.admin().create_backup_schedule(request)).await?;
                let made = made.schedule.unwrap_or_default();
                self.output.show(json!(ScheduleView::of(&made)), |_| {
                    let first = if made.first_ms > human::now_ms() { format!("at {}", human::moment(made.first_ms)) } else { "now".to_owned() };
                    format!(
                        "the cluster makes a backup {first}, and every {} after that; kvctl backup schedule list shows what becomes of it",
                        human::duration(Duration::from_secs(made.every_seconds))
                    )
                })?;
            }
            ScheduleCommand::List => {
                let listed = self.admin().list_backup_schedules(ListBackupSchedulesRequest {}).await;
                let schedules = listed.map_err(|error| error.read("list schedules"))?.schedules;
                let json = json!({ "schedules": schedules.iter().map(ScheduleView::of).collect::<Vec<_>>() });
                self.output.show(json, |look| {
                    if schedules.is_empty() {
                        return "the cluster makes no backups by itself".to_owned();
                    }
                    table(&schedules, human::now_ms()).render(look)
                })?;
            }
            ScheduleCommand::Delete { name } => {
                let request = DeleteBackupScheduleRequest { name: name.clone() };
                self.write("end a schedule", self.admin().delete_backup_schedule(request)).await?;
                self.output
                    .show(json!({ "deleted": name }), |_| format!("schedule {name} has ended; its backups stay"))?;
            }
        }
        Ok(Exit::Ok)
    }
}

/// How it goes, in a word or a sentence.
fn account(state: &BackupState, is_behind: bool) -> Text {
    let mut failures = vec![state.failure.as_str(), state.archive_failure.as_str()];
    failures.retain(|why| !why.is_empty());
    // Both write to one target.
    failures.dedup();
    if !failures.is_empty() {
        return toned(failures.join("; "), Tone::Bad);
    }
    if is_behind {
        return toned("the archive is behind: see the log of shard 1's leader", Tone::Warn);
    }
    if state.done_ms == 0 { Text::from("none yet") } else { toned("good", Tone::Good) }
}

fn table(schedules: &[BackupSchedule], now_ms: u64) -> Grid {
    let ago = |ms| if ms == 0 { human::NOTHING.to_owned() } else { format!("{} ago", human::age(now_ms, ms)) };
    let ahead = |ms| if ms > now_ms { format!("in {}", human::age(ms, now_ms)) } else { "now".to_owned() };
    let seconds = |seconds| match seconds {
        0 => human::NOTHING.to_owned(),
        seconds => human::duration(Duration::from_secs(seconds)),
    };
    let mut grid = Grid::new(&[
        "SCHEDULE",
        "EVERY",
        "ALL OF IT EVERY=-",
        "KEPT FOR=-",
        "LAST BACKUP",
        "NEXT",
        "ARCHIVED UP TO=-",
        "_TARGET",
        "_STATE",
    ]);
    for schedule in schedules {
        let state = schedule.state.clone().unwrap_or_default();
        grid.row(vec![
            schedule.name.as_str().into(),
            seconds(schedule.every_seconds).into(),
            seconds(schedule.full_every_seconds).into(),
            seconds(schedule.keep_seconds).into(),
            ago(state.done_ms).into(),
            ahead(next_backup_ms(schedule)).into(),
            if schedule.archive { ago(state.archived_ms).into() } else { human::NOTHING.into() },
            schedule.target.as_str().into(),
            account(&state, is_archive_behind(schedule, now_ms)),
        ]);
    }
    grid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_backup_is_at_the_first_moment_after_the_last_good_one() {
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
