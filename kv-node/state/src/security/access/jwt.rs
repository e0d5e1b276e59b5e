//! Verifies an identity provider's JSON Web Tokens (JWT) with the public keys in a JWKS file.
//!
//! Invariants: issuer, audience, `exp` and `nbf` are always checked; a token's algorithm must be one that the key
//! allows; a token signed with a shared secret is refused.
//!
//! Not here: the permissions of a token's roles (`catalog::access`).

mod key_set;

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, AlgorithmFamily, Validation, decode};
use kv_net::tls::validity::{Signer, Validity};
use serde_json::Value;

use self::key_set::{KeySet, SUPPORTED};
use super::credentials::{ExternalProof, UserCredential};

/// Tolerated clock skew between the identity provider and the node.
const LEEWAY_SECONDS: f64 = 30.0;

/// Errors repeat this much of the algorithm that a token names. All supported names are shorter.
const ALGORITHM_CHARS_MAX: usize = 16;

type Claims = serde_json::Map<String, Value>;

/// The settings that say how to check and read a token's claims.
#[derive(Clone, Copy, Debug)]
pub struct ClaimSettings<'a> {
    /// The required issuer.
    pub issuer: &'a str,
    /// The required audience.
    pub audience: &'a str,
    /// The name or path of the claim that names roles.
    pub roles: &'a str,
}

/// An identity provider that the cluster trusts.
pub struct Provider {
    keys: KeySet,
    issuer: String,
    audience: String,
    /// The name or path of the claim that names roles.
    roles: String,
}

/// The fields of a token's header that choose the key. The library's header fails on an algorithm that it does not
/// know.
#[derive(serde::Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
}

/// Returns whether `text` has the form of a JWT.
#[must_use]
pub fn is_jwt(text: &str) -> bool {
    // In base64, `{` followed by a quote or by white space.
    ["ey", "ew"].iter().any(|start| text.trim().starts_with(start)) && text.matches('.').count() == 2
}

impl Provider {
    /// Creates a provider from the content of a JWKS file.
    pub fn new(jwks: &[u8], ClaimSettings { issuer, audience, roles }: ClaimSettings<'_>) -> Result<Self, String> {
        let keys = KeySet::parse(jwks)?;
        Ok(Self { keys, issuer: issuer.to_owned(), audience: audience.to_owned(), roles: roles.to_owned() })
    }

    /// Takes the place of `previous`. Tokens that it has verified end, unless this provider has their key too.
    pub fn take_over(&mut self, previous: &Self) {
        self.keys.take_over(&previous.keys);
    }

    /// Fails if the key set can verify no token at all.
    pub fn check_keys(&self) -> Result<(), String> {
        if self.keys.is_empty() {
            return Err(format!("jwks_file holds no signature key for {SUPPORTED}, so every JWT is refused"));
        }
        Ok(())
    }

    /// The subject of a token with its roles, or why the token is refused.
    pub fn read(&self, text: &str) -> Result<UserCredential, String> {
        self.read_at(text.trim(), Duration::from_millis(kv_node_base::time::now_ms()).as_secs_f64())
    }

    fn read_at(&self, token: &str, now_seconds: f64) -> Result<UserCredential, String> {
        let (claims, signer) = self.verify(token)?;
        let name = claims.get("sub").and_then(Value::as_str).ok_or("the token has no subject (sub)")?.to_owned();
        let validity = Validity { expires_ms: valid_until_ms(&claims, now_seconds)?, signer: Some(signer.clone()) };
        Ok(UserCredential::Named { name, roles: roles(&claims, &self.roles), proof: ExternalProof::Jwt, validity })
    }

