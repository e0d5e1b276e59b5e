//! Backs up and restores roles, tenants, and users with the hashes of their passwords and API keys.
//!
//! Grants refer to keyspaces by ID. A restored grant applies to the original keyspace, or to the etcd keyspace that has
//! replaced it, if that exists, and otherwise to its restored copy, under whatever name. A user's etcd keyspace follows
//! in the same way.
//!
//! Invariants: a grant is never transferred to an unrelated keyspace.
//!
//! Not here: the encryption keys of tenants, which no backup contains.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_client::latest::access::{
    CreateKeyRequest, DeleteKeyRequest, ExportUsersRequest, Grant, ListRolesRequest, ListTenantsRequest,
    ListUsersRequest, NamedGrant, Role, SaveRoleRequest, SaveRoleResponse, SaveUserRequest, Tenant, UpdateKeyRequest,
    User,
};
use kv_client::latest::admin::{Keyspace, KeyspaceState, ListKeyspacesRequest};
use kv_client::latest::{Latest, is_refused_repeat};
use kv_client::{Admin, Client};
use kv_proto::levels::USER_ETCD_KEYSPACES;
use kv_proto::timestamp::now_ms;
use prost::Message;

use crate::catalog_edits;
use crate::error::{BackupError, ErrorContext as _, Result};
use crate::listing::file;
use crate::manifest::{KeyspaceBackup, Manifest};
use crate::target::Target;

/// The file's name in a backup.
const USERS: &str = "users";

/// The role that every cluster has.
const ADMIN: &str = "admin";

/// The access control data of a backup.
#[derive(Clone, PartialEq, Message)]
pub struct Users {
    /// The users, with their password and API key hashes.
    #[prost(message, repeated, tag = "1")]
    pub users: Vec<User>,
    /// The roles, except the built-in admin role.
    #[prost(message, repeated, tag = "2")]
    pub roles: Vec<Role>,
    /// The tenants, without their encryption keys.
    #[prost(message, repeated, tag = "3")]
    pub tenants: Vec<Tenant>,
    /// The keyspaces at the time of the backup, for their names and tenants.
    #[prost(message, repeated, tag = "4")]
    pub keyspaces: Vec<Keyspace>,
    /// The ID of the cluster that was backed up.
    #[prost(string, tag = "5")]
    pub cluster_id: String,
}

/// The result of restoring users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredUsers {
    /// The names of the restored users.
    pub users: Vec<String>,
    /// The names of the restored roles.
    pub roles: Vec<String>,
    /// The users and roles that already existed and were left unchanged.
    pub kept: Vec<String>,
    /// The grants, as role and keyspace names, that were dropped because the keyspace was not restored.
    pub without: Vec<(String, String)>,
}

#[doc(hidden)]
pub use self::RestoredUsers as Returned;

impl Users {
    pub(crate) async fn collect(client: &Client) -> Result<Self> {
        let admin = client.admin().latest();
        let users = admin.export_users(ExportUsersRequest {}).await.doing(|| "read users".to_owned())?.users;
        let tenants = admin.list_tenants(ListTenantsRequest {}).await.doing(|| "read tenants".to_owned())?.tenants;
        Ok(Self {
            users,
            roles: roles(&admin).await?,
            tenants: tenants.into_iter().filter_map(|listing| listing.tenant).collect(),
            keyspaces: keyspaces(&admin).await?,
            cluster_id: client.cluster_id().unwrap_or_default().to_owned(),
        })
    }

    /// Writes the file and returns its checksum for the manifest.
    pub(crate) async fn write(&self, target: &Target, id: &str) -> Result<u32> {
        let bytes = Bytes::from(self.encode_to_vec());
        let checksum = crc32c::crc32c(&bytes);
        target.write(&file(id, USERS), bytes).await?;
        Ok(checksum)
    }

    /// Reads the access control data of a backup.
    ///
    /// # Errors
    /// If the backup has none, or the file is damaged.
    pub async fn read(target: &Target, manifest: &Manifest) -> Result<Self> {
        let name = file(&manifest.id, USERS);
        let checksum = manifest.users.ok_or_else(|| {
            let why = format!("backup {} has no users", manifest.id);
            BackupError::refused(why, "choose a backup that `kvctl backup create --users` made, with --backup")
        })?;
        let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
        let bytes = target.read_if_there(&name).await?.ok_or_else(|| damaged("is missing"))?;
        if crc32c::crc32c(&bytes) != checksum {
            return Err(damaged("is corrupt: its checksum is wrong"));
        }
        Self::decode(bytes).map_err(|_| damaged("cannot be read"))
    }

