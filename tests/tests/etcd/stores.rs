//! Two stores on one cluster, selected by address and by user, have their own keys, limits, backups and audit trails.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_proto::etcd::DEFAULT_KEYSPACE;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{EtcdClient, pb};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::support::{
    LEASE, STORE, anonymous, await_alarm, check_raised, denied, expect_events, fill, largest_value, one_node, prints,
    put, run, watch,
};

/// The test cluster's port for the default keyspace names none, so the user selects the store there.
const SHARED_PORT: &str = DEFAULT_KEYSPACE;

/// One store's name begins with the other's, which no filter may confuse.
const DECLARATION: &str = "
tenants:
  ann: { bytes: 1GiB }
  bob: { bytes: 1GiB }
keyspaces:
  store: { etcd: true, tenant: ann, audit: writes }
  store-b: { etcd: true, tenant: bob, audit: writes }
roles:
  ann: { grants: ['read,write:store'] }
  bob: { grants: ['read,write:store-b'] }
users:
  ann: { roles: [ann] }
  bob: { roles: [bob], etcd_keyspace: store-b }
";

/// A secure cluster with the stores of [`DECLARATION`].
struct Stores {
    cluster: Cluster,
    /// Holds the declaration, the users' API keys and backups.
    directory: TempDir,
}

impl Stores {
    async fn start() -> Result<Self> {
        let cluster = Cluster::start(one_node().etcd_port(SHARED_PORT).secure()).await?;
        let stores = Self { cluster, directory: tempfile::tempdir()? };
        fs::write(stores.directory.path().join("stores.yaml"), DECLARATION)?;
        for command in ["apply DIR/stores.yaml", "key create ann --out DIR/ann", "key create bob --out DIR/bob"] {
            stores.run(command).await?;
        }
        Ok(stores)
    }

    /// Runs a kvctl command that must succeed. `DIR` stands for the directory.
    async fn run(&self, command: &str) -> Result<String> {
        run(&self.cluster, &command.replace("DIR", &self.directory.path().to_string_lossy()), 0).await
    }

    async fn client(&self, user: &str, port: &str) -> Result<EtcdClient> {
        let key = fs::read_to_string(self.directory.path().join(user))?;
        anonymous(&self.cluster, port).await?.with_metadata("authorization", &format!("Bearer {}", key.trim()))
    }

    /// Waits until ann is served at her store's port, and bob at the shared port.
    async fn ann_and_bob(&self) -> Result<(EtcdClient, EtcdClient)> {
        wait::until("both stores to serve", HANG_TIMEOUT, || async {
            let (ann, bob) = tokio::try_join!(self.client("ann", STORE), self.client("bob", SHARED_PORT))?;
            tokio::try_join!(ann.get("any"), bob.get("any"))?;
            Ok((ann, bob))
        })
        .await
    }

    /// Waits until a store's audit trail has exactly these callers and actions, in any order.
    async fn await_trail(&self, store: &str, expected: &[[&str; 2]]) -> Result<()> {
        let query = format!("-o json audit query --only {store}");
        wait::until("the audit trail", HANG_TIMEOUT, || async {
            let found: Value = serde_json::from_str(&self.run(&query).await?)?;
            let events = found.get("events").and_then(Value::as_array).context("there are no events")?;
            let trail: Vec<_> = events.iter().map(|event| json!([event["who"], event["does"]])).collect();
            ensure!(trail.len() == expected.len() && expected.iter().all(|one| trail.contains(&json!(one))), "{found}");
            Ok(())
        })
        .await
    }
}

