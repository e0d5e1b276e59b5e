//! Replaces etcd keyspaces: a restore writes to a staging keyspace, which the cluster then swaps in (ADR 0103).
//!
//! Invariants: the replaced keyspace is neither read nor written, so it may have lost its quorum; a swap names the
//! staging keyspace by id, so it never publishes one that another restore has created since.
//!
//! Not here: filling and resuming, which are the same as for any keyspace (`restore`, `resume`).

use std::collections::BTreeMap;
use std::time::Duration;

use kv_client::latest::access::{GetCallerRequest, Tenant, Verb};
use kv_client::latest::admin::{Catalog, CreateKeyspaceRequest, Keyspace, LinkRole, UpdateKeyspaceRequest};
use kv_client::{Client, Error, ServiceError};
use kv_proto::levels::KEYSPACE_SWAP;
use kv_proto::limits::NAME_BYTES_MAX;
use kv_proto::staging::PAUSE_TIMEOUT_MS;
use tokio::time::{Instant, sleep, timeout};

use crate::destinations::Destinations;
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::etcd::require_level;
use crate::keyspaces::{catalog, serves};
use crate::manifest::Manifest;
use crate::new_keyspace::create_and_wait;

/// How long a swap is repeated while the catalog fails.
const SWAP_TIMEOUT: Duration = Duration::from_secs(60);
const SWAP_BACKOFF: Duration = Duration::from_millis(200);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Replaceable {
    keyspace: Keyspace,
    staging_name: String,
    /// The keyspace that already has the staging name.
    staging: Option<Keyspace>,
}

/// The keyspaces that a restore replaces if they are among its destinations.
#[derive(Debug, Default)]
pub(crate) struct Replacements {
    by_name: BTreeMap<String, Replaceable>,
    tenants: Vec<Tenant>,
}

impl Replacements {
    /// Finds the cluster's etcd keyspaces, or none unless the restore `replaces`.
    pub(crate) async fn read(client: &Client, replaces: bool) -> Result<Self> {
        if !replaces {
            return Ok(Self::default());
        }
        require_level(client, KEYSPACE_SWAP, "--replace").await?;
        check_permissions(client).await?;
        let Catalog { keyspaces: all, tenants, .. } = catalog(&client.admin().latest()).await?;
        let stores = all.iter().filter(|keyspace| keyspace.etcd.is_some() && serves(keyspace)).map(|keyspace| {
            let staging_name = staging_name(keyspace);
            let staging = all.iter().find(|other| other.name == staging_name).cloned();
            (keyspace.name.clone(), Replaceable { keyspace: keyspace.clone(), staging_name, staging })
        });
        Ok(Self { by_name: stores.collect(), tenants })
    }

    /// Returns the name of the keyspace that receives the keys for a destination.
    pub(crate) fn written<'a>(&'a self, destination: &'a str) -> &'a str {
        self.by_name.get(destination).map_or(destination, |replaced| &replaced.staging_name)
    }

    /// Refuses keyspaces that cannot be replaced. `chosen` has the destinations by their names in the backup.
    pub(crate) fn check(&self, manifest: &Manifest, chosen: &BTreeMap<String, String>) -> Result<()> {
        for (from, to) in chosen {
            let Some(Replaceable { keyspace, staging_name, staging }) = self.by_name.get(to) else { continue };
            let role = keyspace.link.as_ref().map(|link| link.role());
            let why = if manifest.keyspaces.get(from).is_some_and(|backup| !backup.settings.is_etcd) {
                format!("keyspace {to} is an etcd keyspace only in the cluster")
            } else if matches!(role, Some(LinkRole::Follows | LinkRole::HandedOver)) {
                format!("keyspace {to} is a standby or was handed over")
            } else if staging.as_ref().is_some_and(|staging| !staging.is_staging()) {
                format!("replacing keyspace {to} needs the name {staging_name}, which another keyspace has")
            } else {
                continue;
            };
            return Err(BackupError::refused(why, format!("--rename {from}=NEW restores it under another name")));
        }
        Ok(())
    }

    /// Returns the warnings about replacing a destination with a backup of this size, if the destination is replaced.
    pub(crate) fn warnings(&self, destination: &str, bytes: u64) -> Vec<String> {
        let locks = self.by_name.contains_key(destination).then(|| {
            format!(
                "the locks and elections of keyspace {destination} return to their restored state while leases still \
                 renew, so a later holder is not notified that it has lost its lock: stop programs that use etcd's locks \
                 or elections before the restore ends, and start them afterwards"
            )
        });
        locks.into_iter().chain(self.quota_warning(destination, bytes)).collect()
    }

    /// Warns if a backup of this size may not fit the quota of the keyspace that it replaces.
    fn quota_warning(&self, destination: &str, bytes: u64) -> Option<String> {
        let tenant_id = self.by_name.get(destination)?.keyspace.tenant_id;
        let Tenant { name, bytes: quota, .. } = self.tenants.iter().find(|tenant| tenant.tenant_id == tenant_id)?;
        (1..bytes).contains(quota).then(|| {
            format!(
                "the backup has {bytes} bytes, but the space quota of tenant {name} is {quota}, so keyspace \
                 {destination} may refuse writes with NOSPACE: run `kvctl tenant update {name} --bytes SIZE`"
            )
        })
    }