    /// Returns the record of a backed-up keyspace, or of the etcd keyspace that it has replaced since.
    pub(crate) fn record_of(&self, backup: &KeyspaceBackup) -> Option<&Keyspace> {
        let mut keyspaces = self.keyspaces.iter().filter(|keyspace| !keyspace.is_staging());
        keyspaces.find(|keyspace| backup.is_same_keyspace(keyspace.keyspace_id, keyspace.store_id()))
    }

    /// Returns the name of the tenant that owned a keyspace, unless it was erased.
    pub(crate) fn tenant_of(&self, backup: &KeyspaceBackup) -> Option<&str> {
        let keyspace = self.record_of(backup)?;
        let tenant = self.tenants.iter().find(|tenant| tenant.tenant_id == keyspace.tenant_id && !tenant.is_erased);
        tenant.map(|tenant| tenant.name.as_str())
    }

    /// Refuses a cluster that cannot store the users' etcd keyspaces. A node of an earlier release would drop them.
    fn check_level(&self, level: u32) -> Result<()> {
        let with_keyspace = self.users.iter().find(|user| !user.etcd_keyspace.is_empty());
        let Some(user) = with_keyspace.filter(|_| level < USER_ETCD_KEYSPACES) else { return Ok(()) };
        let why = format!("the etcd keyspace of user {} requires feature level {USER_ETCD_KEYSPACES}", user.name);
        Err(BackupError::refused(why, "upgrade every node and run `kvctl upgrade finish`, or omit --users"))
    }

    /// Returns the current name of a user's etcd keyspace. One that was not restored keeps its name, so that the user's
    /// clients do not reach the default keyspace instead.
    fn etcd_keyspace(&self, user: &User, names: &BTreeMap<u32, String>) -> String {
        let mut originals = self.keyspaces.iter().filter(|keyspace| keyspace.name == user.etcd_keyspace);
        originals.find_map(|keyspace| names.get(&keyspace.keyspace_id)).unwrap_or(&user.etcd_keyspace).clone()
    }

    /// Restores the tenants, which must exist before their keyspaces. A recreated encrypted tenant gets new keys, since
    /// backups contain none.
    pub(crate) async fn restore_tenants(&self, client: &Client, overwrite: bool) -> Result<()> {
        let admin = client.admin().latest();
        let listed = admin.list_tenants(ListTenantsRequest {}).await.doing(|| "read tenants".to_owned())?;
        self.check_level(listed.feature_level)?;
        let existing: Vec<_> = listed.tenants.into_iter().filter_map(|listing| listing.tenant).collect();
        for tenant in self.tenants.iter().filter(|tenant| !tenant.is_erased) {
            let known = existing.iter().find(|known| known.name == tenant.name);
            if known.is_some_and(|known| !overwrite || known.is_erased) {
                continue;
            }
            let request = if known.is_some() { tenant.update_request() } else { tenant.create_request() };
            let saved = catalog_edits::create(|| admin.save_tenant(request.clone())).await;
            saved.doing(|| format!("restore tenant {}", tenant.name))?;
        }
        Ok(())
    }

    /// Restores roles and users, after the keyspaces. `restored` maps the old names of restored keyspaces to their new
    /// names. Existing roles and users are kept unless `overwrite` is set.
    ///
    /// # Errors
    /// If the cluster fails. Another call with `overwrite` completes the restore.
    pub async fn restore(
        &self,
        client: &Client,
        restored: &BTreeMap<String, String>,
        overwrite: bool,
    ) -> Result<RestoredUsers> {
        let admin = client.admin().latest();
        let now = keyspaces(&admin).await?;
        let is_same = client.cluster_id() == Some(&self.cluster_id);
        let names = current_names(&self.keyspaces, restored, if is_same { &now } else { &[] });
        let existing = roles(&admin).await?;
        let mut result = RestoredUsers::default();
        for role in &self.roles {
            let known = existing.iter().find(|known| known.name == role.name);
            if known.is_some() && !overwrite {
                result.kept.push(format!("role {}", role.name));
                continue;
            }
            let (add, lost) = named(&role.grants, &names);
            let lost = lost.into_iter().map(|id| (role.name.clone(), keyspace_name(&self.keyspaces, id)));
            result.without.extend(lost);
            let now: BTreeMap<_, _> =
                now.iter().map(|keyspace| (keyspace.keyspace_id, keyspace.name.clone())).collect();
            let remove = known.map(|known| named(&known.grants, &now).0).unwrap_or_default();
            let request = SaveRoleRequest { name: role.name.clone(), create: known.is_none(), add, remove };
            let saved = save_role(|request| admin.save_role(request), request, &now).await;
            saved.doing(|| format!("restore role {}", role.name))?;
            result.roles.push(role.name.clone());
        }
        let existing = admin.list_users(ListUsersRequest {}).await.doing(|| "read users".to_owned())?.users;
        for user in &self.users {
            let known = existing.iter().find(|known| known.name == user.name);
            if known.is_some() && !overwrite {
                result.kept.push(format!("user {}", user.name));
                continue;
            }
            self.restore_user(&admin, user, known, &names).await?;
            result.users.push(user.name.clone());
        }
        Ok(result)
    }

