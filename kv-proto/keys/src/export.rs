//! Exports a tenant's keys or a cluster's backup keys as one passphrase-protected line of text.
//!
//! Argon2id (version 0x13) derives a key from the passphrase, and AES-256-GCM-SIV encrypts a [`KeyExport`] with it. The
//! binary parts are in URL-safe Base64, and the numbers have 32 bits, big endian:
//!
//! ```text
//! format 1: "kvtenant-"   | salt (16) | ciphertext                   with 19,456 KiB, 2 passes and 1 lane
//! format 2: "kvtenant-2." | KiB | passes | lanes | salt (16) | ciphertext
//! ```
//!
//! Invariants: without the passphrase, an export reveals only its length; [`read`] detects any modification; no format
//! depends on a default of the Argon2 library.
//!
//! Not here: authorizing an export (kv-node, `services::access`).

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Buf as _;
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::raft::v1::TenantKey;
use prost::Message as _;

/// The prefix that makes an export recognizable wherever it appears.
pub const PREFIX: &str = "kvtenant-";

const SALT_BYTES: usize = 16;

/// The parameters of Argon2id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Costs {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

/// Format 1 does not record its parameters, so these must never change.
const FORMAT_1_COSTS: Costs = Costs { memory_kib: 19_456, passes: 2, lanes: 1 };

/// The parameters of new exports in format 2. They may be raised up to [`COSTS_MAX`].
const CURRENT_COSTS: Costs = FORMAT_1_COSTS;

/// A reader refuses higher parameters, so that a damaged header cannot exhaust its memory or time.
const COSTS_MAX: Costs = Costs { memory_kib: 256 * 1024, passes: 16, lanes: 16 };

/// The format of a new export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Format 1, which every build reads.
    FixedCosts,
    /// Format 2, which builds read from feature level 16.
    RecordedCosts,
}

/// Why an export cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExportError {
    /// The text is something else, or its header is damaged.
    #[error("is not an export of encryption keys, or is damaged")]
    Malformed,
    /// The export names an unknown format.
    #[error("was exported by a newer build: upgrade to read it")]
    NewerFormat,
    /// Authentication failed.
    #[error("cannot be decrypted: the passphrase is wrong, or the export was modified")]
    WrongPassphrase,
}

/// The content of an export.
#[derive(Clone, PartialEq, prost::Message)]
pub struct KeyExport {
    /// The tenant's record, including its quotas; `None` for a cluster's backup keys.
    #[prost(message, optional, tag = "1")]
    pub tenant: Option<Tenant>,
    /// The encryption keys.
    #[prost(message, repeated, tag = "2")]
    pub keys: Vec<TenantKey>,
}

impl Costs {
    fn encode(self) -> Vec<u8> {
        [self.memory_kib, self.passes, self.lanes].map(u32::to_be_bytes).concat()
    }

    /// Removes the parameters from the start of `bytes`.
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        let mut next = |max| bytes.try_get_u32().ok().filter(|number| *number <= max);
        let Self { memory_kib, passes, lanes } = COSTS_MAX;
        Some(Self { memory_kib: next(memory_kib)?, passes: next(passes)?, lanes: next(lanes)? })
    }

    /// Derives an export's key. The salt makes it single-use, so a fixed nonce is safe.
    fn cipher(self, passphrase: &str, salt: &[u8]) -> Option<LessSafeKey> {
        let mut key = [0; 32];
        let params = Params::new(self.memory_kib, self.passes, self.lanes, Some(key.len())).ok()?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon2.hash_password_into(passphrase.as_bytes(), salt, &mut key).ok()?;
        Some(LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &key).ok()?))
    }
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Encrypts and encodes an export. `salt` must be fresh random bytes. As slow as hashing a password.
#[must_use]
pub fn write(export: &KeyExport, passphrase: &str, salt: [u8; SALT_BYTES], format: Format) -> Option<String> {
    let (label, header, costs) = match format {
        Format::FixedCosts => ("", Vec::new(), FORMAT_1_COSTS),
        Format::RecordedCosts => ("2.", CURRENT_COSTS.encode(), CURRENT_COSTS),
    };
    let mut encrypted = export.encode_to_vec();
    costs.cipher(passphrase, &salt)?.seal_in_place_append_tag(nonce(), Aad::empty(), &mut encrypted).ok()?;
    Some(format!("{PREFIX}{label}{}", URL_SAFE_NO_PAD.encode([&header, salt.as_slice(), &encrypted].concat())))
}

