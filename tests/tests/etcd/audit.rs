//! The audit log has the denials and logins of every port, and one store cannot displace the events of others.
//!
//! Not here: the logs of removed nodes, and upgrades (`security::audit_log`).

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_client::connection::Credentials;
use kv_tests::cluster::Cluster;
use kv_tests::http;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb;
use kv_workloads::etcd::pb::request_op::Request;
use serde_json::{Value, json};

use super::support::{STORE, anonymous, create, denied, one_node, run};
use super::users::{PASSWORD, create_user, log_in, token};

/// Returns the events that match a query, including all that have happened so far.
async fn events(cluster: &Cluster, query: &str) -> Result<Vec<Value>> {
    // A change returns only when all earlier events are on disk.
    run(cluster, "balance resume", 0).await?;
    let found: Value = serde_json::from_str(&run(cluster, &format!("-o json audit query {query}"), 0).await?)?;
    found.get("events").and_then(Value::as_array).cloned().context("there are no events")
}

/// Creates a user who may use `/app/` in a keyspace, and returns its API key.
async fn user_with_key(cluster: &Cluster, name: &str, keyspace: &str) -> Result<String> {
    create_user(cluster, name, &[&format!("read,write:{keyspace}:/app/")]).await?;
    let directory = tempfile::tempdir()?;
    let key = directory.path().join("key");
    run(cluster, &format!("key create {name} --out {}", key.display()), 0).await?;
    Ok(fs::read_to_string(key)?.trim().to_owned())
}

async fn use_grpc(cluster: &Cluster) -> Result<()> {
    create_user(cluster, "grpc", &["read,write:default:/app/"]).await?;
    let tls = cluster.secured().context("the cluster is not secure")?.anonymous_connector()?;
    let builder = Client::builder().endpoints(cluster.endpoints()).timeout(HANG_TIMEOUT).tls(tls);
    let client = builder.credentials(Credentials::password("grpc", PASSWORD)).build_lazy()?;
    client.put("/app/a", "v").await?;
    ensure!(client.get("/private").await.is_err() && client.watch().await.is_err());
    Ok(())
}

async fn use_rest(cluster: &Cluster) -> Result<()> {
    let bearer = format!("Authorization: Bearer {}", user_with_key(cluster, "rest", "default").await?);
    let address = cluster.node(1).http_address();
    for (password, status) in [(PASSWORD, 200), ("wrong", 401)] {
        let login = json!({ "user": "rest", "password": password }).to_string();
        ensure!(http::send(&address, "POST", "/v1/login", &login).await?.status == status);
    }
    for (path, header) in [
        ("/v1/keyspaces/default/keys/private", bearer.as_str()),
        ("/v1/users", bearer.as_str()),
        ("/console/overview", "Sec-Fetch-Site: cross-site"),
    ] {
        let response = http::send_with(&address, "GET", path, &[header], "").await?;
        ensure!(response.status == 403, "{path}: {response:?}");
    }
    Ok(())
}

async fn use_redis(cluster: &Cluster, address: &str) -> Result<()> {
    run(cluster, "keyspace create redis0 --audit writes", 0).await?;
    let key = user_with_key(cluster, "redis", "redis0").await?;
    let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    let mut send = |name: &str, arguments: &[&str]| redis::cmd(name).arg(arguments).exec(&mut connection);
    ensure!(send("STRLEN", &["/app/a"]).is_err() && send("AUTH", &["redis", "wrong"]).is_err());
    send("AUTH", &[&key])?;
    send("SET", &["/app/a", "v"])?;
    ensure!(send("GET", &["/private"]).is_err() && send("MONITOR", &[]).is_err());
    ensure!(send("EVAL", &["return redis.call('GET', '/private')", "0"]).is_err());
    Ok(())
}

