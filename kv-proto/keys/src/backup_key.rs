//! Derives the backup key of a cluster secret, so that the secret restores a backup after the loss of the cluster.

use kv_net::tls::authority::Authority;
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::raft::v1::TenantKey;

/// The tenant id under which backup keys are stored and exported. No tenant has it.
pub const OWNER: u64 = 0;

/// Returns the key without its id, which is slower to compute.
#[must_use]
pub fn material(secret: &ClusterSecret) -> [u8; 32] {
    secret.derive("backup key")
}

/// Returns the key with its id: the first four bytes of the secret's CA fingerprint. `None` if the crypto library fails.
#[must_use]
pub fn derive(secret: &ClusterSecret) -> Option<TenantKey> {
    let key_id = Authority::of(secret).ok()?.fingerprint().short();
    Some(TenantKey { tenant_id: OWNER, key_id, key: material(secret).to_vec().into() })
}
