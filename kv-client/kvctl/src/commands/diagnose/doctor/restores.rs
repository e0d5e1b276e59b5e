//! The part of `doctor` that looks for keyspaces which a restore has not completed.
//!
//! Not here: the markers of such keyspaces (kv-backup), the wording of the finding (kv-view).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kv_backup::resume::unfinished_restore;
use kv_client::Client;
use kv_client::latest::access::GetCallerRequest;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_view::access::may_read_all;
use kv_view::doctor::{Facts, Finding, restores};
use tokio::time::sleep;

use super::is_served;

/// The number of keyspaces that are checked at once.
const CONCURRENT_READS: usize = 16;

/// The time limit for all keyspaces together.
const CHECK_LIMIT: Duration = Duration::from_secs(5);

/// Checks the keyspaces that serve requests and that the caller may read. A denied read would go to the audit log.
pub(super) async fn findings(client: &Client, facts: &Facts) -> Vec<Finding> {
    let keyspaces = facts.keyspaces.iter().filter(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    let mut names: Vec<&String> =
        keyspaces.map(|keyspace| &keyspace.name).filter(|name| is_served(facts, name)).collect();
    if !names.is_empty()
        && let Ok(caller) = client.admin().latest().get_caller(GetCallerRequest {}).await
    {
        names.retain(|name| may_read_all(&caller, name));
    }
    of_keyspaces(client, names).await
}

/// Returns a finding for each restore that has not completed these keyspaces. Omits those that cannot be read in time.
pub(crate) async fn of_keyspaces(client: &Client, names: impl IntoIterator<Item = &String>) -> Vec<Finding> {
    let read = |name: String| async move { Some((unfinished_restore(client, &name).await.ok()??, name)) };
    let reads: Vec<_> = names.into_iter().cloned().map(read).collect();
    let found = stream::iter(reads).buffered(CONCURRENT_READS).take_until(sleep(CHECK_LIMIT));
    let mut by_command = BTreeMap::<String, Vec<String>>::new();
    for (command, name) in found.collect::<Vec<_>>().await.into_iter().flatten() {
        by_command.entry(command).or_default().push(name);
    }
    by_command.iter().map(|(command, names)| restores::unfinished(command, names)).collect()
}
