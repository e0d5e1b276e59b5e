//! Catalog edits for users, roles and API keys, and for enabling or disabling authentication.
//!
//! Not here: hashing passwords and generating API keys. Requests arrive with the hashes.

use kv_node_base::refusals::refused;
use kv_node_catalog::access::{ADMIN, next_password_version};
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_proto::errors::{ServiceError, Violation};
use kv_proto::levels::{CALLER_RATE_LIMITS, USER_ETCD_KEYSPACES};
use kv_proto::limits::USER_NAME_BYTES_MAX;
use kv_proto::pb::access::v1::{
    CreateKeyRequest, Grant, Key, NamedGrant, Role, SaveRoleRequest, SaveUserRequest, SecurityMode, UpdateKeyRequest,
    User, Verb,
};
use kv_proto::pb::admin::v1::KeyspaceState;
use kv_proto::redis_rows;

use super::named_records::{exists, missing, next_id, ready};
use super::{check_level, keyspace_name_error, levels, tenants};

/// Maximum number of API keys per user. More applications need more users.
const KEYS_MAX: usize = 64;

/// Maximum length of an API key's note.
const NOTE_BYTES_MAX: usize = 256;

/// Maximum number of users, and of roles: every node holds them in memory.
const PRINCIPALS_MAX: usize = 10_000;

/// Creates or updates a user.
pub fn save_user(records: &Records, request: &SaveUserRequest) -> Result<(Change, User), ServiceError> {
    let mut cluster = ready(records)?;
    let (level, _) = levels::of_cluster(&cluster);
    let mut change = Change::default();
    let known = records.users.values().find(|user| user.name == request.name);
    let mut user = match known {
        Some(_) if request.create => return Err(exists("user", &request.name)),
        Some(user) => user.clone(),
        None if !request.create => return Err(missing("user", &request.name)),
        None => {
            check_principal_name(&request.name)?;
            check_room(records.users.len(), "users")?;
            let user = User { name: request.name.clone(), user_id: next_id(&mut cluster), ..User::default() };
            change.put(Record::Cluster(cluster));
            user
        }
    };
    if !request.password_hash.is_empty() {
        user.password_hash.clone_from(&request.password_hash);
        user.password_version = next_password_version(&user, &ready(records)?.cluster_id);
    } else if request.clear_password && !user.password_hash.is_empty() {
        user.password_hash.clear();
        user.password_version += 1;
    }
    for name in &request.add_roles {
        if name != ADMIN && !records.roles.values().any(|role| role.name == *name) {
            return Err(missing("role", name));
        }
        if !user.roles.contains(name) {
            user.roles.push(name.clone());
        }
    }
    user.roles.retain(|name| !request.remove_roles.contains(name));
    if let Some(name) = &request.tenant {
        user.tenant_id = if name.is_empty() { 0 } else { tenants::by_name(records, name)?.tenant_id };
    }
    if let Some(limit) = request.operations_per_second {
        check_rate_limit(level, limit)?;
        user.operations_per_second = limit;
    }
    if let Some(name) = request.etcd_keyspace.as_ref().filter(|name| **name != user.etcd_keyspace) {
        check_etcd_keyspace_level(level, name)?;
        check_etcd_keyspace(records, name)?;
        user.etcd_keyspace.clone_from(name);
    }
    if known != Some(&user) {
        change.put(Record::User(user.clone()));
    }
    Ok((change, user))
}

/// Deletes a user and its API keys.
pub fn delete_user(records: &Records, name: &str) -> Result<Change, ServiceError> {
    ready(records)?;
    let user = records.users.values().find(|user| user.name == name).ok_or_else(|| missing("user", name))?;
    let mut change = Change::default();
    change.delete(RecordKey::User(user.user_id));
    Ok(change)
}

