//! `backup archive`: copies every change of keyspaces as it comes, so that any moment can be restored.
//!
//! Not here: which keyspaces, and what is written (kv-backup, archiving).

use std::time::Duration;

use kv_backup::archiving::{Told, archive};
use kv_backup::baseline::Baselines;
use kv_backup::error::BackupError;
use kv_backup::manifest::Manifest;
use kv_view::human;

use crate::commands::backup::{TargetArg, failed, job_startup};
use crate::context::Context;
use crate::context::signals;
use crate::io::exit::{Exit, Failure};
use crate::io::output::Output;
use crate::io::progress::Progress;
use crate::io::values;

/// `backup archive`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ArchiveArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Only these keyspaces; without it all that have retention, also those that come later
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// How often changes are written: so much may be lost if the cluster is
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = kv_proto::duration::parse_timer)]
    interval: Duration,
}

impl Context {
    /// `backup archive`.
    pub(crate) async fn archive(&self, args: &ArchiveArgs) -> Result<Exit, Failure> {
        let target = self.open_target_with(&args.target, true, job_startup(), Output::warn)?;
        let only = self.chosen(&args.only)?;
        let bar = Progress::endless(&self.output);
        let baselines = Baselines::default();
        let told = |told: Told<'_>| match told {
            Told::Reached(at) => {
                bar.set(0, format!("all that was committed up to {} is there", human::moment(at.millis())));
            }
            Told::Begins(name, at) => {
                baselines.request(name, at);
                self.output.note(&format!(
                    "keyspace {} is archived from {} on: times after its next backup or baseline can be restored",
                    values::show(name.as_bytes()),
                    human::moment(at.millis())
                ));
            }
            Told::Gone(name) => {
                baselines.cancel(name);
                self.output.note(&format!("keyspace {} is gone, and archived no more", values::show(name.as_bytes())));
            }
            Told::Trouble(error) => self.output.warn(&format!("not all is archived now: {error}")),
        };
        let report = |made: Result<Manifest, BackupError>| match made {
            Ok(baseline) => {
                let names: Vec<_> = baseline.keyspaces.keys().map(|name| values::show(name.as_bytes())).collect();
                let at = human::moment(baseline.timestamp().millis());
                self.output
                    .note(&format!("keyspace {} has a baseline, and can be restored from {at} on", names.concat()));
            }
            Err(error) => self.output.warn(&format!("a baseline failed and will be retried: {error}")),
        };
        tokio::select! {
            never = baselines.run(&self.client, &target, &report) => match never {},
            ended = archive(&self.client, &target, &only, args.interval, &told) => ended.map_err(failed)?,
            // What was written is whole, and the next one goes on after it.
            _ = signals::requested(self.session) => {}
        }
        Ok(Exit::Ok)
    }
}
