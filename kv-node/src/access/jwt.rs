//! Tokens of an identity provider (JWT), checked by the keys in a file (JWKS).
//!
//! Invariants: issuer, audience, `exp` and `nbf` are always checked; the kind of signature is the key's, whatever the token says; a token signed
//! with a shared secret is refused.
//!
//! Not here: what the roles in a token allow (catalog, access).

use std::collections::HashMap;
use std::time::Duration;

use jsonwebtoken::jwk::JwkSet;
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use serde_json::Value;

use super::credentials::Shown;

/// How far clocks may differ.
const LEEWAY_SECONDS: f64 = 30.0;

/// An identity provider that the cluster believes.
pub struct Provider {
    keys: JwkSet,
    issuer: String,
    audience: String,
    /// The claim that names roles.
    roles: String,
}

/// Whether a text has the form of such a token.
#[must_use]
pub fn is_jwt(text: &str) -> bool {
    text.trim().starts_with("eyJ") && text.matches('.').count() == 2
}

impl Provider {
    /// With the keys of a JWKS file.
    pub fn new(jwks: &[u8], (issuer, audience, roles): (&str, &str, &str)) -> Result<Self, String> {
        let keys: JwkSet = serde_json::from_slice(jwks).map_err(|error| format!("is no key set (JWKS): {error}"))?;
        if keys.keys.is_empty() {
            return Err("holds no key".to_owned());
        }
        Ok(Self { keys, issuer: issuer.to_owned(), audience: audience.to_owned(), roles: roles.to_owned() })
    }

    /// Who a token is of, and what its provider says of it; or why it does not hold.
    pub fn read(&self, text: &str) -> Result<Shown, String> {
        let wrong =
            |error: jsonwebtoken::errors::Error| format!("the token of the identity provider does not hold: {error}");
        let header = decode_header(text.trim()).map_err(wrong)?;
        let algorithm = header.alg;
        if !matches!(algorithm, Algorithm::RS256 | Algorithm::ES256 | Algorithm::EdDSA) {
            return Err(format!("the token is signed by {algorithm:?}; RS256, ES256 and EdDSA are taken"));
        }
        let key = match &header.kid {
            Some(id) => self.keys.find(id),
            None => self.keys.keys.first().filter(|_| self.keys.keys.len() == 1),
        };
        let key = key.ok_or("the key set has no key that the token names: is jwks_file the provider's newest?")?;
        let key = DecodingKey::from_jwk(key).map_err(wrong)?;
        let mut validation = Validation::new(algorithm);
        // `valid_until_ms` checks the times, for any JSON number.
        validation.validate_exp = false;
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["iss", "aud", "sub"]);
        let claims = decode::<HashMap<String, Value>>(text.trim(), &key, &validation).map_err(wrong)?.claims;
        let name = claims.get("sub").and_then(Value::as_str).ok_or("the token names nobody (sub)")?.to_owned();
        let roles = match claims.get(&self.roles) {
            Some(Value::String(roles)) => {
                roles.split([' ', ',']).filter(|role| !role.is_empty()).map(str::to_owned).collect()
            }
            Some(Value::Array(roles)) => roles.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            Some(_) | None => Vec::new(),
        };
        let now_seconds = Duration::from_millis(crate::time::now_ms()).as_secs_f64();
        Ok(Shown::Named { name, roles, expires_ms: valid_until_ms(&claims, now_seconds)? })
    }
}

