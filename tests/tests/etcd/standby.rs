//! The standby of an etcd keyspace is closed to etcd clients. Every takeover raises its revisions, and keeps its leases
//! and locks.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_proto::bookmark::{KEY, MAGIC, UNDO_PREFIX};
use kv_proto::ids::LeaseId;
use kv_proto::levels::ETCD_COPIES;
use kv_proto::pb::admin::v1::{KeyspaceLink, UpdateKeyspaceRequest};
use kv_proto::pb::v1::{EtcdVersion, KeyChange, KeyValue};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::lock::{LockRequest, UnlockRequest};
use kv_workloads::etcd::{EtcdClient, pb};
use prost::Message as _;
use tokio::process::Child;
use tokio::time::timeout;

use super::support::{
    LEASE, STORE, await_closed, check_raised, connect, create, deletion, fill, largest_value, one_node, prints, put,
    put_many, range, run,
};

const COPIED: [&str; 3] = ["/large", "/leased", "/small"];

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

    // The first cluster still has the lease, which the failback must remove.
    successor.call(pb::LeaseRevokeRequest { id: LEASE }).await?;
    let replicator = replicate(&second, &first, &[])?;
    catch_up(&second, &first).await?;
    kvctl::stop(replicator).await?;
    let seen = successor.put("/lost", "v").await?;
    run(&first, "replicate promote --yes", 0).await?;
    check_raised(&connect(&first, 1).await?, seen, &["/large", "/small"]).await?;
    first.finish().await?;
    second.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_a_replaced_store_with_overwrite() -> Result<()> {
    let (primary, standby) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
    let etcd = create(&primary, "").await?;
    fill(&etcd).await?;
    let directory = tempfile::tempdir()?;
    let backup = directory.path().display();
    run(&primary, &format!("backup create {backup} --only store"), 0).await?;
    let seen = etcd.put("/discarded", "v").await?;
    let replicator = replicate(&primary, &standby, &[])?;
    catch_up(&primary, &standby).await?;
    kvctl::stop(replicator).await?;

    run(&primary, &format!("backup restore {backup} --replace --yes"), 0).await?;
    let replicator = replicate(&primary, &standby, &["--overwrite"])?;
    catch_up(&primary, &standby).await?;
    kvctl::stop(replicator).await?;
    run(&standby, "replicate promote --yes", 0).await?;
    check_raised(&connect(&standby, 1).await?, seen, &COPIED).await?;
    primary.finish().await?;
    standby.finish().await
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
    let lease = KeyValue::etcd_lease(LeaseId(LEASE.cast_unsigned()), 600_000);
    let change = KeyChange { entry: Some(lease.clone()), ..KeyChange::default() };
    let segment = [segment, change.encode_length_delimited_to_vec()].concat();
    let client = standby.client().await?;
    let link = kv_mirror::standby::standbys(&client, &[]).await?.pop().context("there is no standby")?.link.number;
    let store = client.keyspace(STORE).following(link);
    let state = store.get(KEY).await?.context("the standby has no state")?.value;
    let mut batch = store.batch().put(KEY, [&state[..], CATCHING_UP].concat());
    for (row, chunk) in segment.chunks(segment.len() / 3 + 1).enumerate() {
        batch = batch.put([UNDO_PREFIX, format!("0000000000.{row}").as_bytes()].concat(), [MAGIC, chunk].concat());
    }
    batch.put("/added", "partial").put("/large", "partial").delete("/small").delete(lease.key).await?;

    prints(&standby, "replicate promote --yes", 1, "--rollback").await?;
    await_closed(&standby.etcd_client(1, STORE).await?, "standby").await?;
    run(&standby, "replicate promote --yes --rollback", 0).await?;
    check_raised(&connect(&standby, 1).await?, seen, &COPIED).await?;
    primary.finish().await?;
    standby.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_a_deletion_of_several_journal_rows() -> Result<()> {
    let (first, second) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
    let original = create(&first, "").await?;
    put_many(&original, "/gone/", 101_000, 1, 0).await?;
    let replicator = replicate(&first, &second, &[])?;
    catch_up(&first, &second).await?;
    let marker = pb::request_op::Request::RequestPut(put("/gone", 0));
    let operations = [pb::request_op::Request::RequestDeleteRange(deletion("/gone/")), marker];
    let success = operations.map(|request| pb::RequestOp { request: Some(request) }).into();
    original.call(pb::TxnRequest { success, ..Default::default() }).await?;
    catch_up(&first, &second).await?;
    kvctl::stop(replicator).await?;
    let left = switch_over(&first, &second).await?.call(pb::RangeRequest { limit: 1, ..range("/") }).await?;
    ensure!(left.count == 1 && left.kvs[0].key == "/gone", "{left:?}");
    first.finish().await?;
    second.finish().await
}

async fn switch_over(primary: &Cluster, standby: &Cluster) -> Result<EtcdClient> {
    run(standby, &format!("replicate switchover --from {} --only store", primary.endpoints().join(",")), 0).await?;
    connect(standby, 1).await
}

/// Adds a new lease to the queue of the lock `job`, as Go's `concurrency` package does.
async fn enqueue(etcd: &EtcdClient, lease: i64, ttl: i64) -> Result<()> {
    etcd.call(pb::LeaseGrantRequest { id: lease, ttl }).await?;
    etcd.call(pb::PutRequest { key: format!("job/{lease:x}").into(), lease, ..Default::default() }).await?;
    Ok(())
}

/// Returns the `create_revision`, lease and `version` of the holder and of each waiter, in order.
async fn queue(etcd: &EtcdClient) -> Result<Vec<(i64, i64, i64)>> {
    let keys = etcd.call(range("job/")).await?.kvs;
    let mut queue: Vec<_> = keys.iter().map(|kv| (kv.create_revision, kv.lease, kv.version)).collect();
    queue.sort_unstable();
    Ok(queue)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_lock_keeps_its_holder_and_its_waiters_through_a_switchover_and_back() -> Result<()> {
    let (first, second) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
    let etcd = create(&first, "").await?;
    // The order of creation is the reverse of the key order, both in the initial copy and in the later changes.
    enqueue(&etcd, 9, 600).await?;
    enqueue(&etcd, 8, 600).await?;
    let replicator = replicate(&first, &second, &[])?;
    catch_up(&first, &second).await?;
    kvctl::stop(replicator).await?;
    enqueue(&etcd, 7, 600).await?;
    enqueue(&etcd, 6, 600).await?;
    etcd.call(put("job/9", 9)).await?;
    etcd.call(pb::LeaseGrantRequest { id: 1, ttl: 700 }).await?;
    let before = queue(&etcd).await?;

    let etcd = switch_over(&first, &second).await?;
    assert_eq!(queue(&etcd).await?, before);
    ensure!(etcd.call(pb::LeaseTimeToLiveRequest { id: 1, keys: false }).await?.granted_ttl == 700);
    // This waiter moves to the end with the same key, value and lease.
    etcd.call(pb::LeaseRevokeRequest { id: 8 }).await?;
    enqueue(&etcd, 8, 600).await?;
    let before = queue(&etcd).await?;

    let replicator = replicate(&second, &first, &[])?;
    catch_up(&second, &first).await?;
    kvctl::stop(replicator).await?;
    let etcd = switch_over(&second, &first).await?;
    assert_eq!(queue(&etcd).await?, before);
    for lease in [9, 7, 6, 8] {
        let held = timeout(HANG_TIMEOUT, etcd.call(LockRequest { name: "job".into(), lease })).await??;
        etcd.call(UnlockRequest { key: held.key }).await?;
    }
    first.finish().await?;
    second.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_began_before_the_upgrade_gets_its_leases_afterwards() -> Result<()> {
    let start = || Cluster::start(one_node());
    let (mut primary, following, stopped) = tokio::try_join!(start(), start(), start())?;
    primary.node_mut(1).kill().await?;
    primary.node(1).wipe()?;
    primary.node_mut(1).set_known_level(Some(ETCD_COPIES - 1));
    primary.restart(1).await?;
    let etcd = create(&primary, "").await?;
    enqueue(&etcd, 9, 600).await?;
    enqueue(&etcd, 8, 600).await?;
    etcd.put("job/0", "without a lease").await?;
    let before = queue(&etcd).await?;
    for standby in [&following, &stopped] {
        let replicator = replicate(&primary, standby, &[])?;
        catch_up(&primary, standby).await?;
        kvctl::stop(replicator).await?;
        ensure!(standby.client().await?.keyspace(STORE).get("job/9").await?.is_none());
    }

    primary.node_mut(1).stop().await?;
    primary.node_mut(1).set_known_level(None);
    primary.restart(1).await?;
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&primary, "upgrade finish", 0)).await?;
    let replicator = replicate(&primary, &following, &[])?;
    catch_up(&primary, &following).await?;
    kvctl::stop(replicator).await?;
    run(&following, "replicate promote --yes", 0).await?;
    assert_eq!(queue(&connect(&following, 1).await?).await?, before);
    assert_eq!(queue(&switch_over(&primary, &stopped).await?).await?, before);
    tokio::try_join!(primary.finish(), following.finish(), stopped.finish()).map(drop)
}

/// The Protobuf field of a standby's state that kvctl e55afe38 leaves unset, with its default value.
const WITHOUT_LEASES: &[u8] = b"\x48\x00";

/// The Protobuf field that marks a standby's state as catching up.
const TORN: &[u8] = b"\x28\x01";

/// Starts a standby, and returns it with the keyspace through which a replicator writes, and its state.
async fn stopped_standby(primary: &Cluster) -> Result<(Cluster, kv_client::Keyspace, Bytes)> {
    let standby = Cluster::start(one_node()).await?;
    let replicator = replicate(primary, &standby, &[])?;
    catch_up(primary, &standby).await?;
    kvctl::stop(replicator).await?;
    let client = standby.client().await?;
    let link = kv_mirror::standby::standbys(&client, &[]).await?.pop().context("there is no standby")?.link.number;
    let store = client.keyspace(STORE).following(link);
    let state = store.get(KEY).await?.context("the standby has no state")?.value;
    Ok((standby, store, state))
}

/// Checks that the lock's holder learns of its loss, and that the lock becomes free.
async fn check_session_ended(cluster: Cluster) -> Result<()> {
    let leases = connect(&cluster, 1).await?.call(pb::LeaseLeasesRequest {}).await?.leases;
    ensure!(leases.is_empty(), "{leases:?} outlive their keys");
    await_deletion(&cluster.client().await?.keyspace(STORE), "job/8".into()).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_takeover_keeps_a_lease_whose_keys_may_be_missing() -> Result<()> {
    let primary = Cluster::start(one_node()).await?;
    let etcd = create(&primary, "").await?;
    enqueue(&etcd, 9, 600).await?;
    enqueue(&etcd, 8, 600).await?;
    // An earlier kvctl replicates or rolls back the holder's key as a deletion, and opens the keyspace itself.
    let by_earlier_kvctl = async {
        let (standby, store, state) = stopped_standby(&primary).await?;
        let batch = store.batch().put(KEY, [&state[..], WITHOUT_LEASES].concat()).delete("job/9");
        batch.clone().require_absent(KEY).await?;
        ensure!(store.get(LeaseId(9).key()).await?.is_some(), "a fenced process has ended a lease");
        batch.await?;
        let link = Some(KeyspaceLink::default());
        let unlink = UpdateKeyspaceRequest { name: STORE.into(), link, ..Default::default() };
        standby.client().await?.admin().latest().update_keyspace(unlink).await?;
        check_session_ended(standby).await
    };
    // Two batches leave what earlier nodes make of that deletion.
    let promote = async |field: &[u8], command: &str| {
        let (standby, store, state) = stopped_standby(&primary).await?;
        store.batch().delete("job/9").await?;
        store.batch().put(KEY, [&state[..], field].concat()).await?;
        run(&standby, command, 0).await?;
        check_session_ended(standby).await
    };
    let (earlier, current, forced) = tokio::join!(
        by_earlier_kvctl,
        promote(WITHOUT_LEASES, "replicate promote --yes"),
        promote(TORN, "replicate promote --yes --force")
    );
    ensure!(earlier.is_ok() && current.is_ok() && forced.is_ok(), "{earlier:?}, {current:?}, {forced:?}");
    primary.finish().await
}

async fn set_restoring(cluster: &Cluster, is_restoring: bool) -> Result<()> {
    let request = UpdateKeyspaceRequest { name: STORE.into(), is_restoring: Some(is_restoring), ..Default::default() };
    cluster.client().await?.admin().latest().update_keyspace(request).await?;
    Ok(())
}

async fn await_deletion(keyspace: &kv_client::Keyspace, key: Bytes) -> Result<()> {
    wait::until("a lease to end", HANG_TIMEOUT, || async {
        ensure!(keyspace.get(key.clone()).await?.is_none(), "{key:?} exists");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leases_of_a_closed_keyspace_end_only_a_whole_ttl_after_it_opens() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    enqueue(&create(&cluster, "").await?, 9, 4).await?;
    set_restoring(&cluster, true).await?;
    let client = cluster.client().await?;
    let store = client.keyspace(STORE);
    // This lease outlasts the paused one, and the leader's grace period.
    let other = client.keyspace("default");
    await_deletion(&other, other.lease(Duration::from_secs(7)).grant().await?.key()).await?;
    ensure!(store.get("job/9").await?.is_some(), "a lease has ended in a closed keyspace");

    let opened = Instant::now();
    set_restoring(&cluster, false).await?;
    await_deletion(&store, "job/9".into()).await?;
    ensure!(opened.elapsed() >= Duration::from_millis(3900), "the lease ended after {:?}", opened.elapsed());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_waiter_follows_a_holder_that_was_copied_from_a_cluster_whose_clock_is_ahead() -> Result<()> {
    const CREATED: i64 = 1 << 50;
    let cluster = Cluster::start(one_node()).await?;
    create(&cluster, "").await?;
    set_restoring(&cluster, true).await?;
    let store = cluster.client().await?.keyspace(STORE);
    let copy = |lease_id: u64, create_revision| {
        let etcd = Some(EtcdVersion { create_revision, version: 3 });
        store.batch().put_etcd_copy(KeyValue {
            key: format!("job/{lease_id}").into(),
            lease_id,
            etcd,
            ..KeyValue::default()
        })
    };
    for invalid in [-1, 0, i64::MAX] {
        let error = copy(9, invalid).await.err().context("an invalid revision was accepted")?;
        ensure!(error.to_string().contains("operations[0].put.etcd"), "{error}");
    }
    copy(9, CREATED).await?;
    copy(7, 5).await?;
    store.batch().put_etcd_copy(KeyValue::etcd_lease(LeaseId(9), 600_000)).await?;
    set_restoring(&cluster, false).await?;

    // The copy has no lease 7.
    await_deletion(&store, "job/7".into()).await?;
    let late = copy(9, 2 * CREATED).timeout(Duration::from_secs(1)).await;
    ensure!(late.is_err(), "an open keyspace accepted a copied key");
    let etcd = connect(&cluster, 1).await?;
    enqueue(&etcd, 8, 600).await?;
    let queue = queue(&etcd).await?;
    ensure!(matches!(queue[..], [(CREATED, 9, 3), (_, 8, 1)]), "{queue:?}");
    cluster.finish().await
}
