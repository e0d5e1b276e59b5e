//! Helpers shared by the `kvctl backup` commands: the target argument, rate limits, and error conversion.

use std::io::IsTerminal as _;
use std::path::Path;

use bytesize::ByteSize;
use kv_backup::error::BackupError;
use kv_backup::target::{Startup, Target};
pub(crate) use kv_view::schedules::quoted;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::Output;

pub(crate) const TARGETS: &str = "\
A TARGET is a directory, or s3://BUCKET/PREFIX with the settings of the AWS tools: AWS_ACCESS_KEY_ID and
AWS_SECRET_ACCESS_KEY, AWS_PROFILE or a role; AWS_REGION; AWS_ENDPOINT_URL for stores other than Amazon's.";

/// The location of the backups.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TargetArg {
    /// A directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "TARGET")]
    pub(crate) target: String,
}

/// Parses a rate limit in bytes per second. Requires a unit, because a bare number is unlikely to mean bytes.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    let is_bare = text.trim().bytes().all(|byte| byte.is_ascii_digit());
    let size = text.parse::<ByteSize>().ok().filter(|size| !is_bare && size.as_u64() >= 1000);
    size.map(|size| size.as_u64()).ok_or_else(|| "expected a size with a unit, such as 20MiB".to_owned())
}

impl Context {
    pub(crate) fn open_target(&self, target: &TargetArg, is_written: bool) -> Result<Target, Failure> {
        self.open_target_with(target, is_written, job_startup(), Output::alert)
    }

    /// Opens a target that calls `report` while it waits for its store.
    pub(crate) fn open_target_with(
        &self,
        target: &TargetArg,
        is_written: bool,
        startup: Startup,
        report: fn(&Output, &str),
    ) -> Result<Target, Failure> {
        let output = self.output;
        Target::open_with_reporter(&target.target, is_written, startup, move |message| report(&output, message))
            .map_err(failed)
    }
}

/// Unless a user watches it, a job waits for a store that is down at its start.
pub(crate) fn job_startup() -> Startup {
    if std::io::stderr().is_terminal() { Startup::FailFast } else { Startup::Wait }
}

/// Returns the hint for a target whose disk is full. `next` is the step that follows once space is free.
pub(super) fn full_disk_hint(target: &str, next: &str) -> String {
    let target = quoted(target);
    format!("free space on the disk, for example with kvctl backup prune {target} --keep DURATION; then {next}")
}

pub(crate) fn failed(error: BackupError) -> Failure {
    let text = error.to_string();
    match error {
        BackupError::Cluster { doing, error } => error.read(&doing),
        BackupError::Store { .. } if error.is_disk_full() => {
            let cause = std::io::Error::other(format!("its disk is full ({text})"));
            Failure::local("write to", Path::new("the target"), &cause)
                .advise(full_disk_hint("TARGET", "repeat the command"))
        }
        BackupError::Store { .. } => Failure::local("use", Path::new("the target"), &std::io::Error::other(text)),
        BackupError::Target(why) => Failure::usage(why),
        BackupError::Damaged { .. } => Failure::no("DAMAGED", text).ending(Exit::Problems),
        BackupError::Undecryptable { .. } => Failure::no("INTERNAL", error.with_key_names()),
        BackupError::Refused { why, advice } => Failure::no("REFUSED", why).advise(advice),
        BackupError::TooSlow(_) => Failure::no("SNAPSHOT_UNAVAILABLE", text).advise(
            "create a new backup, without --resume; --pin 10m keeps its snapshot longer. If that expires too, increase \
             the keyspace's retention, or back up fewer keyspaces at a time, without --rate",
        ),
    }
}