/// When a token expires, in milliseconds since the Unix epoch; fails if the token is not valid at `now_seconds`.
///
/// `exp` and `nbf` are NumericDates (RFC 7519): seconds of any size, which may have a fraction.
fn valid_until_ms(claims: &HashMap<String, Value>, now_seconds: f64) -> Result<u64, String> {
    let seconds = |claim: &str| {
        let value = claims.get(claim).filter(|value| !value.is_null());
        value
            .map(|value| value.as_f64().ok_or_else(|| format!("the token's {claim} claim is not a number")))
            .transpose()
    };
    if seconds("nbf")?.is_some_and(|not_before| now_seconds < not_before - LEEWAY_SECONDS) {
        return Err(
            "the token is not valid yet (nbf): check the clocks of the identity provider and the node".to_owned()
        );
    }
    let expires = seconds("exp")?.ok_or("the token has no exp claim")? + LEEWAY_SECONDS;
    if expires <= now_seconds {
        return Err("the token has expired (exp): get a new one from the identity provider".to_owned());
    }
    // The cast saturates.
    Ok((expires * 1000.0) as u64)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::json;

    use super::*;

    fn encode(bytes: impl AsRef<[u8]>) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    #[test]
    fn a_token_is_valid_from_nbf_until_exp_with_leeway() {
        let until = |claims: Value| valid_until_ms(&serde_json::from_value(claims).unwrap(), 1000.0);
        for (claims, expected) in [
            (json!({ "exp": 2000 }), 2_030_000),
            (json!({ "exp": 970.5 }), 1_000_500),
            (json!({ "exp": u64::MAX, "nbf": i64::MIN }), u64::MAX),
            (json!({ "exp": 2000, "nbf": 1030 }), 2_030_000),
        ] {
            assert_eq!(until(claims.clone()), Ok(expected), "{claims}");
        }
        for (claims, reason) in [
            (json!({}), "no exp"),
            (json!({ "exp": 970 }), "has expired"),
            (json!({ "exp": -30 }), "has expired"),
            (json!({ "exp": "2000" }), "exp claim is not a number"),
            (json!({ "exp": 2000, "nbf": 1030.5 }), "not valid yet"),
            (json!({ "exp": u64::MAX, "nbf": u64::MAX }), "not valid yet"),
            (json!({ "exp": 2000, "nbf": "0" }), "nbf claim is not a number"),
        ] {
            assert!(until(claims.clone()).unwrap_err().contains(reason), "{claims}");
        }
    }

    #[test]
    fn only_a_token_of_the_provider_for_this_cluster_holds() {
        let pair = Ed25519KeyPair::generate().unwrap();
        let key = json!({ "kty": "OKP", "crv": "Ed25519", "kid": "a", "x": encode(pair.public_key()) });
        let jwks = json!({ "keys": [key] }).to_string();
        let provider = Provider::new(jwks.as_bytes(), ("https://id.example", "kv", "groups")).unwrap();
        let token = |header: Value, claims: Value| {
            let body = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
            format!("{body}.{}", encode(pair.sign(body.as_bytes())))
        };
        let header = json!({ "alg": "EdDSA", "kid": "a" });
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        let claims =
            json!({ "iss": "https://id.example", "aud": "kv", "sub": "ann", "exp": now + 60, "groups": ["app"] });
        let Ok(Shown::Named { name, roles, .. }) = provider.read(&token(header.clone(), claims.clone())) else {
            panic!("it holds")
        };
        assert_eq!((name.as_str(), roles), ("ann", vec!["app".to_owned()]));
        let with = |field: &str, value: Value| {
            let mut claims = claims.clone();
            claims[field] = value;
            claims
        };
        let wrong =
            [with("iss", json!("x")), with("aud", json!("x")), with("exp", json!(now - 60)), with("sub", json!(7))];
        for exp in [json!(u64::MAX), json!(1e300), json!(now as f64 + 60.5)] {
            let shown = provider.read(&token(header.clone(), with("exp", exp.clone())));
            assert!(matches!(shown, Ok(Shown::Named { expires_ms, .. }) if expires_ms > now * 1000), "{exp}");
        }
        for claims in wrong.into_iter().chain([with("nbf", json!(now + 86_400)), with("exp", Value::Null)]) {
            assert!(provider.read(&token(header.clone(), claims.clone())).is_err(), "{claims}");
        }
        for header in
            [json!({ "alg": "none" }), json!({ "alg": "HS256", "kid": "a" }), json!({ "alg": "EdDSA", "kid": "b" })]
        {
            assert!(provider.read(&token(header.clone(), claims.clone())).is_err(), "{header}");
        }
        let mut forged = token(header, claims);
        forged.replace_range(forged.len() - 4.., "AAAA");
        assert!(provider.read(&forged).is_err());
        assert!(Provider::new(b"{}", ("", "", "")).is_err() && Provider::new(b"{\"keys\":[]}", ("", "", "")).is_err());
    }
}