    async fn restore_user(
        &self,
        admin: &Admin<Latest>,
        user: &User,
        known: Option<&User>,
        names: &BTreeMap<u32, String>,
    ) -> Result<()> {
        let doing = || format!("restore user {}", user.name);
        let tenant = self.tenants.iter().find(|tenant| tenant.tenant_id == user.tenant_id && !tenant.is_erased);
        let mut surplus = known.map(|known| known.roles.clone()).unwrap_or_default();
        surplus.retain(|role| !user.roles.contains(role));
        let request = SaveUserRequest {
            name: user.name.clone(),
            create: known.is_none(),
            password_hash: user.password_hash.clone(),
            clear_password: user.password_hash.is_empty(),
            add_roles: user.roles.clone(),
            remove_roles: surplus,
            tenant: Some(tenant.map(|tenant| tenant.name.clone()).unwrap_or_default()),
            operations_per_second: Some(user.operations_per_second),
            etcd_keyspace: Some(self.etcd_keyspace(user, names)),
            ..SaveUserRequest::default()
        };
        catalog_edits::create(|| admin.save_user(request.clone())).await.doing(doing)?;
        let has = |user: &User, id: &str| user.keys.iter().any(|key| key.key_id == id);
        for key in known.iter().flat_map(|known| &known.keys).filter(|key| !has(user, &key.key_id)) {
            let request = DeleteKeyRequest { key_id: key.key_id.clone() };
            catalog_edits::delete(|| admin.delete_key(request.clone())).await.doing(doing)?;
        }
        let now_ms = now_ms();
        for key in &user.keys {
            let is_over = key.expires_ms != 0 && key.expires_ms <= now_ms;
            let existing = known.and_then(|known| known.keys.iter().find(|other| other.key_id == key.key_id));
            if existing.is_some_and(|existing| existing.operations_per_second != key.operations_per_second) {
                let operations_per_second = Some(key.operations_per_second);
                let request = UpdateKeyRequest { key_id: key.key_id.clone(), operations_per_second };
                catalog_edits::update(|| admin.update_key(request.clone())).await.doing(doing)?;
            }
            if is_over || existing.is_some() {
                continue;
            }
            let request = CreateKeyRequest {
                user: user.name.clone(),
                note: key.note.clone(),
                valid_seconds: key.expires_ms.saturating_sub(now_ms).div_ceil(1000),
                key_id: key.key_id.clone(),
                hash: key.hash.clone(),
                operations_per_second: key.operations_per_second,
            };
            catalog_edits::create(|| admin.create_key(request.clone())).await.doing(doing)?;
        }
        Ok(())
    }
}

/// Creates a role or replaces its grants. The cluster refuses to remove a grant twice, so after a lost response the
/// grants to remove are read again. `names` has the current names of the keyspaces.
async fn save_role<F: Future<Output = kv_client::Result<SaveRoleResponse>>>(
    send: impl Fn(SaveRoleRequest) -> F,
    request: SaveRoleRequest,
    names: &BTreeMap<u32, String>,
) -> kv_client::Result<()> {
    let saved = catalog_edits::create(|| send(request.clone())).await;
    if request.remove.is_empty() || !saved.as_ref().is_err_and(is_refused_repeat) {
        return saved.map(drop);
    }
    // An empty edit returns the role from the catalog's leader. A list may lag.
    let unchanged = SaveRoleRequest { name: request.name.clone(), ..SaveRoleRequest::default() };
    let current = catalog_edits::update(|| send(unchanged.clone())).await?.role.unwrap_or_default();
    let request = SaveRoleRequest { remove: named(&current.grants, names).0, ..request };
    catalog_edits::update(|| send(request.clone())).await.map(drop)
}

async fn roles(admin: &Admin<Latest>) -> Result<Vec<Role>> {
    let mut roles = admin.list_roles(ListRolesRequest {}).await.doing(|| "read roles".to_owned())?.roles;
    roles.retain(|role| role.name != ADMIN);
    Ok(roles)
}

async fn keyspaces(admin: &Admin<Latest>) -> Result<Vec<Keyspace>> {
    let listed = admin.list_keyspaces(ListKeyspacesRequest {}).await.doing(|| "list keyspaces".to_owned())?.keyspaces;
    Ok(listed.into_iter().filter_map(|listing| listing.keyspace).collect())
}

