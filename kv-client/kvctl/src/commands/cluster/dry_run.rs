//! `--dry-run`: what a change of placement would begin, or why it is refused, without making it.
//!
//! Not here: that no node makes the change all the same (kv-client, admin).

use kv_client::latest::Latest;
use kv_client::{Admin, ServiceError};
use serde::Serialize;
use serde_json::{Map, json};

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

/// For every change of placement.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct DryRun {
    /// Say what would be begun, or why it is refused, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl Context {
    /// The admin interface for a change of placement, or for trying it out.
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

    /// Waits for the answer to a change of placement, or to a dry run, which leaves no outcome unknown.
    pub(crate) async fn place<T>(
        &self,
        trial: DryRun,
        doing: &str,
        call: impl IntoFuture<Output = kv_client::Result<T>>,
    ) -> Result<T, Failure> {
        if trial.dry_run { call.await.map_err(|error| error.read(doing)) } else { self.write(doing, call).await }
    }

    /// Says what a change would begin. `subject` is the field that the change itself would print.
    pub(crate) fn show_dry_run(&self, doing: &str, subject: &str, record: impl Serialize) -> Result<Exit, Failure> {
        let json = Map::from_iter([("dry_run".to_owned(), true.into()), (subject.to_owned(), json!(record))]);
        self.output.show(json.into(), |_| format!("this would {doing}; nothing was changed"))?;
        Ok(Exit::Ok)
    }
}
