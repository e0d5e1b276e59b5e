//! Tokens of identity providers work at every entry point (gRPC, REST and Redis), and grant only the subject's own
//! roles.
//!
//! The gate signs the claims in `tests/identity` again, because the recorded tokens have expired. The long tier starts
//! the providers.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_proto::pb::access::v1::GetCallerRequest;
use kv_proto::pb::access::v1::access_service_client::AccessServiceClient;
use kv_tests::clients::kvctl::{expect, expect_without_secret};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::files::find_program;
use kv_tests::ports::free_port;
use kv_tier::HANG_TIMEOUT;
use serde_json::{Map, Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;
use tonic::transport::Channel;

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/identity");
const SERVICE_ACCOUNT: &str = "system:serviceaccount:shop:web";

/// The output of `tests/identity/record_tokens.py`.
#[derive(serde::Deserialize)]
struct Recording {
    version: String,
    issuer: String,
    jwks: Value,
    tokens: BTreeMap<String, String>,
}

fn recorded(provider: &str) -> Result<Recording> {
    Ok(serde_json::from_slice(&fs::read(format!("{RECORDINGS}/{provider}.json"))?)?)
}

fn token<'r>(recording: &'r Recording, name: &str) -> Result<&'r str> {
    recording.tokens.get(name).map(String::as_str).with_context(|| format!("no token {name}"))
}

/// A node that accepts the tokens of a recording's provider, and has the role `app`.
struct Site {
    cluster: Cluster,
    directory: TempDir,
    redis: String,
}

impl Site {
    async fn start(recording: &Recording) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let (jwks, redis) = (directory.path().join("jwks.json"), format!("127.0.0.1:{}", free_port()?));
        fs::write(&jwks, recording.jwks.to_string())?;
        let lines = [
            format!("jwks_file = {jwks:?}"),
            format!("jwt_issuer = {:?}", recording.issuer),
            "jwt_audience = \"kv\"".to_owned(),
            "jwt_roles = \"realm_access.roles\"".to_owned(),
            format!("redis_listen = {redis:?}"),
        ];
        let settings = lines.into_iter().fold(Settings::default().secure().nodes(1).shards(1), Settings::line);
        let site = Self { cluster: Cluster::start(settings).await?, directory, redis };
        site.as_operator(&["role", "create", "app", "--grant", "read,write:default:app/"]).await?;
        Ok(site)
    }

    async fn as_operator(&self, arguments: &[&str]) -> Result<String> {
        Ok(expect(&self.cluster.endpoints(), arguments, 0).await?.stdout)
    }

    async fn with_token(&self, token: &str, arguments: &[&str], code: i32) -> Result<String> {
        let file = self.directory.path().join("token").display().to_string();
        fs::write(&file, token)?;
        expect_without_secret(&self.cluster.endpoints(), &[("KV_TOKEN_FILE", &file)], arguments, code).await
    }

    /// The whole response to a request without a body.
    async fn rest(&self, request: &str, authorization: &str) -> Result<String> {
        let address = self.cluster.node(1).http_address();
        let mut stream = TcpStream::connect(&address).await?;
        let head = format!(
            "{request} HTTP/1.1\r\nHost: {address}\r\nAuthorization: {authorization}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await?;
        let mut response = String::new();
        timeout(HANG_TIMEOUT, stream.read_to_string(&mut response)).await??;
        Ok(response)
    }

    async fn redis(&self, auth: &[&str]) -> Result<Redis> {
        let mut redis = Redis(BufReader::new(TcpStream::connect(&self.redis).await?));
        let reply = redis.call(&[&["AUTH"][..], auth].concat()).await?;
        ensure!(reply == "+OK", "{reply}");
        Ok(redis)
    }

    /// Checks that the token has the permissions of the role `app` and no others.
    async fn check_is_app(&self, token: &str) -> Result<()> {
        self.with_token(token, &["put", "app/1", "x"], 0).await?;
        ensure!(self.with_token(token, &["put", "other", "x"], 1).await?.contains("may not write"));
        let response = self.rest("GET /v1/whoami", &format!("bearer {token}")).await?;
        ensure!(response.starts_with("HTTP/1.1 200") && response.contains("\"app\""), "{response}");
        self.redis(&[token]).await.map(drop)
    }
}

struct Redis(BufReader<TcpStream>);

