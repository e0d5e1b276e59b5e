//! Links the keyspaces of a standby cluster to those of its primary. A *link* is a keyspace's catalog record of the
//! other cluster and of its own role in the replication.
//!
//! Invariants:
//! - a keyspace that has keys becomes a standby only on explicit request or after a switchover, because it loses those
//!   keys;
//! - two keyspaces never replicate each other.
//!
//! Not here: replicating the changes (`follower`).

use std::ops::ControlFlow;
use std::time::Duration;

use futures::TryStreamExt as _;
use kv_backup::keyspaces::tenants_of;
use kv_backup::manifest::Settings;
use kv_backup::redis_values::user_keys;
use kv_backup::restore::create_standby;
use kv_client::latest::admin::{Keyspace, KeyspaceLink, KeyspaceState, LinkRole, UpdateKeyspaceRequest};
use kv_client::latest::{is_refused_repeat, repeat_after_unknown_outcome};
use kv_client::{Client, ServiceError};
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::v1::KeyspaceIdentity;
use kv_proto::redis_rows::holds_redis_rows;

use crate::error::{ErrorContext as _, MirrorError, Result};
use crate::follower::Follower;
use crate::pieces::SHARDS_MAX;
use crate::state;

/// How long transient errors are retried. A cluster may be electing leaders, or some nodes may have an old catalog.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Why [`LinkOptions::merges`] does not apply to a Redis database.
pub const NO_MERGED_DATABASE: &str =
    "it is a Redis database, and writes in both clusters would mix the pages of its values";

/// Returns why [`LinkOptions::merges`] does not apply to a keyspace, whose standby is then read-only.
#[must_use]
pub fn merge_obstacle(keyspace: &Keyspace) -> Option<&'static str> {
    let etcd = keyspace.etcd.map(|_| "it is an etcd keyspace, and two clusters cannot share its revisions");
    etcd.or(holds_redis_rows(keyspace).then_some(NO_MERGED_DATABASE))
}

/// One of the two clusters.
#[derive(Clone, Debug)]
pub struct Site {
    /// A client of the cluster.
    pub client: Client,
    /// The cluster's endpoints, for display.
    pub address: String,
}

/// A primary cluster and its standby.
#[derive(Clone, Debug)]
pub struct Pair {
    /// The primary cluster.
    pub source: Site,
    /// The standby cluster.
    pub target: Site,
}

/// The options for linking a standby keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkOptions {
    /// The standby also accepts local writes, unless it is a Redis database or an etcd keyspace.
    pub merges: bool,
    /// Also links a keyspace that has keys of its own, which are lost.
    pub overwrites: bool,
}

#[doc(hidden)]
pub use self::LinkOptions as Terms;

/// The keyspaces of a primary, by whether they can be replicated.
#[derive(Clone, Debug, Default)]
pub struct PrimaryKeyspaces {
    /// The keyspaces that can be replicated.
    pub keyspaces: Vec<Keyspace>,
    /// The names of encrypted keyspaces. They cannot be replicated: reads return plaintext, which the standby would
    /// store.
    pub sealed: Vec<String>,
}

#[doc(hidden)]
pub use self::PrimaryKeyspaces as Found;

/// Why a keyspace can no longer be replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndCause {
    /// The standby's keyspace took over, by a failover or a switchover.
    Promoted,
    /// The primary's keyspace was deleted. The standby keeps its copy.
    DeletedOnPrimary,
    /// The standby's keyspace was deleted.
    DeletedOnStandby,
    /// The standby's keyspace has no link now, or a link that does not follow this primary.
    Unlinked,
}

/// Returns the keyspaces that serve requests, except the system keyspace.
pub(crate) async fn keyspaces(client: &Client) -> Result<Vec<Keyspace>> {
    let mut keyspaces = kv_backup::keyspaces::serving(client).await?;
    keyspaces.retain(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    Ok(keyspaces)
}

/// The link roles of a standby keyspace.
pub(crate) const STANDBY_ROLES: [LinkRole; 2] = [LinkRole::Follows, LinkRole::Merges];

/// Returns the keyspace's link if it is a standby.
pub(crate) fn standby_link(keyspace: &Keyspace) -> Option<&KeyspaceLink> {
    keyspace.link.as_ref().filter(|link| STANDBY_ROLES.contains(&link.role()))
}

/// Returns whether a keyspace is linked, in one of these roles, to the cluster with this ID.
pub(crate) fn is_linked(keyspace: &Keyspace, roles: &[LinkRole], id: &str) -> bool {
    keyspace.link.as_ref().is_some_and(|link| roles.contains(&link.role()) && link.cluster_id == id)
}

/// Returns a keyspace as the catalog's leader has it, by an update that changes nothing. A list comes from one node, which
/// may lag.
pub(crate) async fn current_keyspace(client: &Client, name: &str) -> Result<Option<Keyspace>> {
    let request = UpdateKeyspaceRequest { name: name.to_owned(), ..UpdateKeyspaceRequest::default() };
    let admin = client.admin().latest();
    match repeat_after_unknown_outcome(RETRY_TIMEOUT, || admin.update_keyspace(request.clone())).await {
        Err(error) if matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. })) => Ok(None),
        read => {
            let keyspace = read.doing(|| format!("read keyspace {name}"))?.keyspace;
            Ok(keyspace.filter(|keyspace| keyspace.state() != KeyspaceState::Deleting))
        }
    }
}