/// Creates or updates a role.
pub fn save_role(records: &Records, request: &SaveRoleRequest) -> Result<(Change, Role), ServiceError> {
    let mut cluster = ready(records)?;
    let mut change = Change::default();
    if request.name == ADMIN {
        return Err(refused(format!(
            "the built-in role {ADMIN} has all permissions and cannot be changed: create another role"
        )));
    }
    let known = records.roles.values().find(|role| role.name == request.name);
    let mut role = match known {
        Some(_) if request.create => return Err(exists("role", &request.name)),
        Some(role) => role.clone(),
        None if !request.create => return Err(missing("role", &request.name)),
        None => {
            check_principal_name(&request.name)?;
            check_room(records.roles.len(), "roles")?;
            let role = Role { name: request.name.clone(), role_id: next_id(&mut cluster), ..Role::default() };
            change.put(Record::Cluster(cluster));
            role
        }
    };
    for named in &request.remove {
        if let Some(id) = deleted_keyspace_id(records, &named.keyspace) {
            role.grants.retain(|grant| grant.keyspace_id != id);
            continue;
        }
        let gone = grant(records, named, &mut change)?;
        let is_same = |grant: &Grant| grant.keyspace_id == gone.keyspace_id && grant.prefix == gone.prefix;
        if !role.grants.iter().any(|grant| is_same(grant) && grant.verbs.iter().any(|verb| gone.verbs.contains(verb))) {
            return Err(refused("the role has no such grant: `kvctl role list` shows its grants"));
        }
        for grant in role.grants.iter_mut().filter(|grant| is_same(grant)) {
            grant.verbs.retain(|verb| !gone.verbs.contains(verb));
        }
        role.grants.retain(|grant| !grant.verbs.is_empty());
    }
    for named in &request.add {
        let new = grant(records, named, &mut change)?;
        let same = role.grants.iter_mut().find(|old| old.keyspace_id == new.keyspace_id && old.prefix == new.prefix);
        match same {
            Some(old) => {
                old.verbs.extend(new.verbs);
                old.verbs.sort_unstable();
                old.verbs.dedup();
            }
            None => role.grants.push(new),
        }
    }
    if known != Some(&role) {
        change.put(Record::Role(role.clone()));
    }
    Ok((change, role))
}

/// Deletes a role. The catalog then removes it from all users.
pub fn delete_role(records: &Records, name: &str) -> Result<Change, ServiceError> {
    ready(records)?;
    let role = records.roles.values().find(|role| role.name == name).ok_or_else(|| missing("role", name))?;
    let mut change = Change::default();
    change.delete(RecordKey::Role(role.role_id));
    Ok(change)
}

/// Adds an API key to a user.
pub fn create_key(records: &Records, request: &CreateKeyRequest, now_ms: u64) -> Result<(Change, Key), ServiceError> {
    let (level, _) = levels::of_cluster(&ready(records)?);
    check_rate_limit(level, request.operations_per_second)?;
    let found = records.users.values().find(|user| user.name == request.user);
    let mut user = found.ok_or_else(|| missing("user", &request.user))?.clone();
    if request.note.len() > NOTE_BYTES_MAX {
        return Err(ServiceError::invalid("note", format!("is longer than {NOTE_BYTES_MAX} bytes")));
    }
    // The key exists already if the request is a retry after a lost response.
    let is_new = !user.keys.iter().any(|known| known.key_id == request.key_id);
    if is_new && user.keys.len() >= KEYS_MAX {
        return Err(refused(format!("user {:?} has the maximum of {KEYS_MAX} API keys: delete one", user.name)));
    }
    let expires_ms = match request.valid_seconds {
        0 => 0,
        seconds => now_ms.saturating_add(seconds.saturating_mul(1000)),
    };
    let key = Key {
        key_id: request.key_id.clone(),
        hash: request.hash.clone(),
        note: request.note.clone(),
        created_ms: now_ms,
        expires_ms,
        operations_per_second: request.operations_per_second,
    };
    if is_new {
        user.keys.push(key.clone());
    }
    let mut change = Change::default();
    change.put(Record::User(user));
    Ok((change, key))
}

