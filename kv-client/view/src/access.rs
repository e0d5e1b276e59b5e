//! Formats users, roles, grants, API keys, tenants and audit log checks as JSON and text output, and parses the text
//! form of a grant.
//!
//! Not here: enforcing permissions (kv-node, `security::access`).

use std::collections::BTreeMap;

use kv_proto::pb::access::v1::{
    EraseTenantResponse, GetCallerResponse, Grant, Key, NamedGrant, NodeAudit, Role, SecurityMode, Tenant,
    TenantListing, User, Verb,
};

use crate::document::document;
use crate::{human, text};

/// Keyspace names by keyspace ID.
pub type Names = BTreeMap<u32, String>;

const VERBS: [(&str, Verb); 5] = [
    ("read", Verb::Read),
    ("write", Verb::Write),
    ("observe", Verb::Observe),
    ("operate", Verb::Operate),
    ("manage", Verb::Manage),
];

/// Parses a grant of the form `VERBS[:KEYSPACE[:PREFIX]]`.
pub fn parse_grant(text: &str) -> Result<NamedGrant, String> {
    let mut parts = text.splitn(3, ':');
    let verbs = parts.next().unwrap_or_default().split(',').map(|word| {
        let known = VERBS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word.trim()));
        known.map(|(_, verb)| i32::from(*verb)).ok_or_else(|| {
            format!(
                "{word:?} is not one of read, write, observe, operate, manage; a grant is VERBS[:KEYSPACE[:PREFIX]]"
            )
        })
    });
    Ok(NamedGrant {
        verbs: verbs.collect::<Result<_, _>>()?,
        keyspace: parts.next().unwrap_or_default().to_owned(),
        prefix: parts.next().unwrap_or_default().as_bytes().to_vec().into(),
    })
}

/// Returns the names of the verbs that a grant allows.
pub fn verbs(grant: &Grant) -> Vec<&'static str> {
    VERBS.iter().filter(|(_, verb)| grant.verbs.contains(&i32::from(*verb))).map(|(name, _)| *name).collect()
}

/// Returns the name of the grant's keyspace, or `#ID` if the name is unknown.
pub fn keyspace(grant: &Grant, names: &Names) -> String {
    names.get(&grant.keyspace_id).cloned().unwrap_or_else(|| format!("#{}", grant.keyspace_id))
}

/// The names of the keyspaces in the caller's own grants. Nodes of earlier builds send none.
pub fn granted_names(caller: &GetCallerResponse) -> Names {
    caller.keyspaces.iter().map(|keyspace| (keyspace.keyspace_id, keyspace.name.clone())).collect()
}

/// Returns whether the caller may read every key of a keyspace.
#[must_use]
pub fn may_read_all(caller: &GetCallerResponse, keyspace: &str) -> bool {
    let id = caller.keyspaces.iter().find(|known| known.name == keyspace).map_or(0, |known| known.keyspace_id);
    let covers = |grant: &Grant| grant.prefix.is_empty() && [0, id].contains(&grant.keyspace_id);
    caller.grants.iter().any(|grant| covers(grant) && grant.verbs().any(|verb| verb == Verb::Read))
}

/// Describes a grant, for example `read, write in orders`.
pub fn describe(grant: &Grant, names: &Names) -> String {
    let verbs = verbs(grant).join(", ");
    let keys =
        if grant.prefix.is_empty() { String::new() } else { format!(" keys with {}", text::show(&grant.prefix)) };
    match grant.keyspace_id {
        0 if keys.is_empty() => format!("{verbs} everywhere"),
        0 => format!("{verbs}{keys} in all keyspaces"),
        _ => format!("{verbs}{keys} in {}", keyspace(grant, names)),
    }
}

/// Formats the rate limit of a user or API key for a table.
pub fn rate_limit(operations_per_second: u64) -> String {
    if operations_per_second == 0 { human::NOTHING.to_owned() } else { human::grouped(operations_per_second) }
}

/// Returns the name of a security mode in JSON documents.
pub fn mode_name(mode: SecurityMode) -> &'static str {
    match mode {
        SecurityMode::Unspecified | SecurityMode::Open => "open",
        SecurityMode::Started => "started",
        SecurityMode::Required => "required",
    }
}