/// Replaces the link of the keyspace `seen`, unless another keyspace has taken its name. Makes one attempt, for callers
/// that decide for themselves whether to repeat it.
pub(crate) async fn set_link(client: &Client, seen: &Keyspace, link: KeyspaceLink) -> Result<Keyspace> {
    let request = link_request(seen, link).bound_to(Some(seen.identity()));
    let changed = client.admin().latest().copying().update_keyspace(request).await;
    Ok(changed.doing(|| format!("change keyspace {}", seen.name))?.keyspace.unwrap_or_default())
}

/// Like [`set_link`], but repeats the request after an unknown outcome.
pub(crate) async fn set_link_until_decided(client: &Client, seen: &Keyspace, link: KeyspaceLink) -> Result<Keyspace> {
    let error = match change(client, seen.identity(), link_request(seen, link.clone())).await {
        Err(error) if matches!(&error, MirrorError::Cluster { error, .. } if is_refused_repeat(error)) => error,
        changed => return changed,
    };
    // The lost attempt may have replaced the number that the request names. So may the same request of another process,
    // with which a standby's number must not be shared. The link is therefore set once more instead of being adopted.
    let current = current_keyspace(client, &seen.name).await?;
    let Some(number) = current.and_then(|current| number_if_applied(seen, &link, &current)) else { return Err(error) };
    change(client, seen.identity(), link_request(seen, KeyspaceLink { number, ..link })).await
}

/// Returns the number of the current link, if a request like `asked` has set it directly after the record `seen`.
fn number_if_applied(seen: &Keyspace, asked: &KeyspaceLink, current: &Keyspace) -> Option<u64> {
    let link = current.link.as_ref()?;
    (is_same_link(link, asked) && link.number == seen.epoch + 1).then_some(link.number)
}

fn link_request(seen: &Keyspace, link: KeyspaceLink) -> UpdateKeyspaceRequest {
    UpdateKeyspaceRequest { name: seen.name.clone(), link: Some(link), ..Default::default() }
}

/// Updates the keyspace `seen`, and repeats the request after an unknown outcome.
async fn change(client: &Client, seen: KeyspaceIdentity, request: UpdateKeyspaceRequest) -> Result<Keyspace> {
    let admin = client.admin().latest().copying();
    let request = request.bound_to(Some(seen));
    let changed = repeat_after_unknown_outcome(RETRY_TIMEOUT, || admin.update_keyspace(request.clone())).await;
    Ok(changed.doing(|| format!("change keyspace {}", request.name))?.keyspace.unwrap_or_default())
}

impl Site {
    /// Returns the cluster's ID, fetching it if necessary.
    pub(crate) async fn id(&self) -> Result<String> {
        if self.client.cluster_id().is_none() {
            keyspaces(&self.client).await?;
        }
        Ok(self.client.cluster_id().unwrap_or_default().to_owned())
    }

    pub(crate) async fn link(&self, role: LinkRole) -> Result<KeyspaceLink> {
        let role = role.into();
        let address = self.address.clone();
        Ok(KeyspaceLink { role, cluster_id: self.id().await?, address, number: 0 })
    }
}

