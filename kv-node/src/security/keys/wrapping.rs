//! The content of a key file: a `TenantKeys` message that lists each key once for every cluster secret that wraps it.
//! Does no I/O.
//!
//! Invariants: wrapping is deterministic, so equal keys and secrets give equal content.
//!
//! Not here: which secrets wrap the keys, and writing the file (`store`).

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use bytes::Bytes;
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::raft::v1::{TenantKey, TenantKeys};
use prost::Message as _;

pub(super) const KEY_BYTES: usize = 32;

/// Plaintext keys by tenant id and key id.
pub(super) type Keys = BTreeMap<(u64, u32), [u8; KEY_BYTES]>;

/// Wrapped keys with their tenant id and key id.
#[derive(Default, PartialEq, Eq)]
pub(super) struct WrappedKeys(BTreeSet<((u64, u32), Bytes)>);

impl WrappedKeys {
    /// Wraps every key with every secret. Returns `None` if there are keys but no secret.
    pub(super) fn new(keys: &Keys, secrets: &[ClusterSecret]) -> Option<Self> {
        let mut wrapped = BTreeSet::new();
        for wrapping_key in wrapping_keys(secrets) {
            for (ids, key) in keys {
                let mut key = key.to_vec();
                wrapping_key.seal_in_place_append_tag(nonce(), associated_data(*ids), &mut key).ok()?;
                wrapped.insert((*ids, key.into()));
            }
        }
        (wrapped.len() >= keys.len()).then_some(Self(wrapped))
    }

    /// Adds the earlier wrappings of those keys that still exist. Returns whether that added any.
    pub(super) fn carry_over(&mut self, earlier: &Self, keys: &Keys) -> bool {
        let count = self.0.len();
        self.0.extend(earlier.0.iter().filter(|(ids, _)| keys.contains_key(ids)).cloned());
        self.0.len() > count
    }

    /// Unwraps all keys. Returns `None` if none of the secrets wraps one of them.
    pub(super) fn open(&self, secrets: &[ClusterSecret]) -> Option<Keys> {
        let mut keys = Keys::new();
        for wrapping_key in wrapping_keys(secrets) {
            keys.extend(self.0.iter().filter_map(|(ids, wrapped)| {
                let mut key = wrapped.to_vec();
                let key = wrapping_key.open_in_place(nonce(), associated_data(*ids), &mut key).ok()?;
                Some((*ids, <[u8; KEY_BYTES]>::try_from(&*key).ok()?))
            }));
        }
        self.0.iter().all(|(ids, _)| keys.contains_key(ids)).then_some(keys)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let keys = self.0.iter().cloned().map(|((tenant_id, key_id), key)| TenantKey { tenant_id, key_id, key });
        TenantKeys { keys: keys.collect() }.encode_to_vec()
    }

    /// Returns `None` if the bytes are damaged.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        // Protobuf would skip a key with a damaged tag as an unknown field.
        let all = TenantKeys::decode(bytes).ok().filter(|all| all.encoded_len() == bytes.len())?;
        Some(Self(all.keys.into_iter().map(|key| ((key.tenant_id, key.key_id), key.key)).collect()))
    }
}

fn wrapping_keys(secrets: &[ClusterSecret]) -> impl Iterator<Item = LessSafeKey> {
    let keys =
        secrets.iter().filter_map(|secret| UnboundKey::new(&AES_256_GCM_SIV, &secret.derive("tenant keys")).ok());
    keys.map(LessSafeKey::new)
}

/// AES-GCM-SIV tolerates the fixed nonce.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Returns the associated data that binds a wrapped key to its tenant and key id.
fn associated_data((tenant, key): (u64, u32)) -> Aad<[u8; 12]> {
    let mut associated_data = [0; 12];
    let (first, second) = associated_data.split_at_mut(8);
    first.copy_from_slice(&tenant.to_be_bytes());
    second.copy_from_slice(&key.to_be_bytes());
    Aad::from(associated_data)
}
