//! Every tool creates and shows etcd keyspaces, and a setting that would break one is refused at the change.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_proto::levels::{ETCD, USER_ETCD_KEYSPACES};
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::released;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::{Value, json};

use super::support::{STORE, create, one_node, prints, run};

const DECLARATION: &str = "keyspaces: { store: { etcd: true } }\nusers: { ann: { etcd_keyspace: store } }";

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

#[tokio::test(flavor = "multi_thread")]
async fn a_user_names_an_etcd_keyspace_or_a_missing_one_but_no_other() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    prints(&cluster, "user create ann --no-password --etcd-keyspace store", 0, "does not exist yet").await?;
    prints(&cluster, "keyspace create store", 1, "etcd keyspace of user").await?;
    create(&cluster, "").await?;
    for (name, why) in
        [("default", "not an etcd"), ("system", "not an etcd"), ("redis3", "not an etcd"), ("Store", "a-z")]
    {
        prints(&cluster, &format!("user update ann --etcd-keyspace {name}"), 2, why).await?;
    }
    for (body, expected) in [(json!({ "add_roles": ["admin"] }), STORE), (json!({ "etcd_keyspace": "" }), "")] {
        let updated = rest(&cluster, "PATCH", "/v1/users/ann", &body.to_string()).await?;
        ensure!(updated["user"]["etcd_keyspace"] == expected, "{updated}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_users_etcd_keyspace_is_neither_set_nor_restored_before_the_upgrade_is_finished() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    let directory = tempfile::tempdir()?;
    let path = directory.path().display();
    let create_user = "user create ann --no-password --etcd-keyspace store";
    create(&cluster, "").await?;
    run(&cluster, create_user, 0).await?;
    run(&cluster, &format!("backup create {path}/backup --only store --users"), 0).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(USER_ETCD_KEYSPACES - 1));
    cluster.restart(1).await?;

    fs::write(format!("{path}/stores.yaml"), DECLARATION)?;
    let restore = format!("backup restore {path}/backup --users");
    for (command, code) in [(create_user, 1), (&restore, 1), (&format!("apply {path}/stores.yaml"), 2)] {
        prints(&cluster, command, code, "feature level 21").await?;
    }
    let problem = rest(&cluster, "POST", "/v1/users", r#"{"name": "ann", "etcd_keyspace": "store"}"#).await?;
    ensure!(problem.to_string().contains("feature level 21"), "{problem}");
    ensure_nothing_was_created(&cluster).await?;

    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_known_level(None);
    cluster.restart(1).await?;
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&cluster, "upgrade finish", 0)).await?;
    run(&cluster, &restore, 0).await?;
    prints(&cluster, "user list", 0, STORE).await?;
    cluster.finish().await
}

async fn ensure_nothing_was_created(cluster: &Cluster) -> Result<()> {
    let listed = run(cluster, "keyspace list", 0).await? + &run(cluster, "user list", 0).await?;
    ensure!(!listed.contains(STORE) && !listed.contains("ann"), "{listed}");
    Ok(())
}

/// The catalog's leader runs the release, which ignores the new fields of requests.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 07e7b54f"]
async fn stores_are_refused_through_every_node_until_the_last_released_node_is_upgraded() -> Result<()> {
    let Some(binaries) = released::binaries(released::THIRD)? else { return Ok(()) };
    let mut cluster = Cluster::start(Settings { binaries: Some(binaries), ..Settings::default().shards(1) }).await?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("stores.yaml");
    fs::write(&file, DECLARATION)?;
    let apply = format!("apply {}", file.display());
    cluster.voters(3).await?;
    run(&cluster, "balance pause", 0).await?;
    upgrade(&mut cluster, 1).await?;

    for node in cluster.nodes() {
        for (command, code, text) in [
            ("keyspace create store --etcd", 1, "feature level 20"),
            ("user create ann --no-password --etcd-keyspace store", 1, "feature level 21"),
            (&apply, 2, "feature level 20"),
            (&apply, 2, "feature level 21"),
        ] {
            let ran = kvctl::expect(&[node.address()], &command.split(' ').collect::<Vec<_>>(), code).await?;
            ensure!(ran.stderr.contains(text), "node {}: {ran:?}", node.number());
        }
    }
    for (path, body) in [
        ("/v1/keyspaces", r#"{"name": "store", "etcd": true}"#),
        ("/v1/users", r#"{"name": "ann", "etcd_keyspace": "store"}"#),
    ] {
        let problem = rest(&cluster, "POST", path, body).await?;
        ensure!(problem.to_string().contains("kvctl upgrade finish"), "{problem}");
    }
    ensure_nothing_was_created(&cluster).await?;

    for number in [2, 3] {
        upgrade(&mut cluster, number).await?;
    }
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&cluster, "upgrade finish", 0)).await?;
    wait::until("the stores to be accepted", HANG_TIMEOUT, || run(&cluster, &apply, 0)).await?;
    prints(&cluster, "user list", 0, STORE).await?;
    cluster.finish().await
}

async fn upgrade(cluster: &mut Cluster, number: usize) -> Result<()> {
    cluster.node_mut(number).stop().await?;
    cluster.node_mut(number).set_binaries(None);
    cluster.restart(number).await
}