/// Changes the rate limit of an API key. Returns the key's user.
pub fn update_key(records: &Records, request: &UpdateKeyRequest) -> Result<(Change, User), ServiceError> {
    let (level, _) = levels::of_cluster(&ready(records)?);
    let mut user = owner_of_key(records, &request.key_id)?.clone();
    let mut change = Change::default();
    if let Some(limit) = request.operations_per_second {
        check_rate_limit(level, limit)?;
        for key in user.keys.iter_mut().filter(|key| key.key_id == request.key_id) {
            key.operations_per_second = limit;
        }
        change.put(Record::User(user.clone()));
    }
    Ok((change, user))
}

/// Refuses a rate limit of a user or API key while the cluster is at a feature level whose nodes would ignore it.
pub fn check_rate_limit(level: u32, operations_per_second: u64) -> Result<(), ServiceError> {
    if operations_per_second == 0 {
        return Ok(());
    }
    check_level(level, CALLER_RATE_LIMITS, "rate limits of users and API keys")
}

/// Refuses a user's etcd keyspace while the cluster is at a feature level whose nodes would serve another keyspace.
pub fn check_etcd_keyspace_level(level: u32, name: &str) -> Result<(), ServiceError> {
    if name.is_empty() {
        return Ok(());
    }
    check_level(level, USER_ETCD_KEYSPACES, "the etcd keyspaces of users")
}

/// Accepts a missing keyspace, because a user may be restored before its keyspace, or prepared in a standby cluster.
fn check_etcd_keyspace(records: &Records, name: &str) -> Result<(), ServiceError> {
    if name.is_empty() {
        return Ok(());
    }
    if let Some(why) = keyspace_name_error(name) {
        return Err(ServiceError::invalid("etcd_keyspace", why));
    }
    let mut live = records.keyspaces.values().filter(|keyspace| keyspace.state() != KeyspaceState::Deleting);
    if redis_rows::database(name).is_some() || live.any(|keyspace| keyspace.name == name && keyspace.etcd.is_none()) {
        let why = format!(
            "names {name:?}, which is not an etcd keyspace: create another one with `kvctl keyspace create NAME --etcd`"
        );
        return Err(ServiceError::invalid("etcd_keyspace", why));
    }
    Ok(())
}

fn owner_of_key<'a>(records: &'a Records, key_id: &str) -> Result<&'a User, ServiceError> {
    let has = |user: &&User| user.keys.iter().any(|key| key.key_id == key_id);
    records.users.values().find(has).ok_or_else(|| missing("key", key_id))
}

/// Revokes an API key.
pub fn delete_key(records: &Records, key_id: &str) -> Result<Change, ServiceError> {
    ready(records)?;
    let mut user = owner_of_key(records, key_id)?.clone();
    user.keys.retain(|key| key.key_id != key_id);
    let mut change = Change::default();
    change.put(Record::User(user));
    Ok(change)
}

/// Enables or disables authentication.
pub fn set_security(records: &Records, mode: SecurityMode) -> Result<Change, ServiceError> {
    let mut cluster = ready(records)?;
    let mut change = Change::default();
    if cluster.security() != mode {
        cluster.set_security(mode);
        change.put(Record::Cluster(cluster));
    }
    Ok(change)
}

/// Parses `#ID`, as which clients show the keyspace of a grant that an earlier release kept after its deletion.
fn deleted_keyspace_id(records: &Records, name: &str) -> Option<u32> {
    name.strip_prefix('#')?.parse().ok().filter(|id| *id != 0 && !records.keyspaces.contains_key(id))
}