/// Decrypts an export of either format.
///
/// # Errors
/// If the text is not an intact export, or the passphrase is wrong.
pub fn read(text: &str, passphrase: &str) -> Result<KeyExport, ExportError> {
    let text = text.trim().strip_prefix(PREFIX).ok_or(ExportError::Malformed)?;
    let (format, encoded) = match text.split_once('.') {
        None => (Format::FixedCosts, text),
        Some(("2", encoded)) => (Format::RecordedCosts, encoded),
        Some((number, _)) if number.parse::<u8>().is_ok_and(|number| number > 2) => {
            return Err(ExportError::NewerFormat);
        }
        Some(_) => return Err(ExportError::Malformed),
    };
    let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| ExportError::Malformed)?;
    let mut bytes = bytes.as_slice();
    let costs = match format {
        Format::FixedCosts => FORMAT_1_COSTS,
        Format::RecordedCosts => Costs::take(&mut bytes).ok_or(ExportError::Malformed)?,
    };
    let (salt, encrypted) = bytes.split_at_checked(SALT_BYTES).ok_or(ExportError::Malformed)?;
    let cipher = costs.cipher(passphrase, salt).ok_or(ExportError::Malformed)?;
    let mut encrypted = encrypted.to_vec();
    let opened = cipher.open_in_place(nonce(), Aad::empty(), &mut encrypted);
    KeyExport::decode(&*opened.map_err(|_| ExportError::WrongPassphrase)?).map_err(|_| ExportError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSPHRASE: &str = "correct horse";

    fn export() -> KeyExport {
        let key = TenantKey { tenant_id: 7, key_id: 5, key: vec![6; 32].into() };
        KeyExport { tenant: Some(Tenant { name: "acme".into(), ..Tenant::default() }), keys: vec![key] }
    }

    /// Encodes format 2 independently of `write`.
    fn with_costs(header: Costs, used: Costs) -> String {
        let (salt, mut encrypted) = ([1; SALT_BYTES], export().encode_to_vec());
        let cipher = used.cipher(PASSPHRASE, &salt).unwrap();
        cipher.seal_in_place_append_tag(nonce(), Aad::empty(), &mut encrypted).unwrap();
        format!("kvtenant-2.{}", URL_SAFE_NO_PAD.encode([&header.encode(), salt.as_slice(), &encrypted].concat()))
    }

    #[test]
    fn only_the_passphrase_opens_an_intact_export() {
        for format in [Format::FixedCosts, Format::RecordedCosts] {
            let text = write(&export(), PASSPHRASE, [1; SALT_BYTES], format).unwrap();
            assert_eq!(read(&format!("{text}\n"), PASSPHRASE), Ok(export()));
            assert_eq!(read(&text, "correct mule"), Err(ExportError::WrongPassphrase));
            let mut changed = text.into_bytes();
            changed[PREFIX.len() + 50] ^= 1;
            assert!(read(&String::from_utf8(changed).unwrap(), PASSPHRASE).is_err());
        }
        for text in ["", PREFIX, "kvkey-x", "kvtenant-2.", "kvtenant-x.AAAA"] {
            assert_eq!(read(text, PASSPHRASE), Err(ExportError::Malformed), "{text}");
        }
        assert_eq!(read("kvtenant-3.AAAA", PASSPHRASE), Err(ExportError::NewerFormat));
    }

    #[test]
    fn an_export_is_read_with_the_parameters_that_it_records() {
        let other = Costs { memory_kib: 64, passes: 3, lanes: 2 };
        assert_eq!(read(&with_costs(other, other), PASSPHRASE), Ok(export()));
        assert_eq!(
            read(&with_costs(Costs { passes: 1, ..other }, other), PASSPHRASE),
            Err(ExportError::WrongPassphrase)
        );
        let excessive = Costs { memory_kib: u32::MAX, ..other };
        assert_eq!(read(&with_costs(excessive, other), PASSPHRASE), Err(ExportError::Malformed));
        let written = write(&export(), PASSPHRASE, [1; SALT_BYTES], Format::RecordedCosts);
        assert_eq!(written.unwrap(), with_costs(CURRENT_COSTS, CURRENT_COSTS));
    }

    #[test]
    fn an_export_of_release_07e7b54f_is_read() {
        let export = read("kvtenant--D-Uj2qryAoAf8I0jNYWEfyqaCKEf1hh55TzNsazu7YrTMHnvyh3HGTpddMXM2LKUTtEm3TjUKAIBE5_8Hk9cEg7jw2kNGEjHslIGRql82JR8_9vxvya1luHKdGWhnw", PASSPHRASE).unwrap();
        assert_eq!((export.tenant.unwrap().name.as_str(), export.keys.len()), ("acme", 1));
    }
}
