//! The `Transact` request as a generated client sends it: its branches, and a keyspace's maximum age in them.
//!
//! Not here: kv-client's interactive transactions (`transactions`).

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_client::TimeToLive;
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{
    Condition, DeleteOperation, ExpireOperation, PutOperation, RequestHeader, TransactRequest, WriteOperation,
};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;

const MAX_AGE: Duration = Duration::from_secs(3600);

fn put(key: &'static str) -> WriteOperation {
    let put = PutOperation { key: key.into(), value: "value".into(), expiry: None, etcd: None };
    WriteOperation { operation: Some(Operation::Put(put)) }
}

fn exists(key: &'static str) -> Vec<Condition> {
    vec![Condition { key: key.into(), expected: Some(Expected::Exists(true)) }]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transact_with_a_failed_condition_and_no_else_branch_writes_nothing() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let request = TransactRequest {
        header: raw::header(),
        conditions: exists("absent"),
        operations: vec![put("key")],
        otherwise: Vec::new(),
    };
    let response = raw::kv(&cluster.node(1).address()).await?.transact(request).await?.into_inner();
    ensure!(!response.succeeded && response.commit_timestamp == 0 && response.deleted == 0, "{response:?}");
    ensure!(cluster.client().await?.get("key").await?.is_none(), "the put was applied");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_maximum_age_limits_the_ttls_in_both_branches_of_a_transact() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let max_age_seconds = MAX_AGE.as_secs();
    let keyspace = CreateKeyspaceRequest { name: "aged".into(), shards: 1, max_age_seconds, ..Default::default() };
    cluster.admin().await?.create_keyspace(keyspace).await?;
    let client = cluster.client().await?.keyspace("aged");
    client.put("persisted", "value").await?;
    client.put("deleted", "value").await?;

    let mut service = raw::kv(&cluster.node(1).address()).await?;
    let header = raw::header().map(|header| RequestHeader { keyspace: "aged".into(), ..header });
    let persist = Operation::Expire(ExpireOperation { key: "persisted".into(), expiry: None });
    let delete = Operation::Delete(DeleteOperation { key: "deleted".into() });
    let operations =
        vec![put("then"), WriteOperation { operation: Some(persist) }, WriteOperation { operation: Some(delete) }];
    let request = TransactRequest { header, conditions: exists("deleted"), operations, otherwise: vec![put("else")] };
    // The first call deletes the key of the condition, so the second call takes the other branch.
    ensure!(service.transact(request.clone()).await?.into_inner().succeeded);
    ensure!(!service.transact(request).await?.into_inner().succeeded);
    for key in ["then", "persisted", "else"] {
        let ttl = client.ttl(key).await?;
        // Twice the age leaves room for the rounding of timestamps.
        ensure!(matches!(ttl, Some(TimeToLive::Left(left)) if left < 2 * MAX_AGE), "{key}: {ttl:?}");
    }
    cluster.finish().await
}
