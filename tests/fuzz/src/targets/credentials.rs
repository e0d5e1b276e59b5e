//! Tokens, API keys, password hashes, JWTs and their key sets, cluster secrets, and PEM files.

use std::sync::LazyLock;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use kv_net::tls::pem;
use kv_net::tls::secret::ClusterSecret;
use kv_net::tls::validity::TrustedKeys;
use kv_node::security::access::credentials::{self, Claims, JoinToken, UserCredential};
use kv_node::security::access::jwt::{ClaimSettings, Provider};
use serde_json::{Value, json};

use crate::support::{KEY, Seeds, fields, text, texts, utf16};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "credentials",
    parsers: &[
        Parser { check: token, seeds: token_seeds },
        Parser { check: password_hash, seeds: || texts(&["$argon2id$v=19$m=8,t=1,p=1$AAAAAAAAAAA$AAAAAAAAAAAAAAAA"]) },
        Parser { check: jwt, seeds: || texts(&[&format!("{JWT_HEADER}¦{JWT_CLAIMS}")]) },
        Parser { check: key_set, seeds: key_set_seeds },
        Parser { check: secret_file, seeds: || texts(&[&format!("# c\n{}\r\n", secrets()[0].reveal())]) },
        Parser { check: pem_file, seeds: pem_seeds },
    ],
    words: "none HS256 ES256 P-384 null ENCRYPTED RSA Proc-Type: -----",
};

const CLUSTER_ID: &str = "c";
const JWT_HEADER: &str = r#"{"alg":"EdDSA","kid":"k"}"#;
const JWT_CLAIMS: &str = r#"{"iss":"i","aud":["a"],"sub":"s","nbf":1,"exp":99999999999,"r":{"s":["x"]}}"#;
/// The issuer, the audience and the claim with the roles.
const JWT_SETTINGS: ClaimSettings<'static> = ClaimSettings { issuer: "i", audience: "a", roles: "r.s" };

static SIGNER: LazyLock<Ed25519KeyPair> = LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&KEY).unwrap());

pub(super) fn secrets() -> Vec<ClusterSecret> {
    ClusterSecret::parse_all(&format!("kvsecret-{}", URL_SAFE_NO_PAD.encode(KEY))).unwrap()
}

fn join_token() -> JoinToken {
    JoinToken { authority: "a".into(), number: vec![1], expires_ms: 2, cluster_id: CLUSTER_ID.into() }
}

/// An accepted token has the content that was signed.
fn token(input: &[u8]) -> Option<()> {
    let text = text(input)?;
    if JoinToken::read(text).is_some() {
        assert_eq!(JoinToken::open(&secrets(), CLUSTER_ID, text)?, join_token());
    } else if let UserCredential::Token(login) = credentials::read(&TrustedKeys::new(secrets()), CLUSTER_ID, text)? {
        assert_eq!((login.user_id, login.password_version, login.validity.expires_ms), (1, 2, 3));
    }
    Some(())
}

fn token_seeds() -> Seeds {
    let secret = &secrets()[0];
    let claims = Claims { user_id: 1, password_version: 2, expires_ms: 3, cluster_id: CLUSTER_ID.into() };
    texts(&[&credentials::token(secret, &claims), &join_token().text(secret), "kvkey-0123-secret"])
}

/// Only parses the hash, because verifying is slow by design.
fn password_hash(input: &[u8]) -> Option<()> {
    credentials::is_password_hash(text(input)?).then_some(())
}

fn sign(header: &[u8], claims: &[u8]) -> String {
    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(SIGNER.sign(message.as_bytes())))
}

/// The fields are a header and claims, which the target signs. An accepted token names the issuer and the audience.
fn jwt(input: &[u8]) -> Option<()> {
    static PROVIDER: LazyLock<Provider> = LazyLock::new(|| Provider::new(&key_set_seeds()[0], JWT_SETTINGS).unwrap());
    let [header, claims] = fields(input)?;
    PROVIDER.read(&sign(header, claims)).ok()?;
    let claims: Value = serde_json::from_slice(claims).unwrap();
    for (claim, expected) in
        [(&claims["iss"], json!(JWT_SETTINGS.issuer)), (&claims["aud"], json!(JWT_SETTINGS.audience))]
    {
        assert!(*claim == expected || claim.as_array().is_some_and(|all| all.contains(&expected)));
    }
    Some(())
}

/// No key accepts an Ed25519 signature as one of another algorithm.
fn key_set(input: &[u8]) -> Option<()> {
    let provider = Provider::new(input, JWT_SETTINGS).ok()?;
    let read =
        |algorithm| provider.read(&sign(JWT_HEADER.replace("EdDSA", algorithm).as_bytes(), JWT_CLAIMS.as_bytes()));
    assert!(["RS256", "ES256", "ES384"].into_iter().all(|algorithm| read(algorithm).is_err()));
    read("EdDSA").ok().map(drop)
}

fn key_set_seeds() -> Seeds {
    let public = URL_SAFE_NO_PAD.encode(SIGNER.public_key());
    let keys = json!({"keys": [
        {"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": public, "use": "sig"},
        {"kty": "EC", "crv": "P-256", "x": public, "y": public, "key_ops": ["verify"]},
        {"kty": "RSA", "alg": "RS256", "n": public, "e": "AQAB"},
    ]});
    vec![keys.to_string().into()]
}

fn secret_file(input: &[u8]) -> Option<()> {
    let text = text(input)?;
    assert!(ClusterSecret::parse_all(text).ok()?.iter().all(|secret| text.contains(&secret.reveal())));
    Some(())
}

/// A certificate survives a round trip.
fn pem_file(input: &[u8]) -> Option<()> {
    for certificate in pem::certificates(input).unwrap_or_default() {
        assert_eq!(pem::certificates(pem::encode(&certificate).as_bytes()), Ok(vec![certificate]));
    }
    pem::private_key(input).ok().map(drop)
}

fn pem_seeds() -> Seeds {
    let key = SIGNER.to_pkcs8v1().unwrap().as_ref().to_vec();
    let block = |label| format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(&key));
    let file = ["CERTIFICATE", "PRIVATE KEY"].map(block).concat();
    vec![utf16(&file), file.into(), key]
}
