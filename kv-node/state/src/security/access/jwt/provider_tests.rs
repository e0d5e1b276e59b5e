//! Tokens and key sets as identity providers write them. Those in `tests/identity` were recorded from the real programs.

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;

use super::*;

fn recorded(provider: &str) -> Value {
    let path = format!("{}/../../tests/identity/{provider}.json", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// The subject and the sorted roles of a recorded token, at the time when it was issued.
fn read_recorded(recorded: &Value, token: &str, roles_claim: &str) -> Result<(String, Vec<String>), String> {
    let token = recorded["tokens"][token].as_str().unwrap();
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    let issued = serde_json::from_slice::<Value>(&claims).unwrap()["iat"].as_f64().unwrap();
    let settings = ClaimSettings { issuer: recorded["issuer"].as_str().unwrap(), audience: "kv", roles: roles_claim };
    let provider = Provider::new(recorded["jwks"].to_string().as_bytes(), settings)?;
    assert!(is_jwt(token));
    let UserCredential::Named { name, mut roles, .. } = provider.read_at(token, issued)? else {
        panic!("not a JWT's identity")
    };
    roles.sort();
    Ok((name, roles))
}

#[test]
fn keycloak_names_roles_in_nested_claims_and_signs_with_many_algorithms() {
    let keycloak = recorded("keycloak");
    let roles = |token, claim| read_recorded(&keycloak, token, claim).map(|(_, roles)| roles.join(" "));
    for algorithm in ["RS256", "RS512", "PS256", "ES256", "ES384", "EdDSA"] {
        let expected = "app default-roles-shop offline_access uma_authorization";
        assert_eq!(roles(algorithm, "realm_access.roles").as_deref(), Ok(expected), "{algorithm}");
    }
    assert_eq!(roles("service", "realm_access.roles").unwrap(), "app");
    assert_eq!(roles("RS256", "resource_access.kv.example.roles").unwrap(), "reader");
    assert_eq!(roles("RS256", "groups").unwrap(), "/staff");
    assert!(roles("ES512", "groups").unwrap_err().contains("\"ES512\", which is not supported"));
    assert!(roles("no-audience", "groups").unwrap_err().contains("does not include jwt_audience \"kv\""));
}

#[test]
fn kubernetes_names_a_service_account_and_its_namespace() {
    let mut kubernetes = recorded("kubernetes");
    let subject = "system:serviceaccount:shop:web".to_owned();
    assert_eq!(read_recorded(&kubernetes, "service", "roles"), Ok((subject.clone(), vec![])));
    assert_eq!(read_recorded(&kubernetes, "service", "kubernetes.io.namespace"), Ok((subject, vec!["shop".into()])));
    assert!(read_recorded(&kubernetes, "no-audience", "roles").unwrap_err().contains("jwt_audience"));
    kubernetes["issuer"] = json!("https://kubernetes.default.svc");
    assert!(read_recorded(&kubernetes, "service", "roles").unwrap_err().contains("is not jwt_issuer"));
}

#[test]
fn a_key_verifies_tokens_only_as_its_key_set_allows() {
    let kubernetes = recorded("kubernetes");
    let key = &kubernetes["jwks"]["keys"][0];
    let with = |changes: Value| {
        let mut key = key.as_object().unwrap().clone();
        key.extend(changes.as_object().unwrap().clone());
        key.retain(|_, value| !value.is_null());
        Value::Object(key)
    };
    let read = |keys: Value| {
        let mut changed = kubernetes.clone();
        changed["jwks"]["keys"] = keys;
        read_recorded(&changed, "service", "roles")
    };
    let modulus = [vec![0], URL_SAFE_NO_PAD.decode(key["n"].as_str().unwrap()).unwrap()].concat();
    let other_modulus =
        recorded("keycloak")["jwks"]["keys"].as_array().unwrap().iter().find_map(|key| key.get("n")).cloned();
    for keys in [
        json!([with(json!({ "alg": null, "use": null, "kid": null }))]),
        json!([with(json!({ "use": "jwt-svid", "key_ops": ["verify"], "alg": "RSA256" }))]),
        json!([with(json!({ "n": base64::engine::general_purpose::STANDARD.encode(modulus) }))]),
        json!([with(json!({ "n": other_modulus, "use": "enc" })), with(json!({ "n": other_modulus })), key]),
        json!([7, { "kty": "RSA", "kid": 1 }, { "kty": "AKP", "alg": "ML-DSA-44" }, { "kty": "OKP", "crv": "Ed448" }, key]),
    ] {
        assert!(read(keys.clone()).is_ok(), "{keys}");
    }
    for (changes, cause) in [
        (json!({ "use": "enc" }), "holds no signature key"),
        (json!({ "use": null, "alg": "RSA-OAEP-256" }), "holds no signature key"),
        (json!({ "key_ops": ["wrapKey"] }), "holds no signature key"),
        (json!({ "kty": "oct", "k": "c2VjcmV0" }), "holds no signature key"),
        (json!({ "alg": "PS256" }), "has no RS256 key"),
        (json!({ "kid": "another" }), "has no RS256 key"),
        (json!({ "n": other_modulus }), "signature is wrong"),
    ] {
        let error = read(json!([with(changes.clone())])).unwrap_err();
        assert!(error.contains(cause), "{changes}: {error}");
    }
}

#[test]
fn a_key_set_may_be_saved_by_powershell_but_is_not_the_discovery_document() {
    let text = format!("\u{feff}{}\r\n", recorded("kubernetes")["jwks"]);
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(KeySet::parse(text.as_bytes()).is_ok() && KeySet::parse(&utf16).is_ok());
    assert!(KeySet::parse(br#"{"issuer": "https://id.example"}"#).is_err_and(|error| error.contains("jwks_uri")));
}

#[test]
fn a_claim_with_the_whole_name_comes_before_a_nested_one() {
    let claims = json!({
        "https://kv.example/roles": ["auth0"],
        "https://kv.example/app": { "roles": "nested, twice" },
        "a.b": ["whole"],
        "a": { "b": ["nested"], "c": { "d.e": ["deep", 7] } },
        "a.c": { "other": [] },
        "text": "x",
    });
    for (path, expected) in [
        ("https://kv.example/roles", &["auth0"][..]),
        ("https://kv.example/app.roles", &["nested", "twice"][..]),
        ("a.b", &["whole"][..]),
        ("a.c.d.e", &["deep"][..]),
    ] {
        assert_eq!(roles(claims.as_object().unwrap(), path), expected, "{path}");
    }
    for path in ["", ".", "a", "a.", "a.x", "a.b.0", "text.x", "b"] {
        assert!(roles(claims.as_object().unwrap(), path).is_empty(), "{path}");
    }
}

#[test]
fn a_token_may_have_fractions_a_spaced_header_and_any_subject() {
    let pairs = [Ed25519KeyPair::generate().unwrap(), Ed25519KeyPair::generate().unwrap()];
    let key = |pair: &Ed25519KeyPair| json!({ "kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(pair.public_key()) });
    let jwks = json!({ "keys": [key(&pairs[0]), key(&pairs[1])] }).to_string();
    let provider =
        Provider::new(jwks.as_bytes(), ClaimSettings { issuer: "id", audience: "kv", roles: "roles" }).unwrap();
    let read = |header: &str, subject: &str| {
        let claims = json!({ "iss": "id", "aud": "kv", "sub": subject, "iat": 99.25, "nbf": 99.5, "exp": 100.75 });
        let body = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims.to_string()));
        let token = format!("{body}.{}", URL_SAFE_NO_PAD.encode(pairs[1].sign(body.as_bytes())));
        assert!(is_jwt(&token), "{header}");
        provider.read_at(&token, 100.0)
    };
    let header = r#"{"alg":"EdDSA"}"#;
    for header in [header, r#"{ "alg": "EdDSA" }"#, "{\n  \"alg\": \"EdDSA\"\n}"] {
        let Ok(UserCredential::Named { name, roles, validity, .. }) = read(header, "auth0|Zoë 7") else {
            panic!("{header} is refused")
        };
        assert_eq!((name.as_str(), roles.len(), validity.expires_ms), ("auth0|Zoë 7", 0, 130_750));
    }
    for subject in ["", "ann\r\n+OK", "\u{1b}[2Jann"] {
        // The name is neither refused nor cleaned, which could turn it into the name of another user.
        assert!(
            matches!(read(header, subject), Ok(UserCredential::Named { name, .. }) if name == subject),
            "{subject:?}"
        );
    }
}
