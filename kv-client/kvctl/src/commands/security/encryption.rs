//! `kvctl encryption`: shows the progress of encryption at rest, rotates the storage keys, and exports and imports the
//! backup keys.
//!
//! Not here: turning encryption on and off (`settings`); the keys of tenants (`tenant`).

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use kv_proto::pb::admin::v1::RotateStorageKeysRequest;
use kv_view::encryption::EncryptionView;
use kv_view::human;
use serde_json::json;

use crate::commands::security::tenant_keys::PassphraseArg;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::Grid;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Subcommands of `encryption`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum EncryptionCommand {
    /// Show how far each node has encrypted its files
    Status {
        /// Wait, without a time limit, until every node has finished
        #[arg(long)]
        wait: bool,
    },
    /// Give every node a new storage key; nodes re-encrypt their files in the background
    Rotate,
    /// Export the keys of all encrypted backups to a new file; store it apart from the backups
    ExportKeys {
        /// The file to create; only you can read it
        file: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArg,
    },
    /// Import another cluster's backup keys, in order to restore its backups
    ImportKeys {
        /// A file written by `encryption export-keys`
        file: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArg,
    },
}

impl Context {
    /// Runs `encryption`.
    pub(crate) async fn encryption(&self, command: &EncryptionCommand) -> Result<Exit, Failure> {
        match command {
            EncryptionCommand::Status { wait } => self.encryption_status(*wait).await,
            EncryptionCommand::Rotate => self.rotate_storage_keys().await,
            EncryptionCommand::ExportKeys { file, passphrase } => self.export_keys("", file, passphrase).await,
            EncryptionCommand::ImportKeys { file, passphrase } => self.import_keys(file, passphrase).await,
        }
    }

    async fn rotate_storage_keys(&self) -> Result<Exit, Failure> {
        let request = RotateStorageKeysRequest {};
        let rotated = self.write("rotate the storage keys", self.admin().rotate_storage_keys(request)).await?;
        let generation = rotated.key_generation;
        self.output.show(json!({ "key_generation": generation }), |_| {
            format!("Nodes re-encrypt their files with key generation {generation}: see `kvctl encryption status`.")
        })?;
        Ok(Exit::Ok)
    }

    async fn encryption_view(&self) -> Result<EncryptionView, Failure> {
        Ok(EncryptionView::of(self.catalog().await?.version, &self.nodes().await?))
    }

    async fn encryption_status(&self, waits: bool) -> Result<Exit, Failure> {
        let mut shown = String::new();
        let view = loop {
            let progress = match self.encryption_view().await {
                Ok(view) if view.finished || !waits => break view,
                Ok(view) => summary(&view),
                // Wrong endpoints fail at the first attempt; a later outage only prolongs the wait.
                Err(failure) if failure.exit == Exit::Unavailable && !shown.is_empty() => {
                    "Waiting for the cluster to respond.".to_owned()
                }
                Err(failure) => return Err(failure),
            };
            if progress != shown {
                self.output.note(&progress);
                shown = progress;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        self.output.show(json!(view), |style| {
            let paragraphs = [summary(&view), table(&view).render(style)].into_iter().chain(warnings(&view));
            paragraphs.collect::<Vec<_>>().join("\n\n")
        })?;
        Ok(Exit::Ok)
    }
}

fn summary(view: &EncryptionView) -> String {
    let (setting, goal) = if view.enabled { ("on", "encrypted") } else { ("off", "off") };
    let unfinished = view.nodes.iter().filter(|node| node.state != goal);
    let states: Vec<String> = unfinished.map(|node| format!("; node {} is {}", node.node, node.state)).collect();
    let pending = match view.nodes.iter().map(|node| node.pending_bytes).sum() {
        0 => String::new(),
        bytes => format!(", with {} to rewrite", human::size(bytes)),
    };
    match (view.finished, view.enabled) {
        (true, true) => "Encryption at rest is on, and every node has encrypted its files.".to_owned(),
        (true, false) => "Encryption at rest is off: `kvctl settings set encrypt_at_rest=true` turns it on.".to_owned(),
        (false, _) => {
            format!("Encryption at rest is {setting}{pending}{}.", states.concat())
        }
    }
}

fn table(view: &EncryptionView) -> Grid {
    let mut grid = Grid::new(&[">NODE", "STATE", ">KEY GENERATION", ">FILES", ">TO REWRITE"]);
    for node in &view.nodes {
        let size = |bytes| if node.total_bytes == 0 { human::NOTHING.to_owned() } else { human::size(bytes) };
        grid.row(vec![
            node.node.into(),
            node.state.into(),
            node.key_generation.map_or(human::NOTHING.to_owned(), |generation| generation.to_string()).into(),
            // With nothing to rewrite, a node of release 0.1.1 measures its files so rarely that their size would mislead.
            if node.pending_bytes == 0 { human::NOTHING.to_owned() } else { size(node.total_bytes) }.into(),
            size(node.pending_bytes).into(),
        ]);
    }
    grid
}

fn warnings(view: &EncryptionView) -> Vec<String> {
    let troubled = view.nodes.iter().filter(|node| !node.problem.is_empty());
    let mut warnings: Vec<String> = troubled.map(|node| format!("Node {}: {}", node.node, node.problem)).collect();
    let exposed: Vec<u64> = view.nodes.iter().filter(|node| node.secret_in_data_dir).map(|node| node.node).collect();
    if !exposed.is_empty() {
        warnings.push(format!(
            "Not protected: the cluster secret is in the data directory of {}. Move it to another disk, and restart \
             with cluster_secret_file.",
            human::nodes(&exposed)
        ));
    }
    if !view.old_backup_keys.is_empty() {
        warnings.push(format!(
            "Backups may depend on cluster secrets that are not current: {}. To restore such backups after the loss of \
             this cluster, keep those secrets, or a file from `kvctl encryption export-keys FILE`.",
            view.old_backup_keys.iter().cloned().collect::<Vec<_>>().join(", ")
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{EncryptionStatus, Node, NodeListing, NodeStatus};

    use super::*;

    #[test]
    fn an_earlier_secret_is_not_presented_as_the_current_one() {
        let encryption = EncryptionStatus { is_enabled: true, old_backup_key_ids: vec![0xab], ..Default::default() };
        let status = NodeStatus { encryption: Some(encryption), ..Default::default() };
        let listing = NodeListing { node: Some(Node::default()), status: Some(status), ..Default::default() };
        let warning = warnings(&EncryptionView::of(0, &[listing])).concat();
        assert!(
            warning.starts_with("Backups may depend on cluster secrets that are not current: sha256:000000ab."),
            "{warning}"
        );
    }
}