impl Pair {
    /// Returns the primary's keyspaces to replicate: those in `only`, or all if that is empty.
    ///
    /// # Errors
    /// If a named keyspace does not exist or is encrypted, or if a cluster does not respond.
    pub async fn followed(&self, only: &[String]) -> Result<PrimaryKeyspaces> {
        if self.source.id().await? == self.target.id().await? {
            return Err(MirrorError::refused("both are the same cluster", "pass the primary cluster to --from"));
        }
        let mut found = keyspaces(&self.source.client).await?;
        if let Some(name) = only.iter().find(|name| !found.iter().any(|keyspace| keyspace.name == **name)) {
            return Err(MirrorError::refused(format!("the primary has no keyspace {name:?}"), ""));
        }
        found.retain(|keyspace| only.is_empty() || only.contains(&keyspace.name));
        let found = partition_encrypted(&self.source.client, found).await?;
        match found.sealed.first().filter(|_| !only.is_empty()) {
            Some(name) => {
                let why = format!("keyspace {name} is encrypted, and the standby would store it in plaintext");
                Err(MirrorError::refused(
                    why,
                    "choose other keyspaces with --only, and protect encrypted ones with backups",
                ))
            }
            None => Ok(found),
        }
    }

    /// Links the standby's keyspace of the same name to `source`, creating it if necessary.
    ///
    /// # Errors
    /// If that keyspace is not empty, is of a different kind or has been promoted, or if a cluster does not respond.
    pub async fn follow(&self, source: &Keyspace, options: LinkOptions) -> Result<Follower> {
        let client = &self.target.client;
        let name = source.name.as_str();
        if is_linked(source, &STANDBY_ROLES, &self.target.id().await?) {
            let why =
                format!("keyspace {name} of the source is a standby of this cluster: a switchover must come first");
            return Err(MirrorError::NotYet(why));
        }
        let role =
            if options.merges && merge_obstacle(source).is_none() { LinkRole::Merges } else { LinkRole::Follows };
        let link = self.source.link(role).await?;
        let found = keyspaces(client).await?.into_iter().find(|keyspace| keyspace.name == name);
        let linked = match found {
            Some(found) if found.etcd.is_some() != source.etcd.is_some() => {
                let place = if source.etcd.is_some() { "the primary" } else { "the standby" };
                let why = format!("keyspace {name} is an etcd keyspace only on {place}");
                return Err(MirrorError::refused(why, format!("kvctl keyspace delete {name} deletes it here")));
            }
            Some(found) if standby_link(&found).is_some_and(|known| is_same_link(known, &link)) => found,
            Some(found) => {
                self.check(source, &found, options).await?;
                set_link_until_decided(client, &found, link).await?
            }
            None => {
                let settings = Settings::of(source);
                let routes = if settings.is_range {
                    let routes = self.source.client.keyspace(name).routes().await;
                    let routes = routes.doing(|| format!("find keyspace {name}"))?;
                    if routes.keyspace().0 != source.keyspace_id {
                        return Err(MirrorError::NotYet(format!(
                            "keyspace {name} of the primary was just created again"
                        )));
                    }
                    Some(routes)
                } else {
                    None
                };
                // With more shards, batches would end at the shard limit, and could split small transactions.
                let created = create_standby(client, name, &settings, routes.as_deref(), SHARDS_MAX).await?;
                change(client, created, UpdateKeyspaceRequest { link: Some(link), ..settings.complete(name) }).await?
            }
        };
        if linked.is_redis_copy != source.is_redis_copy && role == LinkRole::Follows {
            let is_redis_copy = Some(source.is_redis_copy);
            let request = UpdateKeyspaceRequest { name: name.to_owned(), is_redis_copy, ..Default::default() };
            change(client, linked.identity(), request).await?;
        }
        Ok(self.follower(source, &linked))
    }

    /// Returns whether the standby cluster has a keyspace of this name that takes local writes.
    ///
    /// # Errors
    /// If that cluster does not respond.
    pub async fn has_local_keyspace(&self, name: &str) -> Result<bool> {
        let keyspaces = keyspaces(&self.target.client).await?;
        Ok(keyspaces.iter().any(|keyspace| keyspace.name == name && standby_link(keyspace).is_none()))
    }

    /// Returns the follower for a linked keyspace.
    pub(crate) fn follower(&self, source: &Keyspace, linked: &Keyspace) -> Follower {
        let link = linked.link.clone().unwrap_or_default();
        let from = (self.source.client.keyspace(&source.name), source.keyspace_id);
        let to = self.target.client.keyspace(&source.name);
        let mut follower = Follower::new(from, (&to, link.number), link.role() == LinkRole::Merges);
        follower.etcd_clusters =
            source.etcd.is_some().then(|| [self.source.client.clone(), self.target.client.clone()]);
        follower
    }

