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

/// Identifies a key within a store. The order of the fields is the order of the keys in the file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyName {
    pub(super) owner: u64,
    pub(super) id: u32,
}

/// Plaintext keys.
pub(super) type Keys = BTreeMap<KeyName, [u8; KEY_BYTES]>;

/// Wrapped keys with their names.
#[derive(Default, PartialEq, Eq)]
pub(super) struct WrappedKeys(BTreeSet<(KeyName, Bytes)>);

impl WrappedKeys {
    /// Wraps every key with every secret. Returns `None` if there are keys but no secret.
    pub(super) fn new(keys: &Keys, secrets: &[ClusterSecret]) -> Option<Self> {
        let mut wrapped = BTreeSet::new();
        for wrapping_key in wrapping_keys(secrets) {
            for (name, key) in keys {
                let mut key = key.to_vec();
                wrapping_key.seal_in_place_append_tag(nonce(), associated_data(*name), &mut key).ok()?;
                wrapped.insert((*name, key.into()));
            }
        }
        (wrapped.len() >= keys.len()).then_some(Self(wrapped))
    }

    /// Adds the earlier wrappings of those keys that still exist. Returns whether that added any.
    pub(super) fn carry_over(&mut self, earlier: &Self, keys: &Keys) -> bool {
        let count = self.0.len();
        self.0.extend(earlier.0.iter().filter(|(name, _)| keys.contains_key(name)).cloned());
        self.0.len() > count
    }

    /// Unwraps all keys. Returns `None` if none of the secrets wraps one of them.
    pub(super) fn open(&self, secrets: &[ClusterSecret]) -> Option<Keys> {
        let mut keys = Keys::new();
        for wrapping_key in wrapping_keys(secrets) {
            keys.extend(self.0.iter().filter_map(|(name, wrapped)| {
                let mut key = wrapped.to_vec();
                let key = wrapping_key.open_in_place(nonce(), associated_data(*name), &mut key).ok()?;
                Some((*name, <[u8; KEY_BYTES]>::try_from(&*key).ok()?))
            }));
        }
        self.0.iter().all(|(name, _)| keys.contains_key(name)).then_some(keys)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let keys = self.0.iter().cloned().map(|(name, key)| TenantKey { tenant_id: name.owner, key_id: name.id, key });
        TenantKeys { keys: keys.collect() }.encode_to_vec()
    }

    /// Returns `None` if the bytes are damaged.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        // Protobuf would skip a key with a damaged tag as an unknown field.
        let all = TenantKeys::decode(bytes).ok().filter(|all| all.encoded_len() == bytes.len())?;
        let named = |key: TenantKey| (KeyName { owner: key.tenant_id, id: key.key_id }, key.key);
        Some(Self(all.keys.into_iter().map(named).collect()))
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

/// Returns the associated data that binds a wrapped key to its owner and id.
fn associated_data(name: KeyName) -> Aad<[u8; 12]> {
    let mut associated_data = [0; 12];
    let (first, second) = associated_data.split_at_mut(8);
    first.copy_from_slice(&name.owner.to_be_bytes());
    second.copy_from_slice(&name.id.to_be_bytes());
    Aad::from(associated_data)
}
