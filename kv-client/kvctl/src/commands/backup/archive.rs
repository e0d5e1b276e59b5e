//! `kvctl backup archive`: continuously copies changes to a backup target, for point-in-time recovery.
//!
//! Not here: selecting keyspaces and writing archive files (`kv_backup::archiving`).

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use kv_backup::archiving::{ArchiveEvent, KeyspaceEvent, archive_with_details};
use kv_backup::baseline::Baselines;
use kv_backup::error::BackupError;
use kv_backup::manifest::Manifest;
use kv_view::human;
use kv_view::schedules::{retention_command, unarchived_warning};

use crate::commands::backup::target::{TargetArg, failed, job_startup};
use crate::context::Context;
use crate::context::signals;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::output::Output;
use crate::io::progress::Progress;
use crate::io::values;

/// Arguments of `backup archive`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ArchiveArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Archive only these keyspaces. Default: all, also later ones; those without retention are reported and left out
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// How often changes are written; losing the cluster may lose the changes of one interval
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse_timer)]
    interval: Duration,
}

impl Context {
    /// Runs `backup archive`.
    pub(crate) async fn archive(&self, args: &ArchiveArgs) -> Result<Exit, Failure> {
        let target = self.open_target_with(&args.target, true, job_startup(), Output::warn)?;
        let only = self.chosen(&args.only)?;
        let bar = Progress::endless(&self.output);
        let baselines = Baselines::default();
        let exception = RefCell::new(String::new());
        let details = |event: KeyspaceEvent<'_>| {
            let KeyspaceEvent::LeftOut(names) = event else { return };
            let names: Vec<String> = names.iter().cloned().collect();
            let warning = unarchived_warning(&names);
            if let (Some(warning), Some(first)) = (&warning, names.first()) {
                self.output.warn(&format!("{warning}: set one, as in {}", retention_command(first)));
            }
            exception.replace(warning.map(|warning| format!("; {warning}")).unwrap_or_default());
        };
        let on_event = |on_event: ArchiveEvent<'_>| match on_event {
            ArchiveEvent::Reached(at) => {
                bar.set(0, format!("archived up to {}{}", human::datetime(at.millis()), exception.borrow()));
            }
            ArchiveEvent::Begins(name, at) => {
                baselines.request(name, at);
                self.output.note(&format!(
                    "keyspace {} is archived from {} on: times after its next backup or baseline can be restored",
                    values::show(name.as_bytes()),
                    human::datetime(at.millis())
                ));
            }
            ArchiveEvent::Gone(name) => {
                baselines.cancel(name);
                let name = values::show(name.as_bytes());
                self.output.note(&format!(
                    "keyspace {name} was deleted or replaced, or its tenant erased, so its archive ends"
                ));
            }
            ArchiveEvent::Trouble(error) => self.output.warn(&format!("archiving is incomplete: {error}")),
        };
        let report = |made: Result<Manifest, BackupError>| match made {
            Ok(baseline) => {
                self.warn_of_standbys(&baseline);
                let names: Vec<_> = baseline.keyspaces.keys().map(|name| values::show(name.as_bytes())).collect();
                let at = human::datetime(baseline.timestamp().millis());
                self.output
                    .note(&format!("keyspace {} has a baseline, and can be restored from {at} on", names.concat()));
            }
            Err(error) => self.output.warn(&format!("a baseline failed and will be retried: {error}")),
        };
        // The hint must not delay archiving, even if the catalog is unavailable.
        let hint = async {
            self.show_future_restore_needs(&only).await;
            std::future::pending::<Infallible>().await
        };
        let archiving = archive_with_details(&self.client, &target, &only, args.interval, &on_event, &details);
        tokio::select! {
            never = hint => match never {},
            never = baselines.run(&self.client, &target, &report) => match never {},
            ended = archiving => ended.map_err(failed)?,
            // The written files are complete, and the next run resumes after them.
            _ = signals::requested(self.session) => {}
        }
        Ok(Exit::Ok)
    }
}
