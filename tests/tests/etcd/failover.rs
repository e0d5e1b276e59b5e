//! A write through a surviving node is applied once and gets its own response, even if the leader's first response is lost.

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::SetBalanceRequest;
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb::request_op::Request;
use kv_workloads::etcd::pb::response_op::Response;
use kv_workloads::etcd::{pb, revision_of};

use super::support::{STORE, connect, create, deletion, largest_value, put, put_many, range};

const REVOKED: i64 = 1;
const GRANTED: i64 = 2;

/// More keys than an ordinary deletion takes.
const MANY_KEYS: usize = 5000;

/// Creates a key unless it exists, and reads another one.
fn creation() -> pb::TxnRequest {
    let operations = [Request::RequestPut(put("/created", 0)), Request::RequestRange(range("/read"))];
    pb::TxnRequest {
        compare: vec![pb::Compare { key: "/created".into(), ..Default::default() }],
        success: operations.map(|request| pb::RequestOp { request: Some(request) }).into(),
        failure: Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_whose_responses_die_with_the_leader_are_applied_once_and_succeed() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).breakable().etcd_port(STORE)).await?;
    let etcd = create(&cluster, "").await?;
    let mut admin = cluster.admin().await?;
    admin.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
    etcd.call(pb::LeaseGrantRequest { id: REVOKED, ttl: 600 }).await?;
    etcd.call(put("/leased", REVOKED)).await?;
    etcd.call(put("/read", 0)).await?;
    put_many(&etcd, "/few/", 3, 1, 0).await?;
    put_many(&etcd, "/many/", MANY_KEYS, 1, 0).await?;
    let before = etcd.put("/large", largest_value(1)).await?;
    let gateway = cluster.join_node().await?;
    let shard = admin.first_shard(STORE).await?;
    let etcd = connect(&cluster, gateway).await?.with_metadata("grpc-timeout", "60S")?;
    let leader = usize::try_from(admin.leader(shard).await?)?;
    let observer = connect(&cluster, leader % 3 + 1).await?;

    let rules = cluster.network().context("the network has no proxies")?.rules();
    rules.begin(vec![(Party::Node(leader), Party::Node(gateway), Rule::blocked())]);
    let writes = async {
        anyhow::Ok(tokio::try_join!(
            etcd.call(pb::PutRequest { prev_kv: true, ..put("/large", 0) }),
            etcd.call(creation()),
            etcd.call(pb::DeleteRangeRequest { prev_kv: true, ..deletion("/few/") }),
            etcd.call(deletion("/many/")),
            etcd.call(pb::LeaseGrantRequest { id: GRANTED, ttl: 600 }),
            etcd.call(pb::LeaseRevokeRequest { id: REVOKED }),
            etcd.call(pb::CompactionRequest { revision: before, physical: false }),
        )?)
    };
    let revision = || async { anyhow::Ok(revision_of(observer.call(range("/read")).await?.header)) };
    let kill = async {
        wait::until("the writes to be applied", HANG_TIMEOUT, || async {
            ensure!(revision().await? >= before + 5);
            Ok(())
        })
        .await?;
        cluster.node_mut(leader).kill().await
    };
    let ((replaced, created, few, many, _, revoked, _), ()) = tokio::try_join!(writes, kill)?;

    ensure!(replaced.prev_kv.is_some_and(|previous| previous.value == largest_value(1)));
    let read = created.responses.last().and_then(|operation| operation.response.as_ref());
    ensure!(created.succeeded && matches!(read, Some(Response::ResponseRange(read)) if read.kvs.len() == 1));
    ensure!((few.deleted, few.prev_kvs.len(), usize::try_from(many.deleted)?) == (3, 3, MANY_KEYS));
    let mut revisions = [replaced.header, created.header, few.header, many.header, revoked.header].map(revision_of);
    revisions.sort_unstable();
    ensure!(revisions.into_iter().eq(before + 1..=before + 5), "{revisions:?} after {before}");
    ensure!(wait::until("a read", HANG_TIMEOUT, revision).await? == before + 5, "a write was applied twice");
    cluster.finish_storm().await
}