async fn holds(etcd: &EtcdClient, key: &str, value: &str) -> Result<()> {
    let found = etcd.get(key).await?;
    ensure!(found.as_ref().is_some_and(|kv| kv.value == value), "{key} is not {value:?}: {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_share_no_keys_revisions_leases_or_events() -> Result<()> {
    let stores = Stores::start().await?;
    let (ann, bob) = stores.ann_and_bob().await?;
    let (mut anns_watch, mut bobs_watch) = tokio::try_join!(watch(&ann, "/", 0), watch(&bob, "/", 0))?;
    for (etcd, owner) in [(&ann, "ann"), (&bob, "bob")] {
        ensure!(etcd.put("/owner", owner).await? == 2);
        etcd.call(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;
        etcd.call(put("/leased", LEASE)).await?;
    }
    ann.call(pb::LeaseRevokeRequest { id: LEASE }).await?;
    bob.put("/last", "v").await?;
    expect_events(&mut anns_watch, &["PUT /owner 2", "PUT /leased 3", "DELETE /leased 4"]).await?;
    expect_events(&mut bobs_watch, &["PUT /owner 2", "PUT /leased 3", "PUT /last 4"]).await?;
    ann.call(pb::CompactionRequest { revision: 4, physical: false }).await?;
    bob.call(pb::RangeRequest { key: "/owner".into(), revision: 2, ..Default::default() }).await?;
    holds(&ann, "/owner", "ann").await?;
    denied("another store's port", stores.client("bob", STORE).await?.get("/owner").await)?;

    // A change applies to open connections, and grants nothing.
    let shared = stores.client("ann", SHARED_PORT).await?;
    ensure!(shared.get("/owner").await.is_err(), "a user without a store was served");
    stores.run("user update ann --etcd-keyspace store").await?;
    holds(&shared, "/owner", "ann").await?;
    holds(&bob, "/owner", "bob").await?;
    stores.run("user update ann --etcd-keyspace store-b").await?;
    denied("another user's store", shared.get("/owner").await)?;
    holds(&ann, "/owner", "ann").await?;
    stores.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_and_a_rate_limit_stop_only_their_own_store() -> Result<()> {
    let mut stores = Stores::start().await?;
    let (ann, bob) = stores.ann_and_bob().await?;
    tokio::try_join!(ann.put("/large", largest_value(0)), bob.put("/large", largest_value(1)))?;
    // The size survives a restart.
    stores.cluster.node_mut(1).stop().await?;
    stores.cluster.restart(1).await?;
    let (ann, bob) = stores.ann_and_bob().await?;
    for (tenant, limited, other) in [("ann", &ann, &bob), ("bob", &bob, &ann)] {
        stores.run(&format!("tenant update {tenant} --bytes 600000")).await?;
        await_alarm(limited, true).await?;
        let refusal = limited.put("/small", "v").await.err().context("a write above the quota succeeded")?;
        ensure!(refusal.message() == "etcdserver: mvcc: database space exceeded", "{refusal}");
        ensure!(other.call(pb::AlarmRequest::default()).await?.alarms.is_empty());
        other.put("/small", "v").await?;

        stores.run(&format!("tenant update {tenant} --bytes 0 --ops 1")).await?;
        let refusal = wait::until("the rate limit", HANG_TIMEOUT, || async {
            limited.get("/small").await.err().context("a read succeeded")
        })
        .await?;
        ensure!(refusal.message() == "etcdserver: too many requests", "{refusal}");
        for _ in 0..20 {
            holds(other, "/small", "v").await?;
        }
        stores.run(&format!("tenant update {tenant} --ops 0")).await?;
    }
    stores.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_stores_keep_their_tenants_grants_and_users() -> Result<()> {
    let stores = Stores::start().await?;
    let (ann, bob) = stores.ann_and_bob().await?;
    tokio::try_join!(fill(&ann), fill(&bob))?;
    stores.run("backup create DIR/backup").await?;
    let seen = tokio::try_join!(ann.put("/lost", "v"), bob.put("/lost", "v"))?;
    stores.run("backup restore DIR/backup --replace --yes").await?;
    check_raised(&ann, seen.0, &["/large", "/leased", "/small"]).await?;
    check_raised(&bob, seen.1, &["/large", "/leased", "/small"]).await?;
    denied("another user's store", stores.client("bob", STORE).await?.get("/small").await)?;
    ensure!(stores.run("apply DIR/stores.yaml").await?.contains("the cluster matches the file"));
    stores.run("tenant update bob --bytes 1KiB").await?;
    await_alarm(&bob, true).await?;
    let over_quota = stores.run("backup restore DIR/backup --only store-b --replace --yes").await?;
    ensure!(over_quota.contains("tenant update bob") && !over_quota.contains("predates"), "{over_quota}");
    stores.cluster.finish().await
}

async fn check_anns_grant(cluster: &Cluster) -> Result<()> {
    let roles = run(cluster, "role list", 0).await?;
    ensure!(roles.lines().any(|line| line.split_whitespace().take(2).eq(["ann", "store"])), "{roles}");
    Ok(())
}

/// Only baselines have the replaced store and the later keyspaces, while the users are those of the earlier backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_was_replaced_after_the_backup_is_restored_with_its_tenant_and_grants() -> Result<()> {
    let stores = Stores::start().await?;
    let (ann, _) = stores.ann_and_bob().await?;
    ann.put("/kept", "v").await?;
    stores.run("backup create DIR/backup --users").await?;
    stores.run("backup restore DIR/backup --only store --replace --yes").await?;
    stores.run("keyspace delete store-b --yes").await?;
    stores.run("keyspace create store-b --etcd --tenant bob").await?;
    let target = stores.directory.path().join("backup").display().to_string();
    let secret = stores.cluster.secured().context("the cluster is not secure")?.file.display().to_string();
    let archive = ["--cluster-secret", &secret, "backup", "archive", &target, "--interval", "200ms"];
    let archiver = kvctl::start(&stores.cluster.endpoints(), &archive)?;
    wait::until("the baselines of both stores", HANG_TIMEOUT, || async {
        let baselines = fs::read_dir(format!("{target}/baselines/backups"))?.flatten();
        ensure!(baselines.filter(|baseline| baseline.path().join("manifest.json").exists()).count() >= 2);
        Ok(())
    })
    .await?;
    kvctl::stop(archiver).await?;

    let other = Cluster::start(one_node().secure()).await?;
    let restore = ["backup", "restore", &target, "--at", "latest", "--users"];
    let output = kvctl::expect(&other.endpoints(), &restore, 0).await?;
    check_anns_grant(&other).await?;
    prints(&other, "keyspace describe store", 0, "1.0 GiB").await?;
    let dropped = "Role bob has no permissions on store-b, which was deleted and created again";
    ensure!(output.stdout.contains(dropped) && !output.stdout.contains("Role ann"), "{}", output.stdout);
    let warnings = &output.stderr;
    ensure!(warnings.contains("keyspace store-b gets no tenant") && !warnings.contains("store gets"), "{warnings}");
    other.finish().await?;

    // In the original cluster, the grant follows the store that has replaced the backup's.
    stores.run("backup restore DIR/backup --only default --users --overwrite").await?;
    check_anns_grant(&stores.cluster).await?;
    holds(&ann, "/kept", "v").await?;
    stores.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_needs_manage_and_access_to_all_keyspaces() -> Result<()> {
    let stores = Stores::start().await?;
    let (ann, _) = stores.ann_and_bob().await?;
    stores.run("backup create DIR/backup --only store").await?;
    ann.put("/later", "v").await?;
    let [token, backup] = ["ann", "backup"].map(|name| stores.directory.path().join(name).display().to_string());
    let ca = stores.cluster.secured().context("the cluster is not secure")?.fingerprint.to_string();
    let variables = [("KV_TOKEN_FILE", token.as_str()), ("KV_TLS_CA", &ca)];
    let restore = ["backup", "restore", &backup, "--replace", "--yes"];
    for (verbs, code, text) in [
        ("observe,manage,read", 1, "needs read and write on all keyspaces"),
        ("observe,manage,write", 1, "needs read and write on all keyspaces"),
        ("observe,read,write", 1, "may not"),
        ("observe,manage,read,write", 0, "is restored"),
    ] {
        holds(&ann, "/later", "v").await?;
        ensure!(!stores.run("keyspace list").await?.contains("staging"));
        stores.run(&format!("role grant ann {verbs}")).await?;
        let output = kvctl::expect_without_secret(&stores.cluster.endpoints(), &variables, &restore, code).await?;
        ensure!(output.contains(text), "{verbs}: {output}");
        stores.run(&format!("role revoke ann {verbs}")).await?;
    }
    stores.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_store_is_restored_with_its_tenant_and_user_while_the_other_continues() -> Result<()> {
    let stores = Stores::start().await?;
    let (ann, bob) = stores.ann_and_bob().await?;
    let mut anns_watch = watch(&ann, "/", 0).await?;
    fill(&bob).await?;
    stores.run("backup create DIR/backup --only store-b --users").await?;
    let seen = bob.put("/lost", "v").await?;
    stores.run("keyspace delete store-b --yes").await?;
    ensure!(bob.get("/small").await.is_err(), "a deleted store was served");
    ann.put("/during", "v").await?;

    stores.run("keyspace create store-b --etcd --tenant bob").await?;
    denied("the empty store", bob.get("/small").await)?;
    stores.run("backup restore DIR/backup").await?;
    stores.run("apply DIR/stores.yaml").await?;
    let seen = check_raised(&bob, seen, &["/large", "/leased", "/small"]).await?;
    ensure!(stores.run("apply DIR/stores.yaml").await?.contains("the cluster matches the file"));

    // A store that the restore creates returns to its tenant, or else `apply` would refuse the file.
    for command in ["keyspace delete store-b --yes", "backup restore DIR/backup", "apply DIR/stores.yaml"] {
        stores.run(command).await?;
    }
    let seen = check_raised(&bob, seen, &["/large", "/leased", "/small"]).await?;

    // A restored user follows its store to a new name.
    for command in ["user delete bob", "role delete bob", "keyspace delete store-b --yes"] {
        stores.run(command).await?;
    }
    stores.run("backup restore DIR/backup --users --rename store-b=renamed").await?;
    check_raised(&bob, seen, &["/large", "/leased", "/small"]).await?;
    for listing in ["user list", "tenant list"] {
        prints(&stores.cluster, listing, 0, "renamed").await?;
    }
    ann.put("/after", "v").await?;
    expect_events(&mut anns_watch, &["PUT /during 2", "PUT /after 3"]).await?;
    stores.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stores_audit_trail_has_only_its_own_writes_denials_and_changes() -> Result<()> {
    let stores = Stores::start().await?;
    let (ann, bob) = stores.ann_and_bob().await?;
    tokio::try_join!(ann.put("/key", "v"), bob.put("/key", "v"))?;
    // The second denial repeats the first, but belongs to another trail.
    denied("another store", stores.client("bob", STORE).await?.get("/key").await)?;
    stores.run("role delete bob").await?;
    denied("a read without the role", bob.get("/key").await)?;
    stores.run("keyspace update store --retention 2h").await?;
    stores.run("keyspace delete store-b --yes").await?;
    for (store, writer, change) in [("store", "user ann", "UpdateKeyspace"), ("store-b", "user bob", "DeleteKeyspace")]
    {
        let trail =
            [["operator", "CreateKeyspace"], [writer, "etcd_write"], ["user bob", "etcd_read"], ["operator", change]];
        stores.await_trail(store, &trail).await?;
    }
    prints(&stores.cluster, "-o json audit query SaveUser", 0, r#"etcd_keyspace=\"store-b\""#).await?;
    stores.cluster.finish().await
}
