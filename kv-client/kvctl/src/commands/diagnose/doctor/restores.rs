//! The part of `doctor` that looks for keyspaces which a restore has not completed.
//!
//! Not here: the markers of such keyspaces (kv-backup), the wording of the finding (kv-view).

use std::collections::BTreeMap;

use kv_backup::resume::{check_restores, unfinished_restores};
use kv_client::Client;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::admin::v1::KeyspaceState;
use kv_view::doctor::{Facts, Finding, restores};
use kv_view::keyspaces::is_restoring_etcd;

/// Returns a finding for each restore that has not completed these keyspaces. Omits those that cannot be read in time.
pub(crate) async fn of_keyspaces(client: &Client, names: impl IntoIterator<Item = &String>) -> Vec<Finding> {
    findings(unfinished_restores(client, names.into_iter().cloned().collect()).await)
}

/// Like [`of_keyspaces`], and also covers the etcd keyspaces that an overwriting restore has closed without a marker.
/// Names the keyspaces that could not be checked, unless an outage or an erased tenant explains that.
pub(crate) async fn of_cluster(client: &Client, readable: &[String], facts: &Facts) -> Vec<Finding> {
    let mut checked = check_restores(client, readable.to_vec()).await;
    let served = super::served_keyspaces(facts);
    let mut unchecked = Vec::new();
    for keyspace in facts.keyspaces.iter().filter(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0) {
        let name = &keyspace.name;
        if is_restoring_etcd(keyspace) {
            checked.entry(name.clone()).or_default().get_or_insert_default();
        } else if !checked.contains_key(name)
            && keyspace.state() == KeyspaceState::Ready
            && served.contains(name.as_str())
        {
            unchecked.push(name.as_str());
        }
    }
    let mut found = findings(checked.into_iter().filter_map(|(name, command)| Some((name, command?))).collect());
    found.extend(restores::unchecked(&unchecked));
    found
}

/// Groups keyspaces by the command of their restore.
fn findings(commands: BTreeMap<String, String>) -> Vec<Finding> {
    let mut by_command = BTreeMap::<String, Vec<String>>::new();
    for (name, command) in commands {
        by_command.entry(command).or_default().push(name);
    }
    by_command.iter().map(|(command, names)| restores::unfinished(command, names)).collect()
}
