//! `kvctl pin`: takes a snapshot that outlasts the command, and releases snapshots before they expire.
//!
//! Not here: listing the pins (`diagnose::disk`).

use std::time::Duration;

use clap::Subcommand;
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::{duration, pin_id};
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

/// Subcommands of `pin`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum PinCommand {
    /// Take a snapshot of the keyspace, for --consistency snapshot:TIMESTAMP
    Create {
        /// How long the snapshot stays readable; at most 1h
        #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = parse_keep)]
        keep: Duration,
    },
    /// Release a snapshot, so that its old versions can be deleted; `kvctl disk` shows what is pinned
    Release {
        /// The pin that `pin create` printed for the same user and keyspace
        #[arg(value_parser = pin_id::parse, required_unless_present = "all", conflicts_with = "all")]
        pin: Option<u64>,
        /// Release the keyspace's snapshots of all users; running backups and exports may fail
        #[arg(long)]
        all: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

fn parse_keep(text: &str) -> Result<Duration, String> {
    let keep = duration::parse(text)?;
    let is_valid = (1..=u128::from(SNAPSHOT_MS_MAX)).contains(&keep.as_millis());
    if is_valid { Ok(keep) } else { Err("must be between 1ms and 1h".to_owned()) }
}

impl Context {
    /// Runs `pin`.
    pub(crate) async fn pin(&self, command: &PinCommand) -> Result<Exit, Failure> {
        let keyspace = &self.global.keyspace;
        match *command {
            PinCommand::Create { keep } => {
                let mut guard = self.here().snapshot_guard("kvctl pin");
                let snapshot = guard.snapshot().keep(keep).await.map_err(|error| error.read("take a snapshot"))?;
                let at = snapshot.timestamp().0.to_string();
                let pin = pin_id::format(snapshot.pin_id());
                self.output.show(json!({ "snapshot": at, "pin": pin }), |_| format!("{pin} holds snapshot:{at}"))?;
                guard.detach();
            }
            PinCommand::Release { pin: Some(id), all: false, .. } => {
                self.write("release the snapshot", self.here().release_snapshot(id)).await?;
                let pin = pin_id::format(id);
                self.output.show(json!({ "released": pin }), |_| format!("released {pin} in keyspace {keyspace}"))?;
            }
            PinCommand::Release { yes, .. } => {
                if !yes {
                    let question =
                        format!("Release all snapshots of keyspace {keyspace}, also those of running backups?");
                    self.confirm_that(&question, "running backups and exports may fail", "nothing was released")
                        .await?;
                }
                self.write("release the snapshots", self.here().release_all_snapshots()).await?;
                self.output
                    .show(json!({ "released": "all" }), |_| format!("released all snapshots of keyspace {keyspace}"))?;
            }
        }
        Ok(Exit::Ok)
    }
}
