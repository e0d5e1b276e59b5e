//! The JSON document for a keyspace and its settings.

use kv_proto::pb::access::v1::AuditLevel;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceKind, KeyspaceListing, KeyspaceState, SplitMode};

use crate::document::document;

/// Returns the name of a keyspace's kind: `hash` or `range`.
pub fn kind_name(kind: KeyspaceKind) -> &'static str {
    match kind {
        KeyspaceKind::Hash => "hash",
        KeyspaceKind::Range => "range",
        KeyspaceKind::Unspecified => "unknown",
    }
}

/// Returns the name of a keyspace's state.
pub fn state_word(state: KeyspaceState) -> &'static str {
    match state {
        KeyspaceState::Creating => "creating",
        KeyspaceState::Ready => "ready",
        KeyspaceState::Deleting => "deleting",
        KeyspaceState::Unspecified => "unknown",
    }
}

/// Returns the kind for a table, which has no separate column for etcd keyspaces.
pub fn shown_kind(keyspace: &Keyspace) -> &'static str {
    if keyspace.etcd.is_some() { "etcd" } else { kind_name(keyspace.kind()) }
}

/// Returns the setting `fast_failover` for a table.
pub fn shown_fast_failover(keyspace: &Keyspace) -> &'static str {
    if keyspace.fast_failover { "on" } else { "off" }
}

/// Returns the state for a table, and whether it means that the keyspace serves its clients.
pub fn shown_state(keyspace: &Keyspace) -> (&'static str, bool) {
    let is_ready = keyspace.state() == KeyspaceState::Ready;
    if is_ready && is_restoring_etcd(keyspace) {
        ("restoring", false)
    } else {
        (state_word(keyspace.state()), is_ready)
    }
}

/// Returns whether an unfinished restore has closed the keyspace to etcd clients.
pub fn is_restoring_etcd(keyspace: &Keyspace) -> bool {
    keyspace.etcd.is_some_and(|etcd| etcd.is_restoring)
}

document! {
    /// A named set of keys with its own policy.
    KeyspaceView(listing: &KeyspaceListing) where keyspace = listing.keyspace.clone().unwrap_or_default(); {
        keyspace_id: u32 = keyspace.keyspace_id,
        name: String = keyspace.name.clone(),
        replicas: u32 = keyspace.replicas,
        retention_seconds: u64 = keyspace.retention_seconds,
        epoch: u64 = keyspace.epoch,
        max_age_seconds: u64 = keyspace.max_age_seconds,
        tenant_id: u64 = keyspace.tenant_id,
        split_bytes: u64 = keyspace.split_bytes,
        leader_zones: Vec<String> = keyspace.leader_zones.clone(),
        /// Whether a crashed leader is replaced at once. Lease reads then take a quorum round.
        fast_failover: bool = keyspace.fast_failover,
        /// hash or range.
        kind: &'static str = kind_name(keyspace.kind()),
        shards: u32 = listing.shards,
        /// creating, ready or deleting.
        state: &'static str = state_word(keyspace.state()),
        audit: &'static str = match keyspace.audit() {
            AuditLevel::Unspecified | AuditLevel::Off => "off",
            AuditLevel::Writes => "writes",
            AuditLevel::All => "all",
        },
        split: &'static str = if keyspace.split() == SplitMode::Off { "off" } else { "auto" },
        /// Whether the keyspace serves the etcd API.
        etcd: bool = keyspace.etcd.is_some(),
        /// Whether etcd clients are refused because a restore is unfinished.
        etcd_restoring: bool = is_restoring_etcd(&keyspace),
    }
}
