//! kvctl sends a saved login only to the endpoints and CA that it was created for, and accepts self-signed certificates
//! in the common file formats. A node explains why it cannot use a TLS file.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use kv_tests::clients::kvctl::{expect, expect_without_secret};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::ports::free_port;
use kv_tests::servers::node::{NodeProcess, binary};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tokio::process::Command;

const PASSWORD: &str = "a long enough password";
const UNAUTHENTICATED: &str = "requires authentication";

fn write(directory: &Path, name: &str, content: impl AsRef<[u8]>) -> Result<String> {
    fs::write(directory.join(name), content)?;
    Ok(directory.join(name).display().to_string())
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

/// A certificate and its key as DER, like those of `openssl req -x509 -subj /CN=127.0.0.1`: a CA without alternative
/// names.
fn self_signed() -> Result<(Vec<u8>, Vec<u8>)> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "127.0.0.1");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.der().to_vec(), key.serialize_der()))
}

/// Returns the same endpoints with a host name in place of the IP address.
fn by_host_name(endpoints: &[String]) -> Vec<String> {
    endpoints.iter().map(|endpoint| endpoint.replace("127.0.0.1", "localhost")).collect()
}

async fn create_ann(cluster: &Cluster, password_file: &str) -> Result<()> {
    let secret = cluster.secured().context("the cluster has no secret")?.file.display().to_string();
    let operator = [("KV_CLUSTER_SECRET_FILE", &*secret), ("KV_PASSWORD_FILE", password_file)];
    expect_without_secret(&cluster.endpoints(), &operator, &["user", "create", "ann", "--admin"], 0).await.map(drop)
}

#[tokio::test]
async fn the_last_login_is_used_at_its_own_endpoints_and_nowhere_else() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1).shards(1)).await?;
    let (endpoints, home) = (cluster.endpoints(), tempfile::tempdir()?);
    let (config, password) = (home.path().display().to_string(), write(home.path(), "password", PASSWORD)?);
    let secured = cluster.secured().context("the cluster has no secret")?;
    let fingerprint = secured.fingerprint.to_string();
    create_ann(&cluster, &password).await?;
    let (saved, ca) = (("XDG_CONFIG_HOME", &*config), ("KV_TLS_CA", fingerprint.trim_start_matches("sha256:")));
    let login = [saved, ca, ("KV_PASSWORD_FILE", &*password)];
    expect_without_secret(&endpoints, &login, &["login", "ann"], 0).await?;

    let mut exported = Command::new(binary("kvctl")?);
    exported.env_clear().envs([saved, ca]).env("KV_ENDPOINTS", format!(" http://{}/, ", endpoints[0]));
    let ran = CommandOutput::of(exported.args(["--timeout", "60s", "whoami"])).await?;
    ensure!(ran.stdout.contains("user ann"), "{}{}", ran.stdout, ran.stderr);
    ensure!(expect_without_secret(&endpoints, &[saved], &["whoami"], 0).await?.contains("user ann"));

    // The node would accept the token in all these cases, so its refusal shows that kvctl did not send it.
    let (elsewhere, both) = (by_host_name(&endpoints), [endpoints.clone(), by_host_name(&endpoints)].concat());
    let two_cas = format!("{fingerprint},sha256:{}", "0".repeat(64));
    for (endpoints, ca) in [(&elsewhere, ca), (&both, ca), (&endpoints, ("KV_TLS_CA", &*two_cas))] {
        let output = expect_without_secret(endpoints, &[saved, ca], &["whoami"], 1).await?;
        ensure!(output.contains(UNAUTHENTICATED), "{endpoints:?} {ca:?}: {output}");
    }
    let by_context = ["--context", "default", "whoami"];
    for variables in [&[saved][..], &[saved, ("KV_TLS_CA", &*two_cas)]] {
        let output = expect_without_secret(&elsewhere, variables, &by_context, 0).await?;
        ensure!(output.contains("user ann"), "{variables:?}: {output}");
    }

    // A failed login cannot add a row to the audit table.
    expect_without_secret(&endpoints, &login, &["login", "eve\nforged"], 1).await?;
    kv_tests::wait::until("the audit log to show the failed login", kv_tier::HANG_TIMEOUT, || async {
        let audit = expect(&endpoints, &["audit", "query", "forged"], 0).await?.stdout;
        ensure!(audit.contains(r"user eve\nforged"), "{audit}");
        Ok(())
    })
    .await?;

    // Neither an expired login nor a damaged file blocks a command that names its endpoints.
    let file = home.path().join("kvctl/logins.json");
    let mut logins: Value = serde_json::from_slice(&fs::read(&file)?)?;
    logins["logins"]["default"]["expires_ms"] = json!(1);
    for content in [logins.to_string(), "{".to_owned()] {
        fs::write(&file, content)?;
        ensure!(expect_without_secret(&endpoints, &[saved, ca], &["whoami"], 1).await?.contains(UNAUTHENTICATED));
    }
    cluster.finish().await
}

