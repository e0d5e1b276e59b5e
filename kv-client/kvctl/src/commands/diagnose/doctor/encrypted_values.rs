//! The part of `doctor` that reads the values of encrypted tenants, and looks for those that cannot be decrypted.
//!
//! Not here: the search (kv-backup), the wording of the findings (kv-view).

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_backup::undecryptable;
use kv_client::{Client, Keyspace};
use kv_proto::pb::admin::v1::KeyspaceState;
use kv_view::doctor::encrypted_values::{self, KEYS_SHOWN_MAX};
use kv_view::doctor::{Facts, Finding};
use tokio::time::timeout;

/// The keyspaces that are read at the same time.
const CONCURRENT_KEYSPACES: usize = 4;

/// The result of checking one keyspace.
enum Verdict {
    Intact,
    Damaged(Finding),
    Unchecked,
}

/// Checks the `readable` keyspaces of encrypted tenants, for at most `limit` in all.
pub(super) async fn findings(client: &Client, facts: &Facts, readable: &[String], limit: Duration) -> Vec<Finding> {
    let began = Instant::now();
    let tenants: BTreeSet<u64> =
        facts.tenants.iter().filter(|one| one.has_keys() && !one.is_deleted).map(|one| one.tenant_id).collect();
    let encrypted =
        facts.keyspaces.iter().filter(|one| tenants.contains(&one.tenant_id) && one.state() != KeyspaceState::Deleting);
    let checks = stream::iter(encrypted).map(|keyspace| async move {
        let name = &keyspace.name;
        let left = limit.saturating_sub(began.elapsed());
        let is_checked = readable.contains(name) && !left.is_zero();
        (name, if is_checked { check(&client.keyspace(name), left).await } else { Verdict::Unchecked })
    });
    let mut findings = Vec::new();
    let mut unchecked = Vec::new();
    for (name, verdict) in checks.buffered(CONCURRENT_KEYSPACES).collect::<Vec<_>>().await {
        match verdict {
            Verdict::Intact => {}
            Verdict::Damaged(finding) => findings.push(finding),
            Verdict::Unchecked => unchecked.push(name.as_str()),
        }
    }
    findings.extend(encrypted_values::unchecked(&unchecked));
    findings
}

async fn check(keyspace: &Keyspace, limit: Duration) -> Verdict {
    let began = Instant::now();
    match timeout(limit, undecryptable::exist(keyspace)).await {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => return Verdict::Intact,
        Ok(Err(_)) | Err(_) => return Verdict::Unchecked,
    }
    let mut keys = Vec::new();
    let listed = timeout(limit.saturating_sub(began.elapsed()), list(keyspace, &mut keys)).await;
    let is_complete = matches!(listed, Ok(Ok(()))) && keys.len() < KEYS_SHOWN_MAX;
    if is_complete && keys.is_empty() {
        // The keys were written again in the meantime.
        return Verdict::Intact;
    }
    Verdict::Damaged(encrypted_values::undecryptable(keyspace.name(), &keys, is_complete))
}

/// Adds to `keys`, so that they outlast a timeout.
async fn list(keyspace: &Keyspace, keys: &mut Vec<Bytes>) -> kv_client::Result<()> {
    let mut found = pin!(undecryptable::keys(keyspace).take(KEYS_SHOWN_MAX));
    while let Some(key) = found.try_next().await? {
        keys.push(key);
    }
    Ok(())
}