document! {
    /// The caller's identity and permissions.
    CallerView(found: &GetCallerResponse, names: &Names) {
        /// The kind of caller: user, operator or anyone.
        kind: String = found.kind.clone(),
        name: String = found.name.clone(),
        roles: Vec<String> = found.roles.clone(),
        expires_ms: u64 = found.expires_ms,
        grants: Vec<GrantView> = found.grants.iter().map(|grant| GrantView::of(grant, names)).collect(),
        /// The cluster's security mode: open, started or required.
        security: &'static str = mode_name(found.mode()),
    }

    /// A user.
    UserView(user: &User) {
        name: String = user.name.clone(),
        roles: Vec<String> = user.roles.clone(),
        has_password: bool = !user.password_hash.is_empty(),
        keys: usize = user.keys.len(),
        /// The user's rate limit; 0 for none.
        operations_per_second: u64 = user.operations_per_second,
        /// The keyspace that serves the user on an etcd port without its own keyspace; empty for the default.
        etcd_keyspace: String = user.etcd_keyspace.clone(),
    }

    /// A role.
    RoleView(role: &Role, names: &Names) {
        name: String = role.name.clone(),
        grants: Vec<GrantView> = role.grants.iter().map(|grant| GrantView::of(grant, names)).collect(),
    }

    /// A permission that a role grants.
    GrantView(grant: &Grant, names: &Names) {
        verbs: Vec<&'static str> = verbs(grant),
        /// The keyspace, or null for all keyspaces.
        keyspace: Option<String> = (grant.keyspace_id != 0).then(|| keyspace(grant, names)),
        prefix: String = text::show(&grant.prefix),
    }

    /// An API key, without its secret.
    ApiKeyView(user: &User, key: &Key) {
        user: String = user.name.clone(),
        id: String = key.key_id.clone(),
        note: String = key.note.clone(),
        created_ms: u64 = key.created_ms,
        expires_ms: u64 = key.expires_ms,
        /// The key's own rate limit; 0 for none. Its user's limit also applies.
        operations_per_second: u64 = key.operations_per_second,
    }

    /// A deleted encrypted tenant. The cluster keeps its keys for its backups until it is erased.
    DeletedTenantView(tenant: &Tenant) {
        name: String = tenant.name.clone(),
        erased: bool = tenant.is_erased,
        keys: Vec<u32> = tenant.key_ids.clone(),
        /// Whether the keys were exported after the last key was created.
        exported: bool = tenant.is_exported,
    }

    /// A tenant: a group of keyspaces with shared quotas.
    TenantView(listing: &TenantListing) where tenant = listing.tenant.clone().unwrap_or_default(); {
        name: String = tenant.name.clone(),
        sealed: bool = tenant.is_sealed,
        erased: bool = tenant.is_erased,
        keys: Vec<u32> = tenant.key_ids.clone(),
        /// Whether the keys were exported after the current key was created.
        exported: bool = tenant.is_exported,
        keyspaces: Vec<String> = listing.keyspaces.clone(),
        operations_per_second: QuotaView = QuotaView::of(tenant.operations_per_second, listing.used_operations_per_second),
        bytes: QuotaView = QuotaView::of(tenant.bytes, listing.used_bytes),
        connections: QuotaView = QuotaView::of(tenant.connections, listing.used_connections),
    }

    /// A quota and its usage. A limit of 0 means unlimited.
    QuotaView(limit: u64, used: u64) {
        limit: u64 = limit,
        used: u64 = used,
    }

    /// The nodes that have and have not confirmed destroying a tenant's encryption keys.
    ErasureView(name: &str, erased: &EraseTenantResponse) {
        tenant: String = name.to_owned(),
        r#final: bool = erased.unreached_node_ids.is_empty(),
        confirmed_nodes: Vec<u64> = erased.confirmed_node_ids.clone(),
        missing_nodes: Vec<u64> = erased.unreached_node_ids.clone(),
    }

    /// The result of verifying the integrity of a node's audit log.
    AuditView(node: &NodeAudit) {
        node: u64 = node.node_id,
        lines: u64 = node.lines,
        wrong: String = node.wrong.clone(),
        /// Whether the node has left the cluster, so that a copy of its log was verified.
        copy: bool = node.copy.is_some(),
        /// Events that the node counted but could not record.
        dropped_events: u64 = node.dropped_events,
    }
}