fn grant(records: &Records, named: &NamedGrant, change: &mut Change) -> Result<Grant, ServiceError> {
    let keyspace_id = if named.keyspace.is_empty() {
        0
    } else {
        let found = records.keyspaces.values().find(|keyspace| keyspace.name == named.keyspace);
        let keyspace = found.ok_or_else(|| ServiceError::KeyspaceNotFound { name: named.keyspace.clone() })?;
        change.watch(RecordKey::Keyspace(keyspace.keyspace_id));
        keyspace.keyspace_id
    };
    let is_of_data = |verb: &i32| [Verb::Read, Verb::Write].map(i32::from).contains(verb);
    let is_known = |verb: &i32| Verb::try_from(*verb).is_ok_and(|verb| verb != Verb::Unspecified);
    let is_narrow = keyspace_id != 0 || !named.prefix.is_empty();
    let mut violations = Vec::new();
    let mut add_violation =
        |field: &str, why: &str| violations.push(Violation { field: field.into(), description: why.into() });
    if named.verbs.is_empty() || !named.verbs.iter().all(is_known) {
        add_violation("verbs", "must be one or more of read, write, observe, operate, manage");
    } else if is_narrow && !named.verbs.iter().all(is_of_data) {
        add_violation(
            "verbs",
            "only read and write can be limited to a keyspace or prefix; observe, operate and manage are \
             cluster-wide",
        );
    }
    if !violations.is_empty() {
        return Err(ServiceError::Invalid { violations });
    }
    Ok(Grant { verbs: named.verbs.clone(), keyspace_id, prefix: named.prefix.clone() })
}

/// Users and roles have the names that identity providers give them, such as `system:serviceaccount:shop:web` or
/// `/staff`.
fn check_principal_name(name: &str) -> Result<(), ServiceError> {
    let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
    if name.is_empty() || name.len() > USER_NAME_BYTES_MAX || !is_printable || name.trim() != name {
        let why =
            format!("must be 1 to {USER_NAME_BYTES_MAX} printable ASCII characters, without a space at either end");
        return Err(ServiceError::invalid("name", why));
    }
    Ok(())
}

fn check_room(count: usize, what: &str) -> Result<(), ServiceError> {
    if count < PRINCIPALS_MAX {
        Ok(())
    } else {
        Err(refused(format!("the cluster has the maximum of {count} {what}: delete one")))
    }
}

#[cfg(test)]
mod tests {
    use kv_node_catalog::references::enforce;
    use kv_proto::levels::ACCESS;
    use kv_proto::pb::admin::v1::{Keyspace, Node};
    use kv_proto::timestamp::Timestamp;

    use super::super::bootstrap::{InitialSizes, first_records};
    use super::*;

    fn records(level: u32) -> Records {
        let node = Node { node_id: 1, ..Node::default() };
        let sizes = InitialSizes { bootstrap_nodes: 1, default_shards: 1 };
        let first = first_records("c", node, sizes, level, SecurityMode::Required, Vec::new());
        let mut records = first.applied_to(&Records::default(), Timestamp(1));
        records.insert(
            Record::Keyspace(Keyspace { keyspace_id: 9, name: "orders".into(), ..Keyspace::default() }),
            Timestamp(1),
        );
        records
    }

    fn create(name: &str, roles: &[&str]) -> SaveUserRequest {
        let add_roles = roles.iter().map(|role| (*role).to_owned()).collect();
        SaveUserRequest { name: name.into(), create: true, add_roles, ..SaveUserRequest::default() }
    }

    fn named(verbs: &[Verb], keyspace: &str, prefix: &'static str) -> NamedGrant {
        NamedGrant {
            verbs: verbs.iter().map(|verb| i32::from(*verb)).collect(),
            keyspace: keyspace.into(),
            prefix: prefix.into(),
        }
    }

    #[test]
    fn users_require_that_all_nodes_support_them() {
        let refused = save_user(&records(ACCESS - 1), &create("ann", &[])).unwrap_err().to_string();
        assert!(refused.contains("kvctl upgrade finish"), "{refused}");
    }

    #[test]
    fn users_and_roles_take_the_names_of_identity_providers() {
        let is_taken = |name: &str| {
            let role = SaveRoleRequest { name: name.into(), create: true, ..SaveRoleRequest::default() };
            (save_user(&records(ACCESS), &create(name, &[])).is_ok(), save_role(&records(ACCESS), &role).is_ok())
        };
        let longest = "x".repeat(USER_NAME_BYTES_MAX);
        for name in ["auth0|65f0c1", "repo:acme/shop:environment:EU West", "spiffe://example/web", "/staff", &longest] {
            assert_eq!(is_taken(name), (true, true), "{name}");
        }
        for name in ["", " ann", "ann ", "a\nb", "a\0b", "\u{430}nn", &format!("{longest}x")] {
            assert_eq!(is_taken(name), (false, false), "{name:?}");
        }
    }

