//! The storms' network fault injection works: a blocked link passes no traffic, and the other links do. A partitioned
//! leader therefore acknowledges no write, while the majority keeps serving.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::v1::{PutRequest, RequestHeader, WrongNode};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::data_files;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::{gate, wait};
use kv_tier::limit;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

async fn put(address: String, wrong_node: WrongNode) -> Result<()> {
    let header = RequestHeader { timeout_ms: 1_500, wrong_node: wrong_node.into(), ..RequestHeader::default() };
    let request = PutRequest { header: Some(header), key: "key".into(), value: "value".into(), ..Default::default() };
    raw::kv(&address).await?.put(request).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_leader_acknowledges_no_write() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1).breakable()).await?;
    let mut admin = cluster.admin().await?;
    let shards = admin.shards("default").await?;
    let shard = shards.first().and_then(|listing| listing.shard.as_ref()).context("one shard")?.shard_id;
    let leader = gate::eventually("the leader to accept a write before the partition", || async {
        let leader = usize::try_from(admin.clone().leader(shard).await?)?;
        put(cluster.node(leader).advertised(), WrongNode::Redirect).await?;
        Ok(leader)
    })
    .await?;
    let other = leader % 3 + 1;

    let rules = cluster.network().context("the network has no proxies")?.rules();
    let (isolated, others) = (Party::Node(leader), (1..=3).filter(|number| *number != leader).map(Party::Node));
    let links =
        others.flat_map(|other| [(isolated, other, Rule::blocked()), (other, isolated, Rule::blocked())]).collect();
    let fault = rules.begin(links);
    for _ in 0..2 {
        let put = put(cluster.node(leader).advertised(), WrongNode::Redirect).await;
        ensure!(put.is_err(), "a minority acknowledged a write, so its links are not blocked");
    }
    wait::until("the majority to serve", limit(WAIT_TIMEOUT), || {
        put(cluster.node(other).advertised(), WrongNode::Forward)
    })
    .await?;

    rules.end(fault);
    wait::until("the former leader to serve or forward", limit(WAIT_TIMEOUT), || {
        put(cluster.node(leader).advertised(), WrongNode::Forward)
    })
    .await?;
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await
}
