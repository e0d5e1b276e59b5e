//! The part of `doctor` that looks for keyspaces which a restore has not completed.
//!
//! Not here: the markers of such keyspaces (kv-backup), the wording of the finding (kv-view).

use std::collections::BTreeMap;

use kv_backup::resume::unfinished_restores;
use kv_client::Client;
use kv_view::doctor::{Finding, restores};

/// Returns a finding for each restore that has not completed these keyspaces. Omits those that cannot be read in time.
pub(crate) async fn of_keyspaces(client: &Client, names: impl IntoIterator<Item = &String>) -> Vec<Finding> {
    let mut by_command = BTreeMap::<String, Vec<String>>::new();
    for (name, command) in unfinished_restores(client, names.into_iter().cloned().collect()).await {
        by_command.entry(command).or_default().push(name);
    }
    by_command.iter().map(|(command, names)| restores::unfinished(command, names)).collect()
}