    #[test]
    fn a_deleted_role_is_removed_from_its_users() {
        let mut records = records(ACCESS);
        let request = SaveRoleRequest {
            name: "reads".into(),
            create: true,
            add: vec![named(&[Verb::Read], "orders", "a:")],
            remove: vec![],
        };
        let (change, role) = save_role(&records, &request).unwrap();
        assert_eq!(role.grants[0].keyspace_id, 9);
        records = change.applied_to(&records, Timestamp(2));
        assert!(save_user(&records, &create("ann", &["writes"])).is_err());
        let (change, user) = save_user(&records, &create("ann", &["reads", ADMIN])).unwrap();
        assert_ne!(user.user_id, role.role_id);
        // A deletion of the role that comes first is noticed.
        let change = enforce(&records, &change).unwrap();
        assert!(change.conditions(&records).iter().any(|(key, _)| *key == RecordKey::Role(role.role_id)));
        records = change.applied_to(&records, Timestamp(3));
        assert!(matches!(save_user(&records, &create("ann", &[])), Err(ServiceError::AlreadyExists { .. })));
        let deletion = enforce(&records, &delete_role(&records, "reads").unwrap()).unwrap();
        records = deletion.applied_to(&records, Timestamp(4));
        assert_eq!(records.users[&user.user_id].roles, [ADMIN]);
    }

    #[test]
    fn permissions_are_granted_and_revoked_per_verb() {
        let mut records = records(ACCESS);
        let (read, write) = (Verb::Read, Verb::Write);
        let request = SaveRoleRequest {
            name: "app".into(),
            create: true,
            add: vec![named(&[read, write], "orders", "")],
            remove: vec![],
        };
        records = save_role(&records, &request).unwrap().0.applied_to(&records, Timestamp(2));
        let take = SaveRoleRequest {
            name: "app".into(),
            remove: vec![named(&[write], "orders", "")],
            ..SaveRoleRequest::default()
        };
        let (change, role) = save_role(&records, &take).unwrap();
        assert_eq!(role.grants[0].verbs, [i32::from(read)]);
        records = change.applied_to(&records, Timestamp(3));
        assert!(save_role(&records, &take).is_err(), "it is gone");
        for wrong in [named(&[], "orders", ""), named(&[Verb::Manage], "orders", ""), named(&[read], "other", "")] {
            let request = SaveRoleRequest { name: "app".into(), add: vec![wrong], ..SaveRoleRequest::default() };
            assert!(save_role(&records, &request).is_err());
        }
    }

    #[test]
    fn the_creation_of_the_last_key_that_fits_can_be_repeated() {
        let mut records = records(ACCESS);
        records = save_user(&records, &create("ann", &[])).unwrap().0.applied_to(&records, Timestamp(2));
        let key = |id: usize| CreateKeyRequest { user: "ann".into(), key_id: id.to_string(), ..Default::default() };
        for id in 1..=KEYS_MAX {
            let (change, _) = create_key(&records, &key(id), 0).unwrap();
            records = change.applied_to(&records, Timestamp(records.version + 1));
        }
        assert!(create_key(&records, &key(KEYS_MAX), 0).is_ok());
        assert!(create_key(&records, &key(KEYS_MAX + 1), 0).is_err());
    }

    #[test]
    fn a_password_change_invalidates_earlier_tokens() {
        let mut records = records(ACCESS);
        let request = SaveUserRequest { password_hash: "x".into(), ..create("ann", &[]) };
        let (change, first) = save_user(&records, &request).unwrap();
        records = change.applied_to(&records, Timestamp(2));
        let (_, second) = save_user(&records, &SaveUserRequest { create: false, ..request }).unwrap();
        assert!(second.password_version > first.password_version);
    }
}
