//! The keys that verify an identity provider's tokens, from its JSON Web Key Set (RFC 7517).
//!
//! Invariants: a key that cannot verify a supported signature is ignored, because providers also publish encryption
//! keys and other algorithms; a symmetric key is never used.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
use jsonwebtoken::{Algorithm, DecodingKey};
use kv_net::tls::validity::{Signer, TrustedKeys};
use serde_json::Value;

/// The supported algorithms, for error messages.
pub(super) const SUPPORTED: &str = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or EdDSA (Ed25519)";

/// How the names of encryption algorithms for public keys begin (RFC 7518, 4.1).
const ENCRYPTION_PREFIXES: [&str; 3] = ["RSA-OAEP", "RSA1_5", "ECDH-"];

/// The signature keys of a file. There may be none: the node then still serves users with other credentials.
pub(super) struct KeySet(TrustedKeys<Key>);

struct Key {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    public: DecodingKey,
    /// The members of the JWK that `public` was made from.
    components: [Option<String>; 4],
}

/// Equal keys verify the same tokens.
impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.algorithms == other.algorithms && self.components == other.components
    }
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
        Ok(Self(TrustedKeys::new(keys.iter().filter_map(Key::parse).collect())))
    }

    /// Ends the tokens of the keys that only `previous` has.
    pub(super) fn take_over(&mut self, previous: &Self) {
        self.0.take_over(&previous.0);
    }

    /// Whether no key of the file can verify a supported signature.
    pub(super) fn is_empty(&self) -> bool {
        self.0.keys().is_empty()
    }

    /// The keys that may have signed a token with this header. Key ids are optional, and need not be unique.
    pub(super) fn candidates(&self, algorithm: Algorithm, id: Option<&str>) -> Vec<(&DecodingKey, &Signer)> {
        let has_id = |key: &Key| key.id.as_deref().zip(id).is_none_or(|(own, wanted)| own == wanted);
        let fitting = self.0.iter().filter(|(key, _)| key.algorithms.contains(&algorithm) && has_id(key));
        fitting.map(|(key, signer)| (&key.public, signer)).collect()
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
        let components = ["n", "e", "x", "y"].map(encoded);
        (!algorithms.is_empty()).then(|| Self { id: text("kid").map(str::to_owned), algorithms, public, components })
    }
}