impl Redis {
    /// The content of a bulk string, or the line of another simple reply.
    async fn call(&mut self, words: &[&str]) -> Result<String> {
        let encoded: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        self.0.write_all(format!("*{}\r\n{encoded}", words.len()).as_bytes()).await?;
        let mut line = String::new();
        timeout(HANG_TIMEOUT, self.0.read_line(&mut line)).await??;
        let Some(length) = line.trim().strip_prefix('$') else { return Ok(line.trim().to_owned()) };
        let mut content = vec![0; length.parse::<usize>()? + 2];
        timeout(HANG_TIMEOUT, self.0.read_exact(&mut content)).await??;
        Ok(String::from_utf8(content)?.trim().to_owned())
    }
}

/// Keycloak's recorded key set with one more key, which signs recorded claims again.
struct Signer {
    key: Ed25519KeyPair,
    recording: Recording,
}

impl Signer {
    fn new() -> Result<Self> {
        let key = Ed25519KeyPair::generate().ok().context("no random bytes")?;
        let mut recording = recorded("keycloak")?;
        let public =
            json!({ "kty": "OKP", "crv": "Ed25519", "kid": "test", "x": URL_SAFE_NO_PAD.encode(key.public_key()) });
        recording.jwks.get_mut("keys").and_then(Value::as_array_mut).context("no keys")?.push(public);
        Ok(Self { key, recording })
    }

    /// Signs the claims of a provider's service account for this subject, valid from now.
    fn sign(&self, provider: &str, subject: &str) -> Result<String> {
        let recording = recorded(provider)?;
        let claims = token(&recording, "service")?.split('.').nth(1).context("no claims")?;
        let mut claims: Map<String, Value> = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims)?)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64();
        for (name, seconds) in [("iat", now), ("nbf", now), ("exp", now + 3600.0)] {
            claims.insert(name.to_owned(), json!(seconds));
        }
        claims.insert("iss".to_owned(), json!(self.recording.issuer));
        claims.insert("sub".to_owned(), json!(subject));
        let header = URL_SAFE_NO_PAD.encode(r#"{"alg":"EdDSA","kid":"test"}"#);
        let body = format!("{header}.{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(&claims)?));
        Ok(format!("{body}.{}", URL_SAFE_NO_PAD.encode(self.key.sign(body.as_bytes()))))
    }
}

#[tokio::test]
async fn subjects_of_identity_providers_are_users_at_every_entry_point() -> Result<()> {
    let signer = Signer::new()?;
    let site = Site::start(&signer.recording).await?;
    site.as_operator(&["user", "create", "root", "--admin", "--no-password"]).await?;
    let root = format!("BEARER  {}", signer.sign("kubernetes", "root")?);
    let of_github = "repo:an-organisation/a-repository-with-a-long-name:environment:EU West";
    for subject in [SERVICE_ACCOUNT, "auth0|65f0c1", of_github] {
        let token = signer.sign("kubernetes", subject)?;
        ensure!(site.with_token(&token, &["whoami"], 1).await?.contains("there is no user"));
        site.as_operator(&["user", "create", subject, "--role", "app", "--no-password"]).await?;
        site.check_is_app(&token).await?;
        let mut redis = site.redis(&[subject, &token]).await?;
        ensure!(redis.call(&["ACL", "WHOAMI"]).await? == subject);
        let info = redis.call(&["CLIENT", "INFO"]).await?;
        ensure!(info.split(' ').all(|field| field.contains('=')), "{info}");
        ensure!(site.redis(&["root", &token]).await.is_err());

        let escaped: String = subject.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let response = site.rest(&format!("DELETE /v1/users/{escaped}"), &root).await?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        ensure!(redis.call(&["ACL", "WHOAMI"]).await?.starts_with("-NOAUTH"));
    }

    let password = site.directory.path().join("password").display().to_string();
    fs::write(&password, "a long enough password")?;
    let root_token = site.directory.path().join("root").display().to_string();
    fs::write(&root_token, signer.sign("kubernetes", "root")?)?;
    let variables = [("KV_TOKEN_FILE", &*root_token), ("KV_PASSWORD_FILE", &*password)];
    expect_without_secret(&site.cluster.endpoints(), &variables, &["user", "create", of_github], 0).await?;
    site.redis(&[of_github, "a long enough password"]).await?;

    let plain = Channel::from_shared(format!("http://{}", site.cluster.node(1).address()))?;
    let mut grpc = AccessServiceClient::new(plain.connect().await?);
    for (authorization, expected) in [(root.clone(), Some("root")), (root.replace("BEARER", "Basic"), None)] {
        let mut request = tonic::Request::new(GetCallerRequest {});
        request.metadata_mut().insert("authorization", authorization.parse()?);
        let name = grpc.get_caller(request).await.ok().map(|response| response.into_inner().name);
        ensure!(name.as_deref() == expected, "{name:?}");
    }
    site.cluster.finish().await
}

