//! Every tool creates and shows etcd keyspaces, and a setting that would break one is refused at the change.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_proto::levels::ETCD;
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_tests::cluster::Cluster;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::{Value, json};

use super::support::{STORE, create, one_node, prints, run};

async fn rest(cluster: &Cluster, method: &str, path: &str, body: &str) -> Result<Value> {
    Ok(serde_json::from_str(&http::send(&cluster.node(1).http_address(), method, path, body).await?.body)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_would_break_an_etcd_keyspace_are_refused() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    for (field, value) in [
        ("kind", json!("hash")),
        ("shards", json!(2)),
        ("split_keys", json!(["m"])),
        ("max_age_seconds", json!(60)),
        ("name", json!("redis3")),
    ] {
        let mut body = json!({ "name": STORE, "etcd": true });
        body[field] = value;
        let problem = rest(&cluster, "POST", "/v1/keyspaces", &body.to_string()).await?;
        ensure!(problem["fields"] == json!([field]) && problem.to_string().contains("etcd keyspace"), "{problem}");
    }
    let created = rest(&cluster, "POST", "/v1/keyspaces", r#"{"name": "store", "etcd": true}"#).await?;
    let shown = ["etcd", "kind", "shards", "retention_seconds", "split"].map(|field| &created["keyspace"][field]);
    ensure!(json!(shown) == json!([true, "range", 1, 3600, "off"]), "{created}");

    for option in ["--retention 0s", "--max-age 1h", "--split auto", "--split-size 1GiB"] {
        prints(&cluster, &format!("keyspace update store {option}"), 2, "etcd keyspace").await?;
    }
    let shard = cluster.admin().await?.first_shard(STORE).await?;
    for option in ["", "--at m"] {
        prints(&cluster, &format!("shard split {shard} {option}"), 1, "cannot be split").await?;
    }
    let link = KeyspaceLink { role: LinkRole::Merges.into(), cluster_id: "other".into(), ..Default::default() };
    let request = UpdateKeyspaceRequest { name: STORE.into(), link: Some(link), ..Default::default() };
    let linked = cluster.client().await?.admin().latest().update_keyspace(request).await;
    let refusal = linked.err().context("the standby accepts writes")?;
    ensure!(refusal.to_string().contains("read-only standby"), "{refusal}");
    prints(&cluster, "-k store put k v --ttl 1h", 2, "etcd keyspace").await?;
    prints(&cluster, "keyspace create store --range --retention 1h", 1, "other settings").await?;

    run(&cluster, "keyspace update store --retention 2h", 0).await?;
    prints(&cluster, "keyspace list", 0, " etcd ").await?;
    let (_, page) = http::get(&cluster.node(1).http_address(), "/console/keyspaces").await?;
    ensure!(page.contains(">etcd<"), "{page}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_declares_an_etcd_keyspace_and_never_prunes_it() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("cluster.yaml");
    let command = format!("apply -f {} --yes --prune", file.display());
    let declare = |keyspaces: &str| {
        fs::write(&file, format!("tenants:\n  sealed: {{ encrypted: true }}\nkeyspaces:\n  {keyspaces}\n"))
    };
    for field in ["kind: hash", "retention: 0s", "split: auto", "split_size: 1GiB", "max_age: 1h", "tenant: sealed"] {
        declare(&format!("store: {{ etcd: true, {field} }}"))?;
        prints(&cluster, &command, 2, "etcd keyspace").await?;
    }
    ensure!(!run(&cluster, "keyspace list", 0).await?.contains(STORE));
    for keyspaces in ["store: { etcd: true }", "store: { etcd: true, kind: range, retention: 2h }", "default: {}"] {
        declare(keyspaces)?;
        run(&cluster, &command, 0).await?;
        prints(&cluster, "keyspace list", 0, " etcd ").await?;
    }
    declare("store: { etcd: false }")?;
    prints(&cluster, &command, 2, "cannot change").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_keyspace_is_neither_created_nor_restored_before_the_upgrade_is_finished() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    create(&cluster, "").await?;
    run(&cluster, &format!("backup create {target} --only store"), 0).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(ETCD - 1));
    cluster.restart(1).await?;

    let restore = format!("backup restore {target}");
    for command in ["keyspace create store --etcd", &restore] {
        prints(&cluster, command, 1, "feature level 20").await?;
    }
    let problem = rest(&cluster, "POST", "/v1/keyspaces", r#"{"name": "store", "etcd": true}"#).await?;
    ensure!(problem.to_string().contains("feature level 20"), "{problem}");

    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_known_level(None);
    cluster.restart(1).await?;
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&cluster, "upgrade finish", 0)).await?;
    run(&cluster, &restore, 0).await?;
    cluster.finish().await
}