    /// Creates the missing staging keyspaces of the destinations, and returns the swaps that end the restore.
    pub(crate) async fn stage<'c>(
        &self,
        client: &'c Client,
        chosen: &BTreeMap<String, String>,
        destinations: &mut Destinations,
    ) -> Result<Vec<Swap<'c>>> {
        let mut swaps = Vec::new();
        for name in chosen.values() {
            let Some(Replaceable { keyspace, staging_name, staging }) = self.by_name.get(name) else { continue };
            // Without a tenant, the restore takes neither space nor requests from the store's quotas.
            let request = CreateKeyspaceRequest {
                name: staging_name.clone(),
                etcd: true,
                replaces_keyspace_id: keyspace.keyspace_id,
                replicas: keyspace.replicas,
                retention_seconds: keyspace.retention_seconds,
                audit: keyspace.audit,
                ..CreateKeyspaceRequest::default()
            };
            let staging = match staging {
                Some(staging) => staging.identity(),
                None => create_and_wait(client, &request).await?,
            };
            destinations.note_created(staging_name, staging);
            swaps.push(Swap { client, name: name.clone(), staging_id: staging.id });
        }
        Ok(swaps)
    }
}

/// Refuses a user who could create a staging keyspace, but not fill it.
async fn check_permissions(client: &Client) -> Result<()> {
    let caller = client.admin().latest().get_caller(GetCallerRequest {}).await;
    let mut grants = caller.doing(|| "read the user's permissions".to_owned())?.grants;
    grants.retain(|grant| grant.keyspace_id == 0 && grant.prefix.is_empty());
    let is_granted = |verb: Verb| grants.iter().any(|grant| grant.verbs.contains(&i32::from(verb)));
    if is_granted(Verb::Read) && is_granted(Verb::Write) {
        return Ok(());
    }
    let why = "--replace fills a new keyspace, so it needs read and write on all keyspaces";
    Err(BackupError::refused(why, "run it as an administrator"))
}

/// The id keeps long names distinct when they are shortened.
fn staging_name(replaced: &Keyspace) -> String {
    let suffix = format!("-staging-{}", replaced.keyspace_id);
    replaced.name.chars().take(NAME_BYTES_MAX - suffix.len()).chain(suffix.chars()).collect()
}

/// The last step of a replacement.
#[derive(Debug)]
pub(crate) struct Swap<'c> {
    client: &'c Client,
    name: String,
    staging_id: u32,
}

impl Swap<'_> {
    /// Replaces the keyspace, and waits until its successor serves. Returns a warning if the old keyspace may serve too.
    pub(crate) async fn run(self) -> Result<Option<String>> {
        self.swap().await?;
        let is_frozen = timeout(Duration::from_millis(PAUSE_TIMEOUT_MS), self.await_freeze()).await.is_ok();
        Ok((!is_frozen).then(|| {
            format!(
                "the old replicas of keyspace {} did not confirm that they have stopped serving: if their nodes are \
                 running but cut off from the cluster, stop them, because writes that they accept are lost",
                self.name
            )
        }))
    }

    fn replace_request(&self) -> UpdateKeyspaceRequest {
        let name = self.name.clone();
        UpdateKeyspaceRequest { name, replace_with_keyspace_id: Some(self.staging_id), ..Default::default() }
    }

    /// Waits until the controller has frozen the old shard, and therefore ended the pause of the new keyspace.
    async fn await_freeze(&self) {
        // A dry run of the completed swap returns the keyspace from the catalog's leader. Any other node may lag.
        let read =
            || async { self.client.admin().latest().dry_run().await?.update_keyspace(self.replace_request()).await };
        let is_open = |keyspace: Keyspace| keyspace.etcd.is_some_and(|etcd| etcd.paused_until_ms == 0);
        while !read().await.is_ok_and(|response| response.keyspace.is_some_and(is_open)) {
            sleep(PAUSE_POLL_INTERVAL).await;
        }
    }

    /// Pauses the keyspace, and replaces it with its staging keyspace.
    async fn swap(&self) -> Result<()> {
        let admin = self.client.admin().latest();
        let name = self.name.clone();
        let pause = UpdateKeyspaceRequest { name, pause_for_keyspace_id: Some(self.staging_id), ..Default::default() };
        let deadline = Instant::now() + SWAP_TIMEOUT;
        loop {
            let paused = admin.update_keyspace(pause.clone()).await;
            // The pause makes the checks of the swap, which may only have come too late.
            let refusal = paused.as_ref().err().and_then(Error::service);
            let is_refused =
                matches!(refusal, Some(ServiceError::Refused { .. } | ServiceError::KeyspaceNotFound { .. }));
            let swapped = if paused.is_ok() { admin.update_keyspace(self.replace_request()).await } else { paused };
            if swapped.is_ok() || is_refused || Instant::now() > deadline {
                return swapped.map(drop).doing(|| format!("replace keyspace {}", self.name));
            }
            sleep(SWAP_BACKOFF).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_name_has_a_valid_staging_name() {
        let name = staging_name(&Keyspace { name: "n".repeat(NAME_BYTES_MAX), keyspace_id: 17, ..Keyspace::default() });
        assert!(name.len() == NAME_BYTES_MAX && name.ends_with("n-staging-17"), "{name}");
    }
}