    /// The claims of a token whose signature, issuer and audience are right, and the key that signed it.
    fn verify(&self, token: &str) -> Result<(Claims, &Signer), String> {
        self.check_keys()?;
        let header = token.split('.').next().and_then(|header| URL_SAFE_NO_PAD.decode(header).ok());
        let header = header.and_then(|header| serde_json::from_slice::<Header>(&header).ok());
        let Header { alg, kid } = header.ok_or("the token's header is not that of a signed JWT")?;
        let alg: String = alg.chars().take(ALGORITHM_CHARS_MAX).collect();
        let algorithm = alg.parse::<Algorithm>().ok().filter(|algorithm| algorithm.family() != AlgorithmFamily::Hmac);
        let algorithm = algorithm
            .ok_or_else(|| format!("the token's algorithm is {alg:?}, which is not supported: use {SUPPORTED}"))?;
        let mut validation = Validation::new(algorithm);
        // `valid_until_ms` checks the times, for any JSON number.
        validation.validate_exp = false;
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["iss", "aud"]);
        let keys = self.keys.candidates(algorithm, kid.as_deref());
        if keys.is_empty() {
            return Err(format!(
                "jwks_file has no {alg} key with the token's key id (kid): save the provider's current keys"
            ));
        }
        for (key, signer) in keys {
            match decode::<Claims>(token, key, &validation) {
                Ok(verified) => return Ok((verified.claims, signer)),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
                Err(error) => return Err(self.explain(&error)),
            }
        }
        Err("the token's signature is wrong for the keys in jwks_file".to_owned())
    }

    /// The library checks claims after the signature, so only holders of the provider's tokens see the settings.
    fn explain(&self, error: &Error) -> String {
        let kind = error.kind();
        let lacks = |claim: &str| matches!(kind, ErrorKind::MissingRequiredClaim(missing) if missing == claim);
        if matches!(kind, ErrorKind::InvalidAudience) || lacks("aud") {
            format!("the token's audience (aud) does not include jwt_audience {:?}", self.audience)
        } else if matches!(kind, ErrorKind::InvalidIssuer) || lacks("iss") {
            format!("the token's issuer (iss) is not jwt_issuer {:?}", self.issuer)
        } else {
            format!("the token of the identity provider is invalid: {error}")
        }
    }
}

/// The roles in the claim at `path`: an array of names, or one string with spaces or commas between them.
fn roles(claims: &Claims, path: &str) -> Vec<String> {
    match claim(claims, path) {
        Some(Value::String(roles)) => {
            roles.split([' ', ',']).filter(|role| !role.is_empty()).map(str::to_owned).collect()
        }
        Some(Value::Array(roles)) => roles.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Some(_) | None => Vec::new(),
    }
}

/// The claim at a path whose dots separate nested names or belong to a name, as in `kubernetes.io.namespace`. Longer
/// names come first.
fn claim<'c>(claims: &'c Claims, path: &str) -> Option<&'c Value> {
    let nested = |(dot, _): (usize, &str)| claim(claims.get(path.get(..dot)?)?.as_object()?, path.get(dot + 1..)?);
    claims.get(path).or_else(|| path.rmatch_indices('.').find_map(nested))
}

/// When a token expires, in milliseconds since the Unix epoch; fails if the token is not valid at `now_seconds`.
///
/// `exp` and `nbf` are NumericDates (RFC 7519): seconds of any size, which may have a fraction.
fn valid_until_ms(claims: &Claims, now_seconds: f64) -> Result<u64, String> {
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
mod provider_tests;

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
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
    fn only_a_token_of_the_provider_for_this_cluster_is_valid() {
        let pair = Ed25519KeyPair::generate().unwrap();
        let key = json!({ "kty": "OKP", "crv": "Ed25519", "kid": "a", "x": encode(pair.public_key()) });
        let jwks = json!({ "keys": [key] }).to_string();
        let settings = ClaimSettings { issuer: "https://id.example", audience: "kv", roles: "groups" };
        let provider = Provider::new(jwks.as_bytes(), settings).unwrap();
        let token = |header: Value, claims: Value| {
            let body = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
            format!("{body}.{}", encode(pair.sign(body.as_bytes())))
        };
        let header = json!({ "alg": "EdDSA", "kid": "a" });
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        let claims =
            json!({ "iss": "https://id.example", "aud": "kv", "sub": "ann", "exp": now + 60, "groups": ["app"] });
        let Ok(UserCredential::Named { name, roles, .. }) = provider.read(&token(header.clone(), claims.clone()))
        else {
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
            let credential = provider.read(&token(header.clone(), with("exp", exp.clone())));
            assert!(
                matches!(credential, Ok(UserCredential::Named { validity, .. }) if validity.expires_ms > now * 1000),
                "{exp}"
            );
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
        let settings = ClaimSettings { issuer: "", audience: "", roles: "" };
        assert!(Provider::new(b"{}", settings).is_err() && Provider::new(b"{\"keys\":[]}", settings).is_err());
    }
}