    /// Checks that linking an existing keyspace does not delete its keys by mistake.
    async fn check(&self, source: &Keyspace, target: &Keyspace, options: LinkOptions) -> Result<()> {
        let name = &target.name;
        if source.kind() != target.kind() {
            let why = format!("keyspace {name} is of a different kind (hash or range) than on the primary");
            return Err(MirrorError::refused(why, format!("kvctl keyspace delete {name} deletes it here")));
        }
        let known = target.link.clone().unwrap_or_default();
        let id = self.source.id().await?;
        if known.role() == LinkRole::TookOver {
            let why = format!("keyspace {name} has taken over from cluster {}", known.cluster_id);
            let advice = "if its data is not needed, remove it with kvctl keyspace delete, and replicate it again";
            return Err(MirrorError::refused(why, advice));
        }
        // Also with `overwrites`: that never deleted the local keys of a merging link, so an unchanged command must not
        // begin to.
        if options.merges && known.role() == LinkRole::Merges && holds_redis_rows(source) {
            let why =
                format!("keyspace {name} can no longer take both replicated and local writes: {NO_MERGED_DATABASE}");
            let advice = format!(
                "export the keys that only this cluster has, then run once with --only {name} and without --conflicts overwrite, which deletes them"
            );
            return Err(MirrorError::refused(why, advice));
        }
        if options.overwrites || standby_link(target).is_some() {
            return Ok(());
        }
        if is_linked(target, &[LinkRole::HandedOver], &id) {
            if is_linked(source, &[LinkRole::TookOver], &self.target.id().await?) {
                return Ok(());
            }
            let why = format!("keyspace {name} was handed over, and the source cluster has not taken over yet");
            return Err(MirrorError::NotYet(why));
        }
        let keys = user_keys(&self.target.client.keyspace(name)).keys_only().limit(2).stream();
        let keys: Vec<_> = keys.try_collect().await.doing(|| format!("check whether keyspace {name} is empty"))?;
        if keys.iter().any(|entry| entry.key != state::KEY) {
            let advice = "--overwrite replicates it anyway, and deletes the keys that only this cluster has";
            return Err(MirrorError::refused(format!("keyspace {name} is not empty"), advice));
        }
        Ok(())
    }

    /// Returns the follower with which to continue, since the keyspace's link may have been replaced, or the reason why
    /// replication has ended. A promotion is recognised even while the primary is down.
    ///
    /// # Errors
    /// If a cluster does not respond.
    pub async fn next_follower(&self, follower: &Follower) -> Result<ControlFlow<EndCause, Follower>> {
        let id = self.source.id().await?;
        let here = keyspaces(&self.target.client).await?.into_iter().find(|keyspace| keyspace.name == follower.name());
        let Some(linked) = here else { return Ok(ControlFlow::Break(EndCause::DeletedOnStandby)) };
        if !is_linked(&linked, &STANDBY_ROLES, &id) {
            let is_promoted = linked.link.as_ref().is_some_and(|link| link.role() == LinkRole::TookOver);
            return Ok(ControlFlow::Break(if is_promoted { EndCause::Promoted } else { EndCause::Unlinked }));
        }
        let there = keyspaces(&self.source.client).await?;
        let source = there.into_iter().find(|keyspace| keyspace.keyspace_id == follower.source_id());
        let Some(source) = source else { return Ok(ControlFlow::Break(EndCause::DeletedOnPrimary)) };
        let is_same = linked.link.as_ref().is_some_and(|link| link.number == follower.link());
        Ok(ControlFlow::Continue(if is_same { follower.clone() } else { self.follower(&source, &linked) }))
    }

    /// Like [`Pair::next_follower`], without the reason. Programs written against earlier releases call it.
    #[doc(hidden)]
    pub async fn successor(&self, follower: &Follower) -> Result<Option<Follower>> {
        Ok(self.next_follower(follower).await?.continue_value())
    }
}

fn is_same_link(known: &KeyspaceLink, asked: &KeyspaceLink) -> bool {
    known.cluster_id == asked.cluster_id && known.role == asked.role
}

async fn partition_encrypted(client: &Client, keyspaces: Vec<Keyspace>) -> Result<PrimaryKeyspaces> {
    let tenants = tenants_of(client, &keyspaces).await?;
    let is_encrypted =
        |keyspace: &Keyspace| tenants.iter().any(|tenant| tenant.tenant_id == keyspace.tenant_id && tenant.is_sealed);
    let (encrypted, keyspaces): (Vec<_>, Vec<_>) = keyspaces.into_iter().partition(is_encrypted);
    Ok(PrimaryKeyspaces { keyspaces, sealed: encrypted.into_iter().map(|keyspace| keyspace.name).collect() })
}
