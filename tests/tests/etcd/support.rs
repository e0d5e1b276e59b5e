//! The clusters, requests and checks that the tests of etcd keyspaces share.

use std::fmt::Debug;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_proto::etcd::{LEASE_SECONDS_MAX, VALUE_BYTES_MAX};
use kv_proto::ids::LeaseId;
use kv_proto::keys::prefix_end;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::{EtcdClient, Event, WatchStream, pb, revision_of};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::timeout;
use tonic::{Code, Status};

/// The keyspace of the nodes' etcd port.
pub(super) const STORE: &str = "store";

/// A lease id with all bits set, which backup files also use to mark the row of a lease.
pub(super) const LEASE: i64 = -1;

pub(super) fn one_node() -> Settings {
    Settings::default().nodes(1).shards(1).etcd_port(STORE)
}

/// Runs a kvctl command whose arguments have no spaces, and requires this exit code. Returns all its output.
pub(super) async fn run(cluster: &Cluster, command: &str, code: i32) -> Result<String> {
    let ran = kvctl::expect(&cluster.endpoints(), &command.split_whitespace().collect::<Vec<_>>(), code).await?;
    Ok(ran.stdout + &ran.stderr)
}

/// Like [`run`], and requires a text in the output.
pub(super) async fn prints(cluster: &Cluster, command: &str, code: i32, text: &str) -> Result<()> {
    let output = run(cluster, command, code).await?;
    ensure!(output.contains(text), "kvctl {command} does not print {text:?}: {output}");
    Ok(())
}

/// Creates [`STORE`] with these further options, and connects to the first node.
pub(super) async fn create(cluster: &Cluster, options: &str) -> Result<EtcdClient> {
    run(cluster, &format!("keyspace create {STORE} --etcd {options}"), 0).await?;
    connect(cluster, 1).await
}

/// Waits until a node serves [`STORE`].
pub(super) async fn connect(cluster: &Cluster, node: usize) -> Result<EtcdClient> {
    wait::until("the etcd port to serve", HANG_TIMEOUT, || async {
        let etcd = cluster.etcd_client(node, STORE).await?;
        etcd.get("any").await?;
        Ok(etcd)
    })
    .await
}

/// Waits until reads are refused with this text, and checks that writes are too.
pub(super) async fn await_closed(etcd: &EtcdClient, text: &str) -> Result<()> {
    wait::until("etcd clients to be refused", HANG_TIMEOUT, || async {
        let refusal = etcd.get("any").await.err().context("a read succeeded")?;
        ensure!(refusal.message().contains(text), "{refusal}");
        Ok(())
    })
    .await?;
    ensure!(etcd.put("/refused", "v").await.is_err(), "a closed keyspace accepted a write");
    Ok(())
}

/// Returns a value of the largest size, which does not compress.
pub(super) fn largest_value(seed: u64) -> Bytes {
    let mut value = vec![0_u8; VALUE_BYTES_MAX];
    SmallRng::seed_from_u64(seed).fill(value.as_mut_slice());
    value.into()
}

pub(super) fn range(prefix: &'static str) -> pb::RangeRequest {
    let range_end = Bytes::copy_from_slice(&prefix_end(prefix.as_bytes()).unwrap_or_default());
    pb::RangeRequest { key: prefix.into(), range_end, ..Default::default() }
}

pub(super) fn deletion(prefix: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: prefix.into(), range_end: range(prefix).range_end, prev_kv: false }
}

pub(super) fn put(key: &'static str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: "v".into(), lease, ..Default::default() }
}

/// Creates numbered keys under a prefix.
pub(super) async fn put_many(etcd: &EtcdClient, prefix: &str, count: usize, bytes: usize, lease: i64) -> Result<()> {
    let value = Bytes::from(vec![b'v'; bytes]);
    let put = |number| {
        let key = format!("{prefix}{number:06}").into();
        let request = pb::PutRequest { key, value: value.clone(), lease, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(request)) }
    };
    for first in (0..count).step_by(128) {
        let success = (first..count.min(first + 128)).map(put).collect();
        etcd.call(pb::TxnRequest { success, ..Default::default() }).await?;
    }
    Ok(())
}

pub(super) fn watch_request(prefix: &'static str, start_revision: i64) -> pb::WatchCreateRequest {
    let range_end = range(prefix).range_end;
    pb::WatchCreateRequest { key: prefix.into(), range_end, start_revision, prev_kv: true, ..Default::default() }
}

/// Starts a watch of a prefix, with previous values.
pub(super) async fn watch(etcd: &EtcdClient, prefix: &'static str, start_revision: i64) -> Result<WatchStream> {
    let mut stream = etcd.watch(watch_request(prefix, start_revision)).await?;
    let first = timeout(HANG_TIMEOUT, stream.receive()).await??;
    ensure!(first.created && !first.canceled, "{first:?}");
    Ok(stream)
}

