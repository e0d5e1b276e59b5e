//! A node that keeps an old catalog reaches neither the next keyspace of a name nor an erased tenant's values.
//!
//! Not here: long operations of clients across a recreation (`data::recreated_keyspaces`).

mod ports;
mod recovery;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{Consistency, GetRequest, ReadOptions, RequestHeader};
use kv_resp::Reply;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, logs};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::resp::exchange;

use self::ports::{Caller, redis_connection};

/// The keyspaces of the native, Redis and etcd ports, with their options. `default` keeps its id when it is created
/// again.
const KEYSPACES: [(&str, &str); 3] = [("default", "--shards 2"), ("redis0", "--shards 1"), ("etcd", "--etcd")];

/// Runs kvctl at node 1, which has the catalog, and returns its output.
async fn run(cluster: &Cluster, line: &str, code: i32) -> Result<String> {
    let arguments: Vec<&str> = line.split(' ').collect();
    Ok(kvctl::expect(&[cluster.node(1).address()], &arguments, code).await?.stdout)
}

/// Starts a secure cluster whose second node has no replicas.
async fn with_empty_node(settings: Settings) -> Result<Cluster> {
    let mut cluster = Cluster::start(settings.nodes(1).shards(1).secure().expect("WARN")).await?;
    run(&cluster, "balance pause", 0).await?;
    cluster.join_node().await?;
    Ok(cluster)
}

/// Lets a node learn the newest catalog, and then keeps it from saving another, until the returned directory is
/// removed.
async fn freeze_catalog(cluster: &Cluster, node: usize) -> Result<PathBuf> {
    let newest = Admin::to(&cluster.node(1).address()).await?.catalog().await?.version;
    let obstacle = cluster.node(node).data_dir().join("catalog.tmp");
    wait::until("the node to have the newest catalog", HANG_TIMEOUT, || async {
        ensure!(Admin::to(&cluster.node(node).address()).await?.catalog().await?.version >= newest);
        Ok(fs::create_dir(&obstacle)?)
    })
    .await?;
    Ok(obstacle)
}

/// Replaces the keyspaces with empty ones of a tenant.
async fn give_keyspaces_to(cluster: &Cluster, tenant: &str, existing: &[(&str, &str)]) -> Result<()> {
    for (name, _) in existing {
        run(cluster, &format!("keyspace delete {name} --yes"), 0).await?;
    }
    for (name, options) in KEYSPACES {
        run(cluster, &format!("keyspace create {name} {options} --replicas 1 --tenant {tenant}"), 0).await?;
    }
    Ok(())
}

async fn user_with_key(cluster: &Cluster, name: &str, options: &str) -> Result<String> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("key");
    run(cluster, &format!("user create {name} {options} --no-password"), 0).await?;
    run(cluster, &format!("api-key create {name} --out {}", file.display()), 0).await?;
    Ok(fs::read_to_string(file)?.trim().to_owned())
}