async fn use_etcd(cluster: &Cluster) -> Result<()> {
    let id = create(cluster, "--audit writes").await?.call(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.id;
    let key = user_with_key(cluster, "etcd", STORE).await?;
    let etcd = anonymous(cluster, STORE).await?;
    ensure!(token(&etcd, "etcd", "wrong").await.is_err());
    let token = token(&etcd, "etcd", &key).await?;
    let etcd = etcd.with_metadata("token", &token)?;
    etcd.put("/app/a", "v").await?;
    denied("a read", etcd.get("/private").await)?;
    denied("another user's lease", etcd.call(pb::LeaseRevokeRequest { id }).await)
}

async fn use_gateway(cluster: &Cluster) -> Result<()> {
    let header = format!("Authorization: {}", user_with_key(cluster, "gateway", STORE).await?);
    let address = cluster.etcd_address(1, STORE);
    let login = json!({ "name": "gateway", "password": PASSWORD }).to_string();
    ensure!(http::send(&address, "POST", "/v3/auth/authenticate", &login).await?.status == 200);
    for header in [header.as_str(), "Sec-Fetch-Site: cross-site"] {
        let response = http::send_with(&address, "POST", "/v3/kv/range", &[header], r#"{"key": "eA=="}"#).await?;
        ensure!(response.status == 403, "{response:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_port_audits_logins_denials_and_writes_with_the_clients_address() -> Result<()> {
    let mut cluster = Cluster::start(one_node().secure().line("encrypt_at_rest = true")).await?;
    let redis_address = cluster.enable_redis_ports().await?.remove(0);
    run(&cluster, "keyspace update default --audit writes", 0).await?;
    use_grpc(&cluster).await?;
    use_rest(&cluster).await?;
    use_redis(&cluster, &redis_address).await?;
    use_etcd(&cluster).await?;
    use_gateway(&cluster).await?;

    let events = events(&cluster, "--limit 1000").await?;
    let mut missing = vec![
        ["user grpc", "Login", "ok"],
        ["user grpc", "put", "asked"],
        ["user grpc", "get", "may not read"],
        ["user grpc", "watch", "may not read"],
        ["user rest", "Login", "ok"],
        ["user rest", "Login", "password is wrong"],
        ["user rest", "get", "may not read"],
        ["user rest", "ListUsers", "may not manage"],
        ["anyone", "http", "cross-origin"],
        ["anyone", "strlen", "NOAUTH"],
        ["user redis", "Login", "ok"],
        ["user redis", "Login", "password is wrong"],
        ["user redis", "set", "asked"],
        ["user redis", "get", "NOPERM"],
        ["user redis", "monitor", "NOPERM"],
        ["user redis", "eval", "NOPERM"],
        ["user etcd", "Login", "ok"],
        ["user etcd", "Login", "password is wrong"],
        ["user etcd", "etcd_write", "asked"],
        ["user etcd", "etcd_read", "may not read"],
        ["user etcd", "etcd_lease_revoke", "another user's lease"],
        ["user gateway", "Login", "ok"],
        ["user gateway", "etcd_read", "may not read"],
        ["anyone", "etcd", "cross-origin"],
    ];
    for event in events.iter().filter(|event| event["from"] == "127.0.0.1") {
        let outcome = event["outcome"].as_str().unwrap_or_default();
        missing
            .retain(|[who, does, part]| !(event["who"] == *who && event["does"] == *does && outcome.contains(*part)));
        ensure!(!outcome.contains("private"), "an encrypted cluster logged a key: {event}");
    }
    ensure!(missing.is_empty(), "{missing:?} are missing:\n{}", run(&cluster, "audit query", 0).await?);
    run(&cluster, "audit verify", 0).await?;
    cluster.finish().await
}

/// Returns a transaction that names 4,096 keys and writes none. Its audit event has 140 KiB.
fn large_transaction() -> pb::TxnRequest {
    let operation = |request| pb::RequestOp { request: Some(request) };
    let put = |key: String| operation(Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() }));
    let otherwise = |failure: Vec<pb::RequestOp>| pb::TxnRequest { failure, ..Default::default() };
    let nested = |outer: u32| otherwise((0..64).map(|inner| put(format!("/{outer}/{inner}"))).collect());
    otherwise((0..64).map(|outer| operation(Request::RequestTxn(nested(outer)))).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_displaces_only_its_own_audit_events() -> Result<()> {
    // A trail of a memory node holds 4 MiB.
    let settings = one_node().line("storage = \"memory\"");
    let startup_lines = ["storage is memory", "Ready. ", "gRPC: ", "HTTP: ", "etcd store: "];
    let cluster =
        Cluster::start(startup_lines.into_iter().fold(settings, |settings, line| settings.expect(line))).await?;
    for command in [
        "tenant create noisy",
        "tenant create quiet",
        "keyspace create orders --tenant quiet --audit writes",
        "-k orders put first v",
    ] {
        run(&cluster, command, 0).await?;
    }
    let noisy = create(&cluster, "--tenant noisy --audit writes").await?;
    noisy.put("first", "v").await?;
    ensure!(events(&cluster, "--key first").await?.len() == 2);
    for _ in 0..40 {
        noisy.call(large_transaction()).await?;
    }
    let first = events(&cluster, "--key first").await?;
    ensure!(first.len() == 1 && first[0]["keyspace"] == "orders", "{first:?}");
    ensure!(events(&cluster, "SaveTenant").await?.len() == 2);
    run(&cluster, "audit verify", 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn audited_refusals_are_summarized_in_the_trail_of_their_tenant() -> Result<()> {
    let mut cluster = Cluster::start(one_node().secure()).await?;
    run(&cluster, "tenant create shop", 0).await?;
    create(&cluster, "--tenant shop --audit writes").await?;
    create_user(&cluster, "ann", &["read,write:store:/app/"]).await?;
    let stranger = anonymous(&cluster, STORE).await?;
    ensure!(token(&stranger, "ann", "wrong").await.is_err());
    let ann = log_in(&stranger, "ann").await?;
    run(&cluster, "tenant update shop --ops 1", 0).await?;
    let results = futures::future::join_all((0..50).map(|_| ann.put("/app/a", "v"))).await;
    let refused = results.iter().filter(|result| result.is_err()).count();
    denied("a write", ann.put("/private", "v").await)?;

    // A node writes the pending counts when it stops.
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let summary = events(&cluster, "exceeded").await?;
    ensure!(summary.len() == 2 && summary[1]["again"] == refused - 1, "{refused} refusals: {summary:?}");
    let directory = cluster.node(1).data_dir().join("audit");
    let trail = |name: &str| fs::read_to_string(directory.join(format!("{name}-{:020}.jsonl", 1)));
    let catalog = cluster.admin().await?.catalog().await?;
    let tenant_id = catalog.keyspaces.iter().map(|keyspace| keyspace.tenant_id).max().unwrap_or_default();
    let tenant = trail(&format!("tenant-{tenant_id}"))?;
    ensure!(["Login", "exceeded", "may not write"].iter().all(|part| tenant.contains(part)), "{tenant}");
    ensure!(!tenant.contains("password is wrong") && trail("anonymous")?.contains("password is wrong"));
    cluster.finish().await
}