fn keyspace_name(keyspaces: &[Keyspace], id: u32) -> String {
    let found = keyspaces.iter().find(|keyspace| keyspace.keyspace_id == id);
    found.map_or_else(|| id.to_string(), |keyspace| keyspace.name.clone())
}

/// Maps the keyspace IDs of the backup to current names. `same` lists the current keyspaces if this is the original
/// cluster.
fn current_names(then: &[Keyspace], restored: &BTreeMap<String, String>, same: &[Keyspace]) -> BTreeMap<u32, String> {
    let restored = then.iter().filter_map(|old| Some((old.keyspace_id, restored.get(&old.name)?.clone())));
    let same = same.iter().filter(|keyspace| keyspace.state() != KeyspaceState::Deleting);
    let successors = then.iter().filter(|old| !old.is_staging()).filter_map(|old| {
        let successor = same.clone().find(|now| now.store_id() == old.store_id() && now.name == old.name)?;
        Some((old.keyspace_id, successor.name.clone()))
    });
    let unchanged = same.clone().map(|keyspace| (keyspace.keyspace_id, keyspace.name.clone()));
    restored.chain(unchanged).chain(successors).collect()
}

/// Converts grants from keyspace IDs to names. Also returns the IDs that have no name.
fn named(grants: &[Grant], names: &BTreeMap<u32, String>) -> (Vec<NamedGrant>, BTreeSet<u32>) {
    let mut known = Vec::new();
    let mut lost = BTreeSet::new();
    for Grant { verbs, keyspace_id, prefix } in grants {
        let keyspace = if *keyspace_id == 0 { Some(String::new()) } else { names.get(keyspace_id).cloned() };
        match keyspace {
            Some(keyspace) => known.push(NamedGrant { verbs: verbs.clone(), keyspace, prefix: prefix.clone() }),
            None => _ = lost.insert(*keyspace_id),
        }
    }
    (known, lost)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use kv_client::{Outcome, ServiceError};

    use super::*;

    fn keyspace(keyspace_id: u32, name: &str) -> Keyspace {
        Keyspace { keyspace_id, name: name.into(), ..Keyspace::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn the_grants_of_a_role_are_replaced_although_a_response_is_lost() {
        let grants = |prefix: &'static str| vec![Grant { verbs: vec![1], keyspace_id: 0, prefix: prefix.into() }];
        let names = BTreeMap::new();
        let old = named(&grants("old/"), &names).0;
        let new = named(&grants("new/"), &names).0;
        let sent = RefCell::new(Vec::new());
        let send = |request: SaveRoleRequest| {
            let result = if request.remove == old {
                let outcome = if sent.borrow().is_empty() { Outcome::Unknown } else { Outcome::NotApplied };
                let error = ServiceError::Refused { why: "no such grant".to_owned(), force: String::new() };
                Err(kv_client::Error::Service { error, outcome, attempts: 1 })
            } else {
                let role = Some(Role { grants: grants("new/"), ..Role::default() });
                Ok(SaveRoleResponse { role, ..SaveRoleResponse::default() })
            };
            sent.borrow_mut().push(request);
            std::future::ready(result)
        };
        let request = SaveRoleRequest { name: "app".into(), create: false, add: new.clone(), remove: old.clone() };
        assert_eq!(save_role(send, request.clone(), &names).await, Ok(()));
        assert_eq!(sent.take().pop(), Some(SaveRoleRequest { remove: new, ..request }));
    }

    #[test]
    fn a_grant_follows_its_keyspace_and_never_its_name() {
        let then = [keyspace(2, "default"), keyspace(5, "orders"), keyspace(6, "gone")];
        let restored = BTreeMap::from([("orders".to_owned(), "before".to_owned())]);
        let grant = |keyspace_id| Grant { verbs: vec![1], keyspace_id, ..Grant::default() };
        let grants = [0, 2, 5, 6].map(grant);
        let names = |same: &[Keyspace]| {
            let (known, lost) = named(&grants, &current_names(&then, &restored, same));
            (known.into_iter().map(|grant| grant.keyspace).collect::<Vec<_>>().join(","), lost)
        };
        // Another cluster has a keyspace of each name too, which are none of these.
        assert_eq!(names(&[]), (",before".to_owned(), BTreeSet::from([2, 6])));
        // In their own, they are still there, one under another name, and one was made anew.
        let same = [keyspace(2, "default"), keyspace(5, "orders"), keyspace(9, "gone")];
        assert_eq!(names(&same), (",default,orders".to_owned(), BTreeSet::from([6])));
    }
}