#[tokio::test]
async fn a_subject_with_nested_roles_inherits_nothing_from_a_local_namesake() -> Result<()> {
    let signer = Signer::new()?;
    let site = Site::start(&signer.recording).await?;
    site.as_operator(&["user", "create", "ann", "--role", "app", "--no-password"]).await?;
    site.as_operator(&["role", "create", "/staff", "--grant", "write:default:other"]).await?;
    site.as_operator(&["user", "update", "ann", "--add-role", "/staff"]).await?;
    let (local, external) = (signer.sign("kubernetes", "ann")?, signer.sign("keycloak", "ann")?);
    site.with_token(&local, &["put", "other", "x"], 0).await?;
    site.check_is_app(&external).await?;

    let lease = site.with_token(&local, &["-o", "json", "lease", "grant", "10m"], 0).await?;
    let lease = serde_json::from_str::<Value>(&lease)?["id"].as_str().context("no lease id")?.to_owned();
    ensure!(site.with_token(&external, &["lease", "revoke", &lease], 1).await?.contains("does not own"));

    let (mut of_local, mut of_external) = (site.redis(&[&local]).await?, site.redis(&["ann", &external]).await?);
    let id = of_local.call(&["CLIENT", "ID"]).await?;
    ensure!(of_external.call(&["CLIENT", "KILL", "ID", id.trim_start_matches(':')]).await? == ":0");
    ensure!(of_local.call(&["PING"]).await? == "+PONG");

    kv_tests::wait::until("the audit log to name the subject", HANG_TIMEOUT, || async {
        let audit = site.as_operator(&["audit", "query", "ann"]).await?;
        ensure!(audit.contains("external user ann"), "{audit}");
        Ok(())
    })
    .await?;
    site.cluster.finish().await
}

/// Records new tokens with the provider's programs on the PATH. Returns `None` and reports a skip if a program is
/// missing.
async fn record(provider: &str, programs: &[&str]) -> Result<Option<Recording>> {
    let Some(found) = programs.iter().copied().map(find_program).collect::<Option<Vec<PathBuf>>>() else {
        kv_tier::skip(format!("{} on the PATH", programs.join(" and ")))?;
        return Ok(None);
    };
    let ran = CommandOutput::of(
        Command::new("python3").arg(format!("{RECORDINGS}/record_tokens.py")).arg(provider).args(found),
    )
    .await?;
    ensure!(ran.code == Some(0), "{}", ran.stderr);
    let recording: Recording = serde_json::from_str(&ran.stdout)?;
    eprintln!("{provider} {}", recording.version);
    Ok(Some(recording))
}

#[tokio::test]
#[ignore = "long tier: starts Keycloak"]
async fn tokens_of_a_real_keycloak_have_their_realm_roles() -> Result<()> {
    let Some(recording) = record("keycloak", &["kc.sh"]).await? else { return Ok(()) };
    let site = Site::start(&recording).await?;
    for name in ["service", "RS256", "RS512", "PS256", "ES256", "ES384", "EdDSA"] {
        site.check_is_app(token(&recording, name)?).await.context(name)?;
    }
    for (name, cause) in [("ES512", "not supported"), ("no-audience", "jwt_audience")] {
        ensure!(site.with_token(token(&recording, name)?, &["whoami"], 1).await?.contains(cause), "{name}");
    }
    site.cluster.finish().await
}

#[tokio::test]
#[ignore = "long tier: starts a Kubernetes API server"]
async fn the_token_of_a_real_kubernetes_service_account_is_its_user() -> Result<()> {
    let Some(recording) = record("kubernetes", &["kube-apiserver", "etcd"]).await? else { return Ok(()) };
    let site = Site::start(&recording).await?;
    site.as_operator(&["user", "create", SERVICE_ACCOUNT, "--role", "app", "--no-password"]).await?;
    site.check_is_app(token(&recording, "service")?).await?;
    ensure!(site.with_token(token(&recording, "no-audience")?, &["whoami"], 1).await?.contains("jwt_audience"));
    site.cluster.finish().await
}