/// Returns the keys and versions of all three keyspaces.
async fn contents(cluster: &Cluster) -> Result<String> {
    let mut contents = String::new();
    for (name, _) in KEYSPACES {
        contents += &run(cluster, &format!("-o json -k {name} scan"), 0).await?;
    }
    Ok(contents)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_through_a_node_with_an_old_catalog_touches_the_next_keyspace_of_its_name() -> Result<()> {
    let settings = Settings::default().etcd_port("etcd").line("redis_notifications = \"KA\"");
    let mut cluster = with_empty_node(settings).await?;
    let redis = cluster.enable_redis_ports().await?;
    let [fresh_redis, stale_redis] = &redis[..] else { bail!("two nodes have two Redis ports") };
    for line in ["node drain 2", "tenant create first", "tenant create second"] {
        run(&cluster, line, 0).await?;
    }
    give_keyspaces_to(&cluster, "first", &KEYSPACES[..1]).await?;
    let grants = KEYSPACES.map(|(name, _)| format!("--grant read,write:{name}")).join(" ");
    run(&cluster, &format!("role create first {grants}"), 0).await?;
    let key = user_with_key(&cluster, "first", "--role first --tenant first").await?;
    let administrator = user_with_key(&cluster, "boss", "--admin").await?;
    let caller = Caller { cluster: &cluster, key: &key, redis: stale_redis };
    caller.expect_service().await?;
    let mut subscriber = redis_connection(stale_redis, &key).await?;
    exchange(&mut subscriber, &[vec!["PSUBSCRIBE", "__key*"], vec!["SUBSCRIBE", "public"]], |_| ()).await?;

    let obstacle = freeze_catalog(&cluster, 2).await?;
    give_keyspaces_to(&cluster, "second", &KEYSPACES).await?;
    run(&cluster, "-k default put secret 1", 0).await?;
    run(&cluster, "-k etcd put secret 1", 0).await?;
    let mut owner = redis_connection(fresh_redis, &administrator).await?;
    ensure!(exchange(&mut owner, &[vec!["SET", "secret", "1"]], |_| ()).await? == Reply::OK);
    let before = contents(&cluster).await?;

    // Node 1 relays its messages in order, so the notification of the SET would come first.
    exchange(&mut owner, &[vec!["PUBLISH", "public", "marker"]], |_| ()).await?;
    let mut heard = Vec::new();
    exchange(&mut subscriber, &[vec!["PING"]], |reply| heard.extend_from_slice(reply)).await?;
    let heard = String::from_utf8_lossy(&heard);
    ensure!(heard.contains("marker"), "the subscriber has received {heard:?}");

    let requests = async {
        let served = caller.served_requests().await?;
        let stale = [cluster.node(2).address()];
        for change in [&["delete", "default", "--yes"][..], &["update", "redis0", "--audit", "all"]] {
            let refused = kvctl::expect(&stale, &[&["keyspace"], change].concat(), 1).await?.stderr;
            ensure!(refused.contains("after the request was prepared"), "{refused}");
        }
        fs::remove_dir(&obstacle)?;
        Ok(served)
    };
    let served = tokio::try_join!(caller.served_redis_commands(), caller.served_watch(), requests)?;
    let served = [served.0, served.1, served.2].concat();
    ensure!(served.is_empty(), "served by the next keyspace:\n{}", served.join("\n"));
    let after = contents(&cluster).await?;
    ensure!(after == before, "the keys have changed from {before} to {after}");

    // A client that was idle follows the name.
    wait::until("node 2 to serve the new keyspace", HANG_TIMEOUT, || async {
        let mut connection = redis_connection(stale_redis, &administrator).await?;
        let reply = exchange(&mut connection, &[vec!["GET", "secret"]], |_| ()).await?;
        ensure!(reply == Reply::Bulk("1".into()), "{reply:?}");
        ensure!(get(&cluster, "default", Consistency::Linearizable).await?.is_ok());
        Ok(())
    })
    .await?;
    cluster.finish().await
}

/// Reads the key `secret` through node 2.
async fn get(cluster: &Cluster, keyspace: &str, consistency: Consistency) -> Result<Result<(), ServiceError>> {
    let header = raw::header().map(|header| RequestHeader { keyspace: keyspace.to_owned(), ..header });
    let read = Some(ReadOptions { consistency: consistency.into(), ..Default::default() });
    match raw::kv(&cluster.node(2).address()).await?.get(GetRequest { header, key: "secret".into(), read }).await {
        Ok(response) => response.into_inner().entry.map(|_| Ok(())).context("the key is missing"),
        Err(status) => Ok(Err(ServiceError::from_status(&status))),
    }
}

/// Creates the keyspace `orders` of an encrypted tenant on one node, and waits until node 2 can read its key.
async fn create_encrypted_keyspace(cluster: &Cluster, node: u64) -> Result<()> {
    run(cluster, "tenant create acme --encrypted", 0).await?;
    run(cluster, "keyspace create orders --shards 1 --replicas 1 --tenant acme", 0).await?;
    let mut admin = Admin::to(&cluster.node(1).address()).await?;
    let shard = admin.first_shard("orders").await?;
    let holder = admin.leader(shard).await?;
    if holder != node {
        run(cluster, &format!("shard move {shard} --from {holder} --to {node}"), 0).await?;
    }
    run(cluster, "-k orders put secret 1", 0).await?;
    wait::until("node 2 to read the key", HANG_TIMEOUT, || async {
        Ok(get(cluster, "orders", Consistency::Stale).await??)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_missed_an_erasure_gets_no_values_from_other_nodes() -> Result<()> {
    let mut cluster = with_empty_node(Settings::default()).await?;
    create_encrypted_keyspace(&cluster, 1).await?;
    freeze_catalog(&cluster, 2).await?;
    cluster.node_mut(2).stop().await?;
    run(&cluster, "tenant erase acme --confirm acme", 5).await?;
    cluster.node_mut(2).start().await?;
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let result = wait::until("a final response", HANG_TIMEOUT, || async {
            let result = get(&cluster, "orders", consistency).await?;
            ensure!(!result.as_ref().is_err_and(|error| error.retry().helps()), "{result:?}");
            Ok(result)
        });
        let error = result.await?.err().context("the erased value was returned")?;
        ensure!(error.to_string().contains("was erased"), "{error}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_asks_for_the_catalog_before_it_decrypts_its_own_replicas() -> Result<()> {
    let mut cluster = with_empty_node(Settings::default()).await?;
    create_encrypted_keyspace(&cluster, 2).await?;
    cluster.node_mut(2).stop().await?;
    run(&cluster, "tenant erase acme --confirm acme", 5).await?;
    cluster.node_mut(1).stop().await?;

    cluster.node_mut(2).start().await?;
    wait::until("node 2 to serve or postpone the read", HANG_TIMEOUT, || async {
        let result = get(&cluster, "orders", Consistency::Stale).await?;
        Ok(result.or_else(|error| if error.to_string().contains("just started") { Ok(()) } else { Err(error) })?)
    })
    .await?;
    // A slow machine may have used up the node's wait.
    let is_served = get(&cluster, "orders", Consistency::Stale).await?.is_ok();
    let has_given_up = logs::contains(&cluster.node(2).log(), "decrypts values by its cached catalog")?;
    ensure!(!is_served || has_given_up, "the erased value was returned at once");

    cluster.node_mut(1).start().await?;
    wait::until("node 2 to learn of the erasure", HANG_TIMEOUT, || async {
        let error = get(&cluster, "orders", Consistency::Stale).await?.err().context("the value is readable")?;
        ensure!(error.to_string().contains("was erased"), "{error}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}
