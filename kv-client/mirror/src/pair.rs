//! Two clusters, and which keyspaces of the one follow those of the other.
//!
//! Invariants: a keyspace that has keys begins to follow only if somebody says so, or if it was handed over to the other cluster: its own keys are
//! lost by that. Never do two follow each other.
//!
//! Not here: bringing the changes (follower).

use futures::TryStreamExt as _;
use kv_backup::keyspaces::tenants_of;
use kv_backup::manifest::Settings;
use kv_backup::redis_values::user_keys;
use kv_backup::restore::create;
use kv_client::Client;
use kv_client::latest::admin::{Keyspace, KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::redis_rows::database;

use crate::error::{Doing as _, MirrorError, Result};
use crate::follower::Follower;
use crate::state;

/// Why [`Terms::merges`] does not apply to a Redis database.
pub const NO_MERGED_DATABASE: &str =
    "it is a Redis database, and writes in both clusters would mix the pages of its values";

/// A cluster, and where it is, for people.
#[derive(Clone, Debug)]
pub struct Site {
    /// Talks to it.
    pub client: Client,
    /// Its endpoints.
    pub address: String,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Pair {
    /// Whose keyspaces are followed.
    pub source: Site,
    /// Whose keyspaces follow.
    pub target: Site,
}

/// How keyspaces begin to follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Terms {
    /// The target takes writes of others, too, unless it is a Redis database.
    pub merges: bool,
    /// Also keyspaces that have keys of their own, which are lost.
    pub overwrites: bool,
}

/// Keyspaces of a source that can be followed.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// These.
    pub keyspaces: Vec<Keyspace>,
    /// And the names of those that cannot, since their values are sealed: whoever reads them is given these open, and so they would lie in the other
    /// cluster.
    pub sealed: Vec<String>,
}

