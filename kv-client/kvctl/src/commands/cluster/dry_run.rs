//! `--dry-run` for cluster changes: shows what a change would do, or why it would be refused, without applying it.
//!
//! Not here: ensuring that no node ignores the flag and applies the change (kv-client's `admin`).

use kv_client::latest::Latest;
use kv_client::{Admin, ServiceError};
use serde::Serialize;
use serde_json::{Map, json};

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

/// The `--dry-run` flag of commands that change placement or settings.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct DryRun {
    /// Show what would happen, or why it would be refused, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl Context {
    /// Returns the admin client, in dry-run mode if requested.
    pub(crate) async fn placement(&self, trial: DryRun) -> Result<Admin<Latest>, Failure> {
        if !trial.dry_run {
            return Ok(self.admin());
        }
        self.admin().dry_run().await.map_err(|error| {
            let failure = error.read("dry run");
            match error.service() {
                Some(ServiceError::Refused { .. }) => failure.advise(
                    "nothing was changed; once all nodes run the new build, kvctl upgrade finish raises the feature level",
                ),
                Some(_) | None => failure,
            }
        })
    }

    /// Awaits the response to a change. A dry run fails like a read, because its outcome is never unknown.
    pub(crate) async fn submit_change<T>(
        &self,
        trial: DryRun,
        doing: &str,
        call: impl IntoFuture<Output = kv_client::Result<T>>,
    ) -> Result<T, Failure> {
        if trial.dry_run { call.await.map_err(|error| error.read(doing)) } else { self.write(doing, call).await }
    }

    /// Prints the result of a dry run. `subject` is the JSON field that the real change would print.
    pub(crate) fn show_dry_run(&self, doing: &str, subject: &str, record: impl Serialize) -> Result<Exit, Failure> {
        let json = Map::from_iter([("dry_run".to_owned(), true.into()), (subject.to_owned(), json!(record))]);
        self.output.show(json.into(), |_| format!("this would {doing}; nothing was changed"))?;
        Ok(Exit::Ok)
    }
}
