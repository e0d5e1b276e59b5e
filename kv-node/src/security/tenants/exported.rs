//! Exports a tenant's encryption keys as one passphrase-protected line of text, to be stored outside the cluster. Does
//! no I/O.
//!
//! Invariants: without the passphrase, an export reveals only its length; [`read`] detects any modification.
//!
//! Not here: authorizing an export (`services::access`).

use argon2::Argon2;
use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::raft::v1::TenantKey;
use prost::Message as _;

/// The prefix that makes an export recognizable wherever it appears.
const PREFIX: &str = "kvtenant-";

const SALT_BYTES: usize = 16;

/// A tenant with its keys.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TenantExport {
    /// The tenant's record, including its quotas; `None` for a cluster's backup keys.
    #[prost(message, optional, tag = "1")]
    pub tenant: Option<Tenant>,
    /// The encryption keys, with the active key last.
    #[prost(message, repeated, tag = "2")]
    pub keys: Vec<TenantKey>,
}

/// Derives the export's key with Argon2. The salt makes it single-use, so a fixed nonce is safe.
fn cipher(passphrase: &str, salt: &[u8]) -> Option<LessSafeKey> {
    let mut key = [0; 32];
    Argon2::default().hash_password_into(passphrase.as_bytes(), salt, &mut key).ok()?;
    Some(LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &key).ok()?))
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Encrypts and encodes an export. `salt` must be fresh random bytes. As slow as hashing a password.
#[must_use]
pub fn write(exported: &TenantExport, passphrase: &str, salt: [u8; SALT_BYTES]) -> Option<String> {
    let mut encrypted = exported.encode_to_vec();
    cipher(passphrase, &salt)?.seal_in_place_append_tag(nonce(), Aad::empty(), &mut encrypted).ok()?;
    Some(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode([salt.as_slice(), &encrypted].concat())))
}

/// Decrypts an export. Returns `None` if it is malformed or modified, or the passphrase is wrong.
#[must_use]
pub fn read(text: &str, passphrase: &str) -> Option<TenantExport> {
    let bytes = URL_SAFE_NO_PAD.decode(text.trim().strip_prefix(PREFIX)?).ok()?;
    let (salt, encrypted) = bytes.split_at_checked(SALT_BYTES)?;
    let mut encrypted = encrypted.to_vec();
    let opened = cipher(passphrase, salt)?.open_in_place(nonce(), Aad::empty(), &mut encrypted).ok()?;
    TenantExport::decode(&*opened).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_back_by_the_passphrase_alone() {
        let key = TenantKey { tenant_id: 7, key_id: 5, key: vec![6; 32].into() };
        let tenant = Tenant { name: "acme".into(), ..Tenant::default() };
        let exported = TenantExport { tenant: Some(tenant), keys: vec![key] };
        let text = write(&exported, "correct horse", [1; SALT_BYTES]).unwrap();
        assert_eq!(read(&format!("{text}\n"), "correct horse"), Some(exported));
        assert_eq!(read(&text, "correct mule"), None);
        let mut changed = text.clone().into_bytes();
        changed[PREFIX.len() + 40] ^= 1;
        assert_eq!(read(&String::from_utf8(changed).unwrap(), "correct horse"), None);
        assert!(["", PREFIX, "kvkey-x"].into_iter().all(|text| read(text, "correct horse").is_none()));
    }
}
