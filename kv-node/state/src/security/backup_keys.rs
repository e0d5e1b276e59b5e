//! The cluster's backup keys, which wrap the data keys of backups while `encrypt_at_rest` is on.
//!
//! A backup key is derived from a cluster secret (kv-keys). Nodes store the keys beside those of tenants.
//!
//! Invariants: no backup key is ever dropped, so a cluster can restore its backups after a rotation of the secret.
//!
//! Not here: copying the keys between nodes (`node::key_upkeep`); the keys of the node's files (`storage_encryption`).

use aws_lc_rs::hmac;
use bytes::Bytes;
use kv_keys::backup_key::{self, OWNER};
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::raft::v1::TenantKey;

use super::keys::store::{KeyStore, KeyStoreError};

/// Stores the backup key of each secret, and returns the id of the current secret's.
pub fn store_derived(store: &KeyStore, secrets: &[ClusterSecret]) -> Result<u32, KeyStoreError> {
    for secret in secrets.iter().filter(|secret| stored_id(store, secret).is_none()) {
        store.keep(&[backup_key::derive(secret).ok_or(KeyStoreError::NoSecret)?], secrets)?;
    }
    secrets.first().and_then(|secret| stored_id(store, secret)).ok_or(KeyStoreError::NoSecret)
}

fn stored_id(store: &KeyStore, secret: &ClusterSecret) -> Option<u32> {
    let derived = backup_key::material(secret);
    store.of_owner(OWNER).iter().find(|key| key.key == derived.as_slice()).map(|key| key.key_id)
}

/// Returns the ids of the backup keys that cannot be derived from the current secret.
#[must_use]
pub fn old_ids(store: &KeyStore, secrets: &[ClusterSecret]) -> Vec<u32> {
    let current = secrets.first().and_then(|secret| stored_id(store, secret));
    store.of_owner(OWNER).iter().map(|key| key.key_id).filter(|id| Some(*id) != current).collect()
}

/// Returns the metadata key of each backup key, beginning with that of `current`. They unwrap no data key.
#[must_use]
pub fn metadata_keys(store: &KeyStore, current: Option<u32>) -> Vec<Bytes> {
    let mut keys = store.of_owner(OWNER);
    keys.sort_by_key(|key| Some(key.key_id) != current);
    let derive = |key: &TenantKey| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key.key), b"metadata");
    keys.iter().map(|key| Bytes::copy_from_slice(derive(key).as_ref())).collect()
}