#[tokio::test]
async fn a_self_signed_certificate_is_trusted_as_its_own_ca_in_pem_and_der() -> Result<()> {
    let home = tempfile::tempdir()?;
    let (certificate, key) = self_signed()?;
    let exported = format!("\u{feff}Bag Attributes\n{}", pem("CERTIFICATE", &certificate)).replace('\n', "\r\n");
    let (as_pem, as_der) = (write(home.path(), "tls.crt", exported)?, write(home.path(), "tls.der", &certificate)?);
    let key = write(home.path(), "tls.key", pem("PRIVATE KEY", &key))?;
    let redis = format!("127.0.0.1:{}", free_port()?);
    let settings = Settings::default().secure().nodes(1).shards(1).line(format!("redis_listen = {redis:?}"));
    let cluster =
        Cluster::start(settings.line(format!("tls_cert = {as_pem:?}")).line(format!("tls_key = {key:?}"))).await?;
    let (endpoints, password) = (cluster.endpoints(), write(home.path(), "password", PASSWORD)?);
    create_ann(&cluster, &password).await?;
    let config = home.path().display().to_string();
    let saved = [("XDG_CONFIG_HOME", &*config), ("KV_PASSWORD_FILE", &*password)];

    expect_without_secret(&endpoints, &saved, &["--tls-ca", &as_pem, "login", "ann"], 0).await?;
    for arguments in [&["whoami"][..], &["--tls-ca", &as_der, "whoami"]] {
        ensure!(expect_without_secret(&endpoints, &saved, arguments, 0).await?.contains("user ann"), "{arguments:?}");
    }
    // A named context also applies at an address other than that of the login, such as a forwarded port.
    let file = home.path().join("kvctl/logins.json");
    let mut logins: Value = serde_json::from_slice(&fs::read(&file)?)?;
    logins["logins"]["default"]["endpoints"] = json!(["127.0.0.1:1"]);
    fs::write(&file, logins.to_string())?;
    ensure!(
        expect_without_secret(&endpoints, &saved, &["--context", "default", "whoami"], 0).await?.contains("user ann")
    );

    let other = write(home.path(), "other.der", self_signed()?.0)?;
    for (endpoints, ca, cause) in
        [(by_host_name(&endpoints), &as_pem, "does not match the host name"), (endpoints.clone(), &other, "unknown CA")]
    {
        let mut command = kv_tests::clients::kvctl::command(&endpoints, &[])?;
        let ran = CommandOutput::of(command.envs(saved).args(["--tls-ca", ca, "whoami"])).await?;
        ensure!(ran.code != Some(0) && ran.stderr.contains(cause), "{cause}: {}", ran.stderr);
    }

    // The Redis tools trust SSL_CERT_FILE in the same way.
    let own = write(home.path(), "own.pem", pem("CERTIFICATE", &certificate))?;
    let other = write(home.path(), "other.pem", pem("CERTIFICATE", &self_signed()?.0))?;
    let by_name = redis.replace("127.0.0.1", "localhost");
    for (address, ca, code, expected) in [
        (&redis, &own, 0, "keys checked"),
        (&by_name, &own, 3, "not valid for name"),
        (&redis, &other, 3, "invalid peer certificate"),
    ] {
        let variables = [("SSL_CERT_FILE", ca.as_str()), ("KV_REDIS_PASSWORD", PASSWORD)];
        let output = expect_without_secret(
            &endpoints,
            &variables,
            &["redis", "check", &format!("rediss://ann@{address}")],
            code,
        )
        .await?;
        ensure!(output.contains(expected), "{address} with {ca}: {output}");
    }
    cluster.finish().await
}

#[tokio::test]
async fn a_node_names_the_setting_and_the_cause_of_an_unusable_tls_file() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let secret = directory.path().join("secret").display().to_string();
    expect(&["127.0.0.1:1".to_owned()], &["cluster-secret", "--out", &secret], 0).await?;
    let file = |name: &str| format!("{}/../kv-proto/net/tests/files/{name}", env!("CARGO_MANIFEST_DIR"));
    for (number, key, client_ca, cause) in [
        (1, "encrypted.key", "certificate.pem", "tls_key: the private key cannot be read: it is encrypted"),
        (2, "pkcs8.key", "archive.p12", "archive.p12 cannot be read: it is a PKCS#12 archive"),
    ] {
        let lines = [
            "bootstrap = true".to_owned(),
            format!("cluster_secret_file = {secret:?}"),
            format!("tls_cert = {:?}", file("certificate.pem")),
            format!("tls_key = {:?}", file(key)),
            format!("tls_client_ca = {:?}", file(client_ca)),
        ];
        let (status, output) = NodeProcess::new(number, directory.path(), &lines)?.start_refused().await?;
        ensure!(!status.success() && output.contains(cause), "{output}");
    }
    Ok(())
}

#[tokio::test]
async fn a_token_without_a_ca_gets_the_hint_for_the_ca() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let token = write(directory.path(), "token", "a-token")?;
    // The client takes this spelling of loopback for another machine, and so never connects.
    let endpoints = [format!("[::ffff:127.0.0.1]:{}", free_port()?)];
    for arguments in [["--timeout=2s", "get", "a"], ["--timeout=2s", "keyspace", "list"]] {
        let refused = expect_without_secret(&endpoints, &[("KV_TOKEN_FILE", &token)], &arguments, 3).await?;
        ensure!(refused.contains("hint: set the CA with KV_TLS_CA"), "{refused}");
    }
    Ok(())
}
