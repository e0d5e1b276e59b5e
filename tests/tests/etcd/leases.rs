//! The permissions that the keys of a lease require, and the order of listed leases.

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::election::CampaignRequest;
use kv_workloads::etcd::lock::LockRequest;
use kv_workloads::etcd::{EtcdClient, pb};
use tonic::{Code, Status};

use super::support::{STORE, anonymous, create, deletion, denied, one_node, prints, put, run};
use super::users::{PASSWORD, create_user, fails, log_in, token};

async fn listed(etcd: &EtcdClient) -> Result<Vec<i64>> {
    Ok(etcd.call(pb::LeaseLeasesRequest {}).await?.leases.iter().map(|lease| lease.id).collect())
}

async fn renew(etcd: &EtcdClient, id: i64) -> Result<i64, Status> {
    Ok(etcd.keep_alive(id).await?.receive().await?.ttl)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_that_lost_access_to_a_key_cannot_use_its_lease_through_any_service() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    let operator = create(&cluster, "").await?;
    let grants = ["read,write:store:/app/", "read:store:/jobs/", "write:store:/jobs/", "read,write:store:/web/"];
    create_user(&cluster, "ann", &grants).await?;
    let ann = log_in(&anonymous(&cluster, STORE).await?, "ann").await?;
    for id in [1, 2] {
        ann.call(pb::LeaseGrantRequest { id, ttl: 600 * id }).await?;
    }
    for key in ["/app/a", "/web/a", "lock:{/app/a}"] {
        ann.call(put(key, 1)).await?;
    }
    let campaign = |name: &'static str| CampaignRequest { name: name.into(), lease: 1, value: "ann".into() };
    ann.call(campaign("/jobs/leader")).await?;
    ensure!(renew(&ann, 1).await? == 600);

    run(&cluster, "role revoke ann write:store:/jobs/", 0).await?;
    denied("a renewal", renew(&ann, 1).await)?;
    denied("a revocation", ann.call(pb::LeaseRevokeRequest { id: 1 }).await)?;
    denied("a put", ann.call(put("/app/b", 1)).await)?;
    fails(
        ann.call(LockRequest { name: "/app/lock".into(), lease: 1 }).await,
        Code::Unknown,
        "etcdserver: permission denied",
    )?;
    fails(ann.call(campaign("/app/leader")).await, Code::Unknown, "etcdserver: permission denied")?;
    let directory = tempfile::tempdir()?;
    let token_file = directory.path().join("token").display().to_string();
    std::fs::write(&token_file, token(&ann, "ann", PASSWORD).await?)?;
    let ca = cluster.secured().context("the cluster is not secure")?.fingerprint.to_string();
    let variables = [("KV_TOKEN_FILE", token_file.as_str()), ("KV_TLS_CA", &ca), ("KV_KEYSPACE", STORE)];
    for command in ["lease keep-alive", "lease revoke", "put /app/b v --lease"] {
        let arguments: Vec<_> = command.split(' ').chain(["0000000000000001"]).collect();
        let output = kvctl::expect_without_secret(&cluster.endpoints(), &variables, &arguments, 1).await?;
        ensure!(output.contains("a key that it may not write"), "{command}: {output}");
    }
    for call in ["etcd_lease_renew", "etcd_lease_revoke"] {
        wait::until("the audit record", HANG_TIMEOUT, || prints(&cluster, "-o json audit query ann", 0, call)).await?;
    }
    ensure!(ann.call(pb::LeaseTimeToLiveRequest { id: 1, keys: true }).await?.keys.len() == 4);
    ensure!(listed(&ann).await? == [1, 2] && renew(&ann, 2).await? == 1200);

    run(&cluster, "role revoke ann read:store:/jobs/", 0).await?;
    denied("its keys", ann.call(pb::LeaseTimeToLiveRequest { id: 1, keys: true }).await)?;
    ensure!(ann.call(pb::LeaseTimeToLiveRequest { id: 1, keys: false }).await?.granted_ttl == 600);
    ensure!(listed(&ann).await? == [2]);

    ensure!(operator.call(deletion("/jobs/")).await?.deleted == 1);
    ensure!(renew(&ann, 1).await? == 600);
    ann.call(pb::LeaseRevokeRequest { id: 1 }).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_listed_in_the_order_of_their_end() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    for (id, ttl) in [(1, 2400), (2, 600), (-1, 1200), (3, 1800)] {
        etcd.call(pb::LeaseGrantRequest { id, ttl }).await?;
    }
    let ids = listed(&etcd).await?;
    ensure!(ids == [2, -1, 3, 1], "{ids:?}");
    cluster.finish().await
}