/// Receives at least `count` events.
pub(super) async fn events(stream: &mut WatchStream, count: usize) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    while events.len() < count {
        let response = timeout(HANG_TIMEOUT, stream.receive()).await??;
        ensure!(!response.canceled, "{response:?}");
        events.extend(response.events);
    }
    Ok(events)
}

/// Receives events, and compares each with a text such as `PUT /a 2`, which ends with its revision.
pub(super) async fn expect_events(stream: &mut WatchStream, expected: &[&str]) -> Result<()> {
    let describe = |event: &Event| {
        let kv = event.kv.clone().unwrap_or_default();
        format!("{} {} {}", event.r#type().as_str_name(), kv.key.escape_ascii(), kv.mod_revision)
    };
    let found: Vec<_> = events(stream, expected.len()).await?.iter().map(describe).collect();
    ensure!(found == expected, "the events are {found:?}");
    Ok(())
}

/// Returns the `compact_revision` with which a watch from this revision is cancelled.
pub(super) async fn compacted_for(etcd: &EtcdClient, start_revision: i64) -> Result<i64> {
    let response = timeout(HANG_TIMEOUT, watch(etcd, "/", start_revision).await?.receive()).await??;
    ensure!(response.canceled && response.events.is_empty(), "the watch from {start_revision} is served");
    Ok(response.compact_revision)
}

/// Writes `/large`, `/small` and `/leased`, whose lease has the longest TTL. Returns the last revision.
pub(super) async fn fill(etcd: &EtcdClient) -> Result<i64> {
    etcd.put("/large", largest_value(0)).await?;
    etcd.call(pb::LeaseGrantRequest { id: LEASE, ttl: LEASE_SECONDS_MAX }).await?;
    etcd.call(put("/leased", LEASE)).await?;
    Ok(etcd.put("/small", "v").await?)
}

/// Checks a keyspace that was filled, and has replaced one whose clients saw revisions up to `seen`. It must have
/// exactly these keys. Returns the revision of a new write.
pub(super) async fn check_raised(etcd: &EtcdClient, seen: i64, keys: &[&str]) -> Result<i64> {
    let all = etcd.call(pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }).await?;
    let revision = revision_of(all.header);
    ensure!(revision > seen, "revision {revision} follows {seen}");
    let found: Vec<_> = all.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key)).collect();
    ensure!(found == keys, "the keys are {found:?}");
    for kv in &all.kvs {
        ensure!((seen + 1..=revision).contains(&kv.mod_revision), "{:?} has revision {}", kv.key, kv.mod_revision);
        ensure!(kv.key != "/large" || kv.value == largest_value(0), "the large value has changed");
    }
    let leases = etcd.call(pb::LeaseLeasesRequest {}).await?.leases;
    ensure!(leases.len() == usize::from(keys.contains(&"/leased")), "the leases are {leases:?}");
    let compacted = compacted_for(etcd, seen + 1).await?;
    ensure!((seen + 2..=revision).contains(&compacted), "the compacted revision is {compacted}");

    let mut stream = watch(etcd, "/", revision + 1).await?;
    let next = etcd.put("/small", "v").await?;
    ensure!(next == revision + 1, "revision {next} follows {revision}");
    expect_events(&mut stream, &[&format!("PUT /small {next}")]).await?;
    Ok(next)
}

/// Checks that a copy has written a lease after its key. An earlier release that resumed the copy between the two would
/// attach the key to a new lease, and leave this one alive.
pub(super) async fn check_lease_written_last(cluster: &Cluster, lease: i64, key: &str) -> Result<()> {
    let store = cluster.client().await?.keyspace(STORE);
    let lease = store.get(LeaseId(lease.cast_unsigned()).key()).await?.context("the lease is missing")?;
    let key = store.get(key).await?.context("the key is missing")?;
    ensure!(lease.version > key.version, "the lease was not written after its key");
    Ok(())
}

/// Connects without credentials to the first node's port for a keyspace.
pub(super) async fn anonymous(cluster: &Cluster, keyspace: &str) -> Result<EtcdClient> {
    let tls = cluster.secured().context("the cluster is not secure")?.anonymous_connector()?;
    EtcdClient::connect(&cluster.etcd_address(1, keyspace), Some(&tls)).await
}

/// Requires etcd's error for a missing permission.
pub(super) fn denied<T: Debug>(what: &str, result: Result<T, Status>) -> Result<()> {
    let expected = (Code::PermissionDenied, "etcdserver: permission denied");
    ensure!(result.as_ref().is_err_and(|status| (status.code(), status.message()) == expected), "{what}: {result:?}");
    Ok(())
}

/// Waits until the NOSPACE alarm is raised, or has ended.
pub(super) async fn await_alarm(etcd: &EtcdClient, is_expected: bool) -> Result<()> {
    wait::until(&format!("the NOSPACE alarm to be {is_expected}"), HANG_TIMEOUT, || async {
        let alarms = etcd.call(pb::AlarmRequest::default()).await?.alarms;
        ensure!(alarms.iter().any(|member| member.alarm() == pb::AlarmType::Nospace) == is_expected, "{alarms:?}");
        Ok(())
    })
    .await
}
