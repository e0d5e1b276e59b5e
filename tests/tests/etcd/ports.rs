//! The choice of a store by address or by user, the connection limit, and panics.

use anyhow::{Context as _, Result, ensure};
use kv_proto::etcd::DEFAULT_KEYSPACE;
use kv_proto::pb::access::v1::SaveUserRequest;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::{HANG_TIMEOUT, is_long};
use kv_workloads::etcd::{EtcdClient, pb};
use tokio::time::timeout;
use tonic::Code;

use super::support::{
    STORE, anonymous, await_closed, connect, create, expect_events, one_node, run, watch, watch_request,
};
use super::users::{create_user, fails, log_in, save_user};

async fn assign(cluster: &Cluster, user: &str, keyspace: &str) -> Result<()> {
    save_user(cluster, user, SaveUserRequest { etcd_keyspace: Some(keyspace.into()), ..Default::default() }).await
}

async fn client_urls(etcd: &EtcdClient) -> Result<Vec<String>> {
    let members = etcd.call(pb::MemberListRequest::default()).await?.members;
    Ok(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_address_without_a_keyspace_serves_the_store_of_each_user() -> Result<()> {
    let cluster = Cluster::start(one_node().etcd_port(DEFAULT_KEYSPACE).secure()).await?;
    create(&cluster, "").await?;
    run(&cluster, "keyspace create etcd --etcd", 0).await?;
    create_user(&cluster, "ann", &["read,write:store", "read,write:etcd"]).await?;
    let operator = cluster.etcd_client(1, DEFAULT_KEYSPACE).await?;
    let by_user = log_in(&anonymous(&cluster, DEFAULT_KEYSPACE).await?, "ann").await?;
    let by_address = log_in(&anonymous(&cluster, STORE).await?, "ann").await?;
    by_user.put("/default", "v").await?;
    ensure!(operator.get("/default").await?.is_some());
    let mut former = watch(&by_user, "/", 0).await?;

    assign(&cluster, "ann", "own").await?;
    operator.put("/default", "later").await?;
    let ended = timeout(HANG_TIMEOUT, former.receive()).await??;
    ensure!(ended.canceled && ended.events.is_empty(), "{ended:?}");
    for is_reused in [false, true] {
        await_closed(&by_user, "keyspace \"own\" does not exist").await?;
        wait::until("the name to be free", HANG_TIMEOUT, || run(&cluster, "keyspace create own --etcd", 0)).await?;
        await_closed(&by_user, "permission denied").await?;
        run(&cluster, "role grant ann read,write:own", 0).await?;
        let mut stream = watch(&by_user, "/", 0).await?;
        let revision = by_user.put("/own", "v").await?;
        ensure!(if is_reused { revision > 3 } else { revision == 2 }, "the first write has revision {revision}");
        expect_events(&mut stream, &[&format!("PUT /own {revision}")]).await?;
        ensure!(operator.get("/own").await?.is_none() && by_address.get("/own").await?.is_none());
        for (etcd, port) in [(&by_user, DEFAULT_KEYSPACE), (&by_address, STORE)] {
            ensure!(client_urls(etcd).await? == [format!("https://{}", cluster.etcd_address(1, port))]);
        }
        run(&cluster, "keyspace delete own --yes", 0).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_address_with_the_stores_of_users_is_healthy_without_the_default_store() -> Result<()> {
    let cluster = Cluster::start(one_node().etcd_port(DEFAULT_KEYSPACE)).await?;
    let etcd = cluster.etcd_client(1, DEFAULT_KEYSPACE).await?;
    let address = cluster.etcd_address(1, DEFAULT_KEYSPACE);
    run(&cluster, "keyspace create etcd --etcd", 0).await?;
    run(&cluster, "keyspace delete etcd --yes", 0).await?;
    // The node has seen the keyspace without any client, so it does not create an empty one.
    await_closed(&etcd, "does not exist").await?;
    ensure!(http::get(&address, "/health").await?.0 == 503);
    run(&cluster, "user create ann --no-password", 0).await?;
    assign(&cluster, "ann", "own").await?;
    ensure!(http::get(&address, "/health").await?.0 == 200);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_a_hundred_etcd_addresses_serves_its_own_store() -> Result<()> {
    let names: Vec<_> = (0..100).map(|number| format!("store-{number}")).collect();
    let settings = names.iter().fold(Settings::default().shards(1), |settings, name| settings.etcd_port(name));
    let cluster = Cluster::start(settings).await?;
    for name in names.iter().step_by(if is_long() { 1 } else { 33 }) {
        let etcd = cluster.etcd_client(1, name).await?;
        let urls = [1, 2, 3].map(|node| format!("http://{}", cluster.etcd_address(node, name)));
        wait::until("the store to list its members", HANG_TIMEOUT, || async {
            ensure!(etcd.get("name").await?.is_none() && client_urls(&etcd).await? == urls);
            Ok(())
        })
        .await?;
        ensure!(etcd.put("name", name.clone()).await? == 2);
        ensure!(cluster.etcd_client(2, name).await?.get("name").await?.is_some_and(|kv| kv.value == *name));
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_client_above_the_connection_limit_is_refused_until_others_leave() -> Result<()> {
    const CONNECTIONS_MAX: usize = 16;
    const REFUSAL: &str = "etcdserver: too many requests";

    let cluster = Cluster::start(one_node().line(format!("connections_max = {CONNECTIONS_MAX}"))).await?;
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        clients.push(connect(&cluster, 1).await?);
    }
    let further = || cluster.etcd_client(1, STORE);
    fails(further().await?.get("any").await, Code::ResourceExhausted, REFUSAL)?;
    fails(further().await?.call(pb::AuthenticateRequest::default()).await, Code::ResourceExhausted, REFUSAL)?;
    fails(further().await?.keep_alive(1).await, Code::Unavailable, REFUSAL)?;
    let refused = further().await?;
    fails(refused.get("any").await, Code::ResourceExhausted, REFUSAL)?;
    for client in clients {
        client.get("any").await?;
    }
    wait::until("the refused client to be served", HANG_TIMEOUT, || async { Ok(refused.get("any").await?) }).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_fails_one_etcd_request_and_leaves_its_connection_serving() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    cluster.node_mut(1).stop().await?;
    cluster
        .node_mut(1)
        .set_failpoints(Some("request.admitted=return(early-bug);request.served=return(late-bug)".into()));
    cluster.restart(1).await?;
    let etcd = create(&cluster, "").await?;
    let mut stream = watch(&etcd, "/", 0).await?;
    let of_stream = timeout(HANG_TIMEOUT, etcd.watch(watch_request("/early-bug", 0)).await?.receive()).await?;
    for failure in [of_stream.err(), etcd.put("/late-bug", "v").await.err()] {
        let failure = failure.context("the call succeeded")?;
        ensure!(failure.code() == Code::Internal && failure.message().contains("panic"), "{failure}");
    }
    etcd.put("/a", "v").await?;
    expect_events(&mut stream, &["PUT /late-bug 2", "PUT /a 3"]).await?;
    ensure!(cluster.counter_total("kv_panics_total{scope=\"request\"}").await? == 2);
    cluster.discard().await
}
