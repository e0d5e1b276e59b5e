//! Role-based access control: the users, roles and API keys of one catalog version, indexed for per-request lookups.
//!
//! Not here: verifying credentials (`security::access`).

use std::collections::BTreeMap;
use std::sync::Arc;

use aws_lc_rs::digest;
use kv_proto::pb::access::v1::{Grant, Key, Role, SecurityMode, User};

use super::rights::{Permissions, VERBS};

/// Name of the built-in role that has all permissions.
pub const ADMIN: &str = "admin";

/// Set in the id of a subject that has its roles from an identity provider. The ids of the catalog's users count up
/// from 1.
const EXTERNAL_ID_BIT: u64 = 1 << 63;

/// A user together with its effective permissions.
#[derive(Clone, Debug, PartialEq)]
pub struct Principal {
    /// The user's catalog record.
    pub user: User,
    /// The union of the permissions of the user's roles.
    pub rights: Permissions,
    /// Mixed into the user's client ids, so that another user who learns an id cannot write under it.
    pub mask: [u8; 16],
}

impl Principal {
    fn new(user: User, rights: Permissions) -> Self {
        let digest = digest::digest(&digest::SHA256, &user.user_id.to_be_bytes());
        let mut mask = [0; 16];
        mask.iter_mut().zip(digest.as_ref()).for_each(|(mask, byte)| *mask = *byte);
        Self { user, rights, mask }
    }

    /// Returns the principal for an external user to whom an identity provider assigns the roles `names`.
    #[must_use]
    pub fn named(name: &str, names: &[String], access: &Access) -> Self {
        let digest = digest::digest(&digest::SHA256, name.as_bytes());
        let user_id =
            digest.as_ref().first_chunk().map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes) | EXTERNAL_ID_BIT);
        let roles: Vec<String> = names.iter().filter(|name| access.roles.contains_key(*name)).cloned().collect();
        let rights = Permissions::of(roles.iter().filter_map(|role| access.roles.get(role)).flatten());
        Self::new(User { name: name.to_owned(), roles, user_id, ..User::default() }, rights)
    }

    /// Whether its roles come from an identity provider. It is then none of the catalog's users, whatever its name.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.user.user_id & EXTERNAL_ID_BIT != 0
    }
}

/// The cluster's users, roles and API keys, and whether authentication is required.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Access {
    /// UNSPECIFIED before any catalog is known.
    pub mode: SecurityMode,
    /// Grants by role name.
    roles: BTreeMap<String, Vec<Grant>>,
    users: BTreeMap<u64, Arc<Principal>>,
    by_name: BTreeMap<String, u64>,
    /// User id by API key id.
    by_key: BTreeMap<String, u64>,
    has_rate_limits: bool,
}

/// Returns the built-in [`ADMIN`] role.
#[must_use]
pub fn admin_role() -> Role {
    let all = Grant { verbs: VERBS.map(i32::from).into(), keyspace_id: 0, prefix: Default::default() };
    Role { name: ADMIN.to_owned(), grants: vec![all], role_id: 0 }
}

/// Returns the version for the password that `user` has just been given.
///
/// A login token of 0.1.1 names only a user id and a password version. Ids recur in a restored cluster, so versions must
/// not: each step is a digest of the cluster and the salted hash, and exceeds any version that counts up from 1.
#[must_use]
pub fn next_password_version(user: &User, cluster_id: &str) -> u64 {
    let digest = digest::digest(&digest::SHA256, format!("{cluster_id} {}", user.password_hash).as_bytes());
    let step = digest.as_ref().first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    user.password_version + (1 << u32::BITS) + u64::from(step)
}

impl Access {
    /// Builds the index from catalog records.
    #[must_use]
    pub fn new(mode: SecurityMode, users: &[User], roles: &[Role]) -> Self {
        let roles = roles.iter().cloned().chain([admin_role()]).map(|role| (role.name, role.grants));
        let roles: BTreeMap<String, Vec<Grant>> = roles.collect();
        let principal = |user: &User| {
            let rights = Permissions::of(user.roles.iter().filter_map(|role| roles.get(role)).flatten());
            Arc::new(Principal::new(user.clone(), rights))
        };
        let is_limited =
            |user: &User| user.operations_per_second > 0 || user.keys.iter().any(|key| key.operations_per_second > 0);
        Self {
            mode,
            users: users.iter().map(|user| (user.user_id, principal(user))).collect(),
            by_name: users.iter().map(|user| (user.name.clone(), user.user_id)).collect(),
            by_key: users
                .iter()
                .flat_map(|user| user.keys.iter().map(|key| (key.key_id.clone(), user.user_id)))
                .collect(),
            has_rate_limits: users.iter().any(is_limited),
            roles,
        }
    }

    /// Whether clients must authenticate.
    #[must_use]
    #[inline]
    pub fn is_required(&self) -> bool {
        self.mode == SecurityMode::Required
    }

    /// Whether any user or API key has a rate limit.
    #[must_use]
    #[inline]
    pub fn has_rate_limits(&self) -> bool {
        self.has_rate_limits
    }

    /// Looks up a user by id.
    #[must_use]
    #[inline]
    pub fn user(&self, id: u64) -> Option<&Arc<Principal>> {
        self.users.get(&id)
    }

    /// Looks up a user by name.
    #[must_use]
    pub fn user_by_name(&self, name: &str) -> Option<&Arc<Principal>> {
        self.user(*self.by_name.get(name)?)
    }

    /// How the audit log names a user. An external one is marked if it could be mistaken for the catalog's user of that
    /// name.
    #[must_use]
    pub fn audit_name(&self, name: &str, is_external: bool) -> String {
        if is_external && self.by_name.contains_key(name) {
            format!("external user {name}")
        } else {
            format!("user {name}")
        }
    }

    /// Looks up an API key and its user.
    #[must_use]
    #[inline]
    pub fn key(&self, key_id: &str) -> Option<(&Arc<Principal>, &Key)> {
        let principal = self.user(*self.by_key.get(key_id)?)?;
        Some((principal, principal.user.keys.iter().find(|key| key.key_id == key_id)?))
    }
}
