//! The part of `doctor` that looks for keyspaces which a restore has not completed.
//!
//! Not here: the markers of such keyspaces (kv-backup), the wording of the finding (kv-view).

use std::collections::BTreeMap;

use kv_backup::resume::unfinished_restores;
use kv_client::Client;
use kv_proto::pb::admin::v1::Keyspace;
use kv_view::doctor::{Finding, restores};
use kv_view::keyspaces::is_restoring_etcd;

/// Returns a finding for each restore that has not completed these keyspaces. Omits those that cannot be read in time.
pub(crate) async fn of_keyspaces(client: &Client, names: impl IntoIterator<Item = &String>) -> Vec<Finding> {
    of_cluster(client, names, &[]).await
}

/// Like [`of_keyspaces`], and also covers the etcd keyspaces that an overwriting restore has closed without a marker.
pub(crate) async fn of_cluster(
    client: &Client,
    names: impl IntoIterator<Item = &String>,
    keyspaces: &[Keyspace],
) -> Vec<Finding> {
    let mut commands = unfinished_restores(client, names.into_iter().cloned().collect()).await;
    for keyspace in keyspaces.iter().filter(|keyspace| is_restoring_etcd(keyspace)) {
        commands.entry(keyspace.name.clone()).or_default();
    }
    let mut by_command = BTreeMap::<String, Vec<String>>::new();
    for (name, command) in commands {
        by_command.entry(command).or_default().push(name);
    }
    by_command.iter().map(|(command, names)| restores::unfinished(command, names)).collect()
}
