//! A tenant's rate limit delays no renewal that comes on time, and still limits a client that renews in a loop.
//!
//! Not here: native leases and the limits of users (`security::tenants::rate_limits`).

use anyhow::{Result, bail, ensure};
use futures::future::try_join_all;
use kv_tests::cluster::Cluster;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{EtcdClient, pb};
use tokio::time::timeout;

use super::support::{create, one_node, run};

const LEASES: i64 = 50;

/// Renews a lease, and returns its TTL.
async fn renew(etcd: &EtcdClient, id: i64) -> Result<i64> {
    Ok(etcd.keep_alive(id).await?.receive().await?.ttl)
}

/// Renews the leases that `id_of` chooses until the node rejects more requests than it has so far.
async fn renew_until_limited(cluster: &Cluster, etcd: &EtcdClient, id_of: fn(i64) -> i64) -> Result<()> {
    let before = cluster.rate_limited_requests(1).await?;
    let mut stream = etcd.keep_alive(id_of(0)).await?;
    stream.receive().await?;
    for number in 1..5000 {
        // The node retries a rejected renewal until it passes.
        stream.send(pb::LeaseKeepAliveRequest { id: id_of(number) }).await?;
        timeout(HANG_TIMEOUT, stream.receive()).await??;
        if number % 8 == 0 && cluster.rate_limited_requests(1).await? > before {
            return Ok(());
        }
    }
    bail!("no renewal was limited")
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_on_time_pass_a_rate_limit_and_others_do_not() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    run(&cluster, "tenant create shop", 0).await?;
    let etcd = create(&cluster, "--tenant shop").await?;
    try_join_all((1..=LEASES).map(|id| etcd.call(pb::LeaseGrantRequest { id, ttl: 600 }))).await?;
    run(&cluster, "tenant update shop --ops 2", 0).await?;
    let renew_all = async || {
        let before = cluster.rate_limited_requests(1).await?;
        for id in 2..=LEASES {
            ensure!(renew(&etcd, id).await? == 600 && cluster.rate_limited_requests(1).await? == before, "lease {id}");
        }
        Ok(())
    };
    renew_all().await?;
    renew_until_limited(&cluster, &etcd, |_| 1).await?;
    renew_until_limited(&cluster, &etcd, |number| LEASES + 1 + number).await?;
    renew_all().await?;
    cluster.finish().await
}
