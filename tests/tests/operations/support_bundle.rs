//! The support bundles of kvctl and the console describe a secure cluster with a node down, and contain no secret, key
//! or value.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::http;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The prefix of every key, value and password. Its length is a multiple of three, so its Base64 is a prefix too.
const PRIVATE: &str = "confidential";

const ROUTE: &str = "/console/bundle.json";

async fn download(address: &str, token: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {ROUTE} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_describes_a_degraded_cluster_without_secrets_keys_or_values() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).secure().line("slow_request = \"1ms\"")).await?;
    cluster.voters(3).await?;
    let endpoints = cluster.endpoints();
    let secured = cluster.secured().context("not secure")?;
    let run = async |line: &str| -> Result<Value> {
        let words: Vec<_> = line.split(' ').chain(["-o", "json"]).collect();
        Ok(serde_json::from_str(&kvctl::expect(&endpoints, &words, 0).await?.stdout)?)
    };
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("cluster.yaml");
    let password = directory.path().join("password");
    fs::write(&password, format!("{PRIVATE}-password"))?;
    let objects = "
        tenants: {acme: {encrypted: true}}
        keyspaces: {orders: {kind: range, tenant: acme, audit: all}}
        roles: {support: {grants: [observe, 'read:orders:PRIVATE']}}
        users: {ann: {roles: [support], password_file: password}, guest: {}}";
    fs::write(&file, objects.replace("PRIVATE", PRIVATE))?;
    run(&format!("apply {}", file.display())).await?;
    run(&format!("put {PRIVATE}-key {PRIVATE}-value -k orders")).await?;
    run(&format!("shard split 3 --at {PRIVATE}-split")).await?;
    let token = run("api-key create ann").await?["key"].as_str().context("no API key")?.to_owned();
    let guest = run("api-key create guest").await?["key"].as_str().context("no API key")?.to_owned();
    cluster.node_mut(3).stop().await?;

    let address = cluster.node(1).http_address();
    ensure!(http::get(&address, ROUTE).await?.0 == 401);
    ensure!(download(&address, &guest).await?.contains(" 403 Forbidden"));
    let response = download(&address, &token).await?;
    let (head, of_console) = response.split_once("\r\n\r\n").context("no body")?;
    ensure!(head.contains("attachment; filename=\"kv-bundle-"), "{response}");
    let mut command = kvctl::command(&endpoints, &[])?;
    command.env("KV_TLS_CA", secured.fingerprint.to_string()).env("KV_PASSWORD_FILE", password);
    let of_kvctl = CommandOutput::of(command.args(["--user", "ann", "debug", "bundle", "-"])).await?;
    ensure!(of_kvctl.code == Some(0), "{of_kvctl:?}");

    let secret = fs::read_to_string(&secured.file)?;
    for (text, reports, missing) in [(of_console, 1, 0), (of_kvctl.stdout.as_str(), 2, 2)] {
        for private in [PRIVATE, &STANDARD_NO_PAD.encode(PRIVATE), &token, secret.trim(), "$argon2", "PRIVATE KEY"] {
            let leak = text.lines().find(|line| line.contains(private));
            ensure!(leak.is_none(), "{leak:?}");
        }
        let bundle: Value = serde_json::from_str(text)?;
        let count = |part: &str| bundle[part].as_array().map_or(0, Vec::len);
        ensure!(count("missing") == missing, "{}", bundle["missing"]);
        ensure!(count("nodes") == 3 && count("shards") == 4 && count("events") > 0 && count("actions") > 0);
        ensure!(bundle["doctor"]["healthy"] == false);
        ensure!(text.matches("\"kv_build_info{").count() == reports, "metrics are missing");
        ensure!(text.matches("\"name\": \"slow_request\"").count() == reports, "settings are missing");
    }
    cluster.restart(3).await?;
    cluster.finish().await
}