/// Keyspaces that can be read and written, without that of the catalog.
pub(crate) async fn keyspaces(client: &Client) -> Result<Vec<Keyspace>> {
    let mut keyspaces = kv_backup::keyspaces::serving(client).await?;
    keyspaces.retain(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    Ok(keyspaces)
}

/// How those are tied that follow.
pub(crate) const COPIES: [LinkRole; 2] = [LinkRole::Follows, LinkRole::Merges];

/// Whether it follows the one of another cluster.
pub(crate) fn copies(keyspace: &Keyspace) -> Option<&KeyspaceLink> {
    keyspace.link.as_ref().filter(|link| COPIES.contains(&link.role()))
}

/// Whether it is tied in this way to the one of the cluster with this id.
pub(crate) fn is_tied(keyspace: &Keyspace, roles: &[LinkRole], id: &str) -> bool {
    keyspace.link.as_ref().is_some_and(|link| roles.contains(&link.role()) && link.cluster_id == id)
}

/// Changes how a keyspace is tied to another cluster's.
pub(crate) async fn tie(client: &Client, name: &str, link: KeyspaceLink) -> Result<Keyspace> {
    let name = name.to_owned();
    change(client, UpdateKeyspaceRequest { name, link: Some(link), ..UpdateKeyspaceRequest::default() }).await
}

async fn change(client: &Client, request: UpdateKeyspaceRequest) -> Result<Keyspace> {
    let name = request.name.clone();
    let changed = client.admin().latest().update_keyspace(request).await;
    Ok(changed.doing(|| format!("change keyspace {name}"))?.keyspace.unwrap_or_default())
}

impl Site {
    /// The cluster's id; asks for it if it is not known yet.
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
    /// The keyspaces of the source that can be followed: those that are named, or all.
    ///
    /// # Errors
    /// If one that is named is not there or has sealed values, or if a cluster does not answer.
    pub async fn followed(&self, only: &[String]) -> Result<Found> {
        if self.source.id().await? == self.target.id().await? {
            return Err(MirrorError::refused("both are the same cluster", "--from names the one that is followed"));
        }
        let mut found = keyspaces(&self.source.client).await?;
        if let Some(name) = only.iter().find(|name| !found.iter().any(|keyspace| keyspace.name == **name)) {
            return Err(MirrorError::refused(format!("the source has no keyspace {name:?}"), ""));
        }
        found.retain(|keyspace| only.is_empty() || only.contains(&keyspace.name));
        let found = without_sealed(&self.source.client, found).await?;
        match found.sealed.first().filter(|_| !only.is_empty()) {
            Some(name) => {
                let why = format!("the values of keyspace {name} are sealed, and would not be in the other cluster");
                Err(MirrorError::refused(why, "--only names the keyspaces that follow; backups keep sealed ones"))
            }
            None => Ok(found),
        }
    }

    /// Has the keyspace of the same name follow, which is created if it is not there.
    ///
    /// # Errors
    /// If it has keys of its own, follows another cluster, or has taken over; or if a cluster does not answer.
    pub async fn follow(&self, source: &Keyspace, terms: Terms) -> Result<Follower> {
        let client = &self.target.client;
        let name = source.name.as_str();
        if is_tied(source, &COPIES, &self.target.id().await?) {
            let why =
                format!("keyspace {name} of the source follows the one of this cluster, which has to hand over first");
            return Err(MirrorError::NotYet(why));
        }
        let role = if terms.merges && database(name).is_none() { LinkRole::Merges } else { LinkRole::Follows };
        let link = self.source.link(role).await?;
        let found = keyspaces(client).await?.into_iter().find(|keyspace| keyspace.name == name);
        let tied = match found {
            Some(found) if copies(&found).is_some_and(|known| is_tied_so(known, &link)) => found,
            Some(found) => {
                self.check(source, &found, terms).await?;
                tie(client, name, link).await?
            }
            None => {
                let settings = Settings::of(source);
                create(client, (name, ""), &settings).await?;
                change(client, UpdateKeyspaceRequest { link: Some(link), ..settings.complete(name) }).await?
            }
        };
        Ok(self.follower(source, &tied))
    }

    /// Brings a keyspace that follows what changes.
    pub(crate) fn follower(&self, source: &Keyspace, tied: &Keyspace) -> Follower {
        let link = tied.link.clone().unwrap_or_default();
        let from = (self.source.client.keyspace(&source.name), source.keyspace_id);
        let to = self.target.client.keyspace(&source.name);
        Follower::new(from, (&to, link.number), link.role() == LinkRole::Merges)
    }

    /// Refuses to have a keyspace lose its keys by mistake.
    async fn check(&self, source: &Keyspace, target: &Keyspace, terms: Terms) -> Result<()> {
        let name = &target.name;
        if source.kind() != target.kind() {
            let why = format!("keyspace {name} orders its keys in another way than the one of the source");
            return Err(MirrorError::refused(why, format!("kvctl keyspace delete {name} deletes it here")));
        }
        let known = target.link.clone().unwrap_or_default();
        let id = self.source.id().await?;
        if known.role() == LinkRole::TookOver {
            let why = format!("keyspace {name} has taken over from cluster {}", known.cluster_id);
            let advice = "if what it has is not needed, kvctl keyspace delete deletes it, and it can follow anew";
            return Err(MirrorError::refused(why, advice));
        }
        // Also with `overwrites`: that never deleted the local keys of a merging link, so an unchanged command must not begin to.
        if terms.merges && known.role() == LinkRole::Merges && database(name).is_some() {
            let why =
                format!("keyspace {name} can no longer take both replicated and local writes: {NO_MERGED_DATABASE}");
            let advice = format!(
                "export the keys that only this cluster has, then run once with --only {name} and without --conflicts overwrite, which deletes them"
            );
            return Err(MirrorError::refused(why, advice));
        }
        if terms.overwrites || copies(target).is_some() {
            return Ok(());
        }
        if is_tied(target, &[LinkRole::HandedOver], &id) {
            if is_tied(source, &[LinkRole::TookOver], &self.target.id().await?) {
                return Ok(());
            }
            let why = format!("keyspace {name} was handed over, and the one of the source has not taken over yet");
            return Err(MirrorError::NotYet(why));
        }
        let keys = user_keys(&self.target.client.keyspace(name)).keys_only().limit(2).stream();
        let keys: Vec<_> = keys.try_collect().await.doing(|| format!("look into keyspace {name}"))?;
        if keys.iter().any(|entry| entry.key != state::KEY) {
            let advice = "--overwrite has it follow all the same: what only this cluster has is lost then";
            return Err(MirrorError::refused(format!("keyspace {name} has keys already"), advice));
        }
        Ok(())
    }

    /// Who goes on bringing the changes of a keyspace: its link may have been replaced. None if it does not follow any more, or if the one that it
    /// followed is gone.
    ///
    /// # Errors
    /// If a cluster does not answer.
    pub async fn successor(&self, follower: &Follower) -> Result<Option<Follower>> {
        let id = self.source.id().await?;
        let here = keyspaces(&self.target.client).await?.into_iter().find(|keyspace| keyspace.name == follower.name());
        let Some(tied) = here.filter(|here| is_tied(here, &COPIES, &id)) else { return Ok(None) };
        let there = keyspaces(&self.source.client).await?;
        let source = there.into_iter().find(|keyspace| keyspace.keyspace_id == follower.source_id());
        let is_same = tied.link.as_ref().is_some_and(|link| link.number == follower.link());
        Ok(source.map(|source| if is_same { follower.clone() } else { self.follower(&source, &tied) }))
    }
}

fn is_tied_so(known: &KeyspaceLink, asked: &KeyspaceLink) -> bool {
    known.cluster_id == asked.cluster_id && known.role == asked.role
}

async fn without_sealed(client: &Client, keyspaces: Vec<Keyspace>) -> Result<Found> {
    let tenants = tenants_of(client, &keyspaces).await?;
    let is_sealed =
        |keyspace: &Keyspace| tenants.iter().any(|tenant| tenant.tenant_id == keyspace.tenant_id && tenant.is_sealed);
    let (sealed, keyspaces): (Vec<_>, Vec<_>) = keyspaces.into_iter().partition(is_sealed);
    Ok(Found { keyspaces, sealed: sealed.into_iter().map(|keyspace| keyspace.name).collect() })
}
