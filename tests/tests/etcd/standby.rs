//! The standby of an etcd keyspace is closed to etcd clients, and every takeover raises its revisions.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_proto::bookmark::{KEY, MAGIC, UNDO_PREFIX};
use kv_proto::pb::admin::v1::{KeyspaceLink, UpdateKeyspaceRequest};
use kv_proto::pb::v1::{KeyChange, KeyValue};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb;
use prost::Message as _;
use tokio::process::Child;

use super::support::{
    LEASE, STORE, await_closed, check_raised, connect, create, deletion, fill, largest_value, one_node, prints, run,
};

const COPIED: [&str; 2] = ["/large", "/small"];

fn replicate(primary: &Cluster, standby: &Cluster, options: &[&str]) -> Result<Child> {
    let from = primary.endpoints().join(",");
    let command = ["replicate", "run", "--from", &from, "--only", STORE, "--interval", "200ms"];
    kvctl::start(&standby.endpoints(), &[&command, options].concat())
}

async fn catch_up(primary: &Cluster, standby: &Cluster) -> Result<()> {
    let now = primary.client().await?.keyspace(STORE).snapshot().await?.timestamp();
    let client = standby.client().await?;
    wait::until("the standby to catch up", HANG_TIMEOUT, || async {
        let found = kv_mirror::standby::standbys(&client, &[]).await?.pop().context("there is no standby")?;
        ensure!(found.is_whole() && found.reached() >= Some(now), "{found:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_and_a_failback_raise_the_revisions_of_an_etcd_keyspace() -> Result<()> {
    let (first, second) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
    let original = create(&first, "").await?;
    let seen = fill(&original).await?;
    let from = format!("--from {} --only store", first.endpoints().join(","));
    run(&second, "keyspace create store --range", 0).await?;
    prints(&second, &format!("replicate run {from}"), 1, "only on the primary").await?;
    run(&second, "keyspace delete store --yes", 0).await?;

    let replicator = replicate(&first, &second, &["--conflicts", "overwrite"])?;
    catch_up(&first, &second).await?;
    await_closed(&second.etcd_client(1, STORE).await?, "standby").await?;
    kvctl::stop(replicator).await?;
    run(&second, &format!("replicate switchover {from}"), 0).await?;
    await_closed(&original, "taken over").await?;
    let successor = connect(&second, 1).await?;
    check_raised(&successor, seen, &COPIED).await?;

    // The first cluster still has its lease, which the failback must remove.
    let replicator = replicate(&second, &first, &[])?;
    catch_up(&second, &first).await?;
    kvctl::stop(replicator).await?;
    let seen = successor.put("/lost", "v").await?;
    run(&first, "replicate promote --yes", 0).await?;
    check_raised(&connect(&first, 1).await?, seen, &COPIED).await?;
    first.finish().await?;
    second.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_large_values_and_a_deletion_that_needs_its_undo_log() -> Result<()> {
    let (primary, standby) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
    let (etcd, _) = tokio::try_join!(create(&primary, ""), create(&standby, ""))?;
    let replicator = replicate(&primary, &standby, &[])?;
    catch_up(&primary, &standby).await?;
    fill(&etcd).await?;
    etcd.call(pb::LeaseRevokeRequest { id: LEASE }).await?;
    // The deletion exceeds one batch, and its first two values make the largest segment of the undo log.
    etcd.put("/old/a", largest_value(1).slice(100..)).await?;
    etcd.put("/old/b", largest_value(2)).await?;
    let native = primary.client().await?.keyspace(STORE);
    (0..4096).fold(native.batch(), |batch, number| batch.put(format!("/old/c{number}"), "v")).await?;
    catch_up(&primary, &standby).await?;
    ensure!(etcd.call(deletion("/old/")).await?.deleted == 4098);
    let seen = fill(&etcd).await?;
    catch_up(&primary, &standby).await?;
    kvctl::stop(replicator).await?;

    let unlink =
        UpdateKeyspaceRequest { name: STORE.into(), link: Some(KeyspaceLink::default()), ..Default::default() };
    standby.client().await?.admin().latest().update_keyspace(unlink).await?;
    check_raised(&connect(&standby, 1).await?, seen, &COPIED).await?;
    primary.finish().await?;
    standby.finish().await
}

/// Protobuf fields that mark a standby's state as catching up, with a complete undo log of one segment.
const CATCHING_UP: &[u8] = b"\x28\x01\x42\x04\x08\x01\x18\x01";

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_undoes_a_partial_transaction_and_raises_the_revisions() -> Result<()> {
    let (primary, standby) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
    let seen = fill(&create(&primary, "").await?).await?;
    run(&standby, "user create prepared --no-password --etcd-keyspace store", 0).await?;
    let replicator = replicate(&primary, &standby, &[])?;
    catch_up(&primary, &standby).await?;
    kvctl::stop(replicator).await?;

    // Builds the state that a replicator leaves if the primary fails after it has sent a part of a transaction.
    let previous = |key: &'static str, value: Option<Bytes>| {
        let deleted = value.is_none();
        let entry = KeyValue { key: key.into(), value: value.unwrap_or_default(), ..KeyValue::default() };
        KeyChange { entry: Some(entry), deleted, ..KeyChange::default() }.encode_length_delimited_to_vec()
    };
    let segment =
        [previous("/added", None), previous("/large", Some(largest_value(0))), previous("/small", Some("v".into()))]
            .concat();
    let client = standby.client().await?;
    let link = kv_mirror::standby::standbys(&client, &[]).await?.pop().context("there is no standby")?.link.number;
    let store = client.keyspace(STORE).following(link);
    let state = store.get(KEY).await?.context("the standby has no state")?.value;
    let mut batch = store.batch().put(KEY, [&state[..], CATCHING_UP].concat());
    for (row, chunk) in segment.chunks(segment.len() / 3 + 1).enumerate() {
        batch = batch.put([UNDO_PREFIX, format!("0000000000.{row}").as_bytes()].concat(), [MAGIC, chunk].concat());
    }
    batch.put("/added", "partial").put("/large", "partial").delete("/small").await?;

    prints(&standby, "replicate promote --yes", 1, "--rollback").await?;
    await_closed(&standby.etcd_client(1, STORE).await?, "standby").await?;
    run(&standby, "replicate promote --yes --rollback", 0).await?;
    check_raised(&connect(&standby, 1).await?, seen, &COPIED).await?;
    primary.finish().await?;
    standby.finish().await
}
