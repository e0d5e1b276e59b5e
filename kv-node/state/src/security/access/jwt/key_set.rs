//! The keys that verify an identity provider's tokens, from its JSON Web Key Set (RFC 7517).
//!
//! Invariants: a key that cannot verify a supported signature is ignored, because providers also publish encryption
//! keys and other algorithms; a symmetric key is never used.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;

/// The supported algorithms, for error messages.
pub(super) const SUPPORTED: &str = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or EdDSA (Ed25519)";

/// How the names of encryption algorithms for public keys begin (RFC 7518, 4.1).
const ENCRYPTION_PREFIXES: [&str; 3] = ["RSA-OAEP", "RSA1_5", "ECDH-"];

/// The signature keys of a file. There may be none: the node then still serves users with other credentials.
pub(super) struct KeySet(Vec<Key>);

struct Key {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
}

impl KeySet {
    /// Reads a JWKS file. The error continues a sentence that names the file.
    pub(super) fn parse(file: &[u8]) -> Result<Self, String> {
        let document: Value = serde_json::from_str(&kv_net::tls::pem::text(file))
            .map_err(|error| format!("is not a JSON Web Key Set: {error}"))?;
        let Some(keys) = document.get("keys").and_then(Value::as_array) else {
            return Err("has no array \"keys\": save the document at the provider's jwks_uri".to_owned());
        };
        if keys.is_empty() {
            return Err("holds no key".to_owned());
        }
        Ok(Self(keys.iter().filter_map(Key::parse).collect()))
    }

    /// Whether no key of the file can verify a supported signature.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys that may have signed a token with this header. Key ids are optional, and need not be unique.
    pub(super) fn candidates(&self, algorithm: Algorithm, id: Option<&str>) -> Vec<&DecodingKey> {
        let has_id = |key: &Key| key.id.as_deref().zip(id).is_none_or(|(own, wanted)| own == wanted);
        self.0.iter().filter(|key| key.algorithms.contains(&algorithm) && has_id(key)).map(|key| &key.public).collect()
    }
}

impl Key {
    fn parse(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk.get(name).and_then(Value::as_str);
        let named = text("alg").unwrap_or_default();
        let signs = |operations: &Vec<Value>| operations.iter().any(|name| name == "verify" || name == "sign");
        if text("use") == Some("enc")
            || ENCRYPTION_PREFIXES.iter().any(|prefix| named.starts_with(prefix))
            || !jwk.get("key_ops").and_then(Value::as_array).is_none_or(|all| all.is_empty() || signs(all))
        {
            return None;
        }
        // RFC 7518 forbids padding and leading zeros, but some libraries write them.
        let encoded = |name: &str| Some(text(name)?.trim_end_matches('=').replace('+', "-").replace('/', "_"));
        let integer = |name: &str| -> Option<Vec<u8>> {
            Some(URL_SAFE_NO_PAD.decode(encoded(name)?).ok()?.into_iter().skip_while(|byte| *byte == 0).collect())
        };
        let point = || DecodingKey::from_ec_components(&encoded("x")?, &encoded("y")?).ok();
        let (mut algorithms, public) = match (text("kty")?, text("crv")) {
            ("RSA", _) => {
                let public = DecodingKey::from_rsa_raw_components(&integer("n")?, &integer("e")?);
                (vec![RS256, RS384, RS512, PS256, PS384, PS512], public)
            }
            ("EC", Some("P-256")) => (vec![ES256], point()?),
            ("EC", Some("P-384")) => (vec![ES384], point()?),
            ("OKP", Some("Ed25519")) => (vec![EdDSA], DecodingKey::from_ed_components(&encoded("x")?).ok()?),
            _ => return None,
        };
        // Without `alg`, or with an unknown one, the type of the key decides.
        if let Ok(only) = named.parse::<Algorithm>() {
            algorithms.retain(|algorithm| *algorithm == only);
        }
        (!algorithms.is_empty()).then(|| Self { id: text("kid").map(str::to_owned), algorithms, public })
    }
}
