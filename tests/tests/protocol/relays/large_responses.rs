//! Large responses cross from the source to the relay only when the relay has the memory for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use bytes::Bytes;
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::{BatchGetRequest, CompareAndSetRequest, Condition, KeyValue, ScanRequest};
use kv_tests::clients::bare::Http2Connection;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::idle_clients::raise_file_limit;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use kv_workloads::etcd::pb::RangeRequest;
use prost::Message as _;
use tokio::task::JoinSet;

use super::fixture::{FILES, LARGE_BYTES, RELAY, RelayCluster, SOURCE, files_keyspace, get, header, labelled_value};

const STORE: &str = "store";

/// The number of large values that fit into one response.
const VALUES: usize = 3;

/// Returns keys with a prefix, and their large values.
fn large_entries(prefix: &str) -> Vec<(String, Bytes)> {
    let keys = (0..VALUES).map(|number| format!("{prefix}{number}"));
    keys.map(|key| (key.clone(), labelled_value(&key, LARGE_BYTES))).collect()
}

fn are_equal(found: &[KeyValue], expected: &[(String, Bytes)]) -> bool {
    let found = found.iter().map(|entry| (&entry.key[..], &entry.value));
    found.eq(expected.iter().map(|(key, value)| (key.as_bytes(), value)))
}

/// Writes large values below `prefix`, and checks each kind of response that returns them through the relay.
pub(crate) async fn check_large_responses(relayed: &RelayCluster, prefix: &str) -> Result<()> {
    let files = relayed.cluster.client().await?.keyspace(FILES);
    let entries = large_entries(prefix);
    for (key, value) in &entries {
        files.put(key, value.clone()).await?;
    }
    let mut kv = relayed.connect().await?;
    // The relay expects a large response only from the second request of a kind on.
    for (key, value) in &entries[..2] {
        let found = kv.get(get(FILES, key)).await?.into_inner().entry;
        ensure!(found.is_some_and(|entry| entry.value == *value), "a get returned a wrong value of {key}");

        let keys = entries.iter().map(|(key, _)| Bytes::from(key.clone())).collect();
        let found = kv.batch_get(BatchGetRequest { header: header(FILES), keys, read: None }).await?.into_inner();
        ensure!(are_equal(&found.entries, &entries), "a batch get returned wrong entries");

        let mut scan = ScanRequest {
            header: header(FILES),
            prefix: prefix.to_owned().into(),
            page_size: 100,
            ..Default::default()
        };
        let mut scanned = Vec::new();
        while scanned.len() <= VALUES {
            let page = kv.scan(scan.clone()).await?.into_inner();
            scanned.extend(page.entries);
            if page.cursor.is_empty() {
                break;
            }
            scan.cursor = page.cursor;
        }
        ensure!(are_equal(&scanned, &entries), "a scan returned wrong entries");

        let condition = Condition { key: key.clone().into(), expected: Some(Expected::Value("other".into())) };
        let request = CompareAndSetRequest {
            header: header(FILES),
            condition: Some(condition),
            new_value: Some("new".into()),
            ..Default::default()
        };
        let refused = kv.compare_and_set(request).await?.into_inner();
        ensure!(!refused.succeeded, "a compare-and-set with a wrong value succeeded");
        let has_value = refused.current.is_some_and(|current| current.value == *value);
        ensure!(has_value, "a compare-and-set returned a wrong current value of {key}");
    }
    Ok(())
}

async fn check_large_etcd_range(relayed: &RelayCluster) -> Result<()> {
    let etcd = relayed.cluster.etcd_client(RELAY, STORE).await?;
    let entries = large_entries("large/");
    for (key, value) in &entries {
        etcd.put(key, value.clone()).await?;
    }
    let range = RangeRequest { key: "large/".into(), range_end: "large0".into(), ..Default::default() };
    let found = etcd.call(range).await?.kvs;
    let found = found.iter().map(|entry| (&entry.key[..], &entry.value));
    let is_equal = found.eq(entries.iter().map(|(key, value)| (key.as_bytes(), value)));
    ensure!(is_equal, "an etcd range returned wrong entries");
    Ok(())
}

/// Sends gets that each have their own connection without a flow-control window. Returns when the relay has answered
/// each get or queued it for memory. The connections stay open until the returned tasks end.
async fn send_unread_gets(relayed: &RelayCluster, key: &str, count: usize) -> Result<JoinSet<()>> {
    let message = get(FILES, key).encode_to_vec();
    let mut connections = Vec::new();
    for _ in 0..count {
        connections.push(Http2Connection::connect(&relayed.relay_address(), 0).await?);
    }
    let answered = Arc::new(AtomicUsize::new(0));
    let mut clients = JoinSet::new();
    for connection in connections {
        let (response, requests) = connection.send("kv.v1.KvService/Get", &message, true).await?;
        let answered = Arc::clone(&answered);
        clients.spawn(async move {
            let _unread = (response.await, requests, connection);
            answered.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        });
    }
    wait::until("each get to be answered or to wait for memory", HANG_TIMEOUT, || async {
        let answered = answered.load(Ordering::Relaxed);
        let waiting = relayed.metric(RELAY, "kv_memory_account_waiters").await?;
        ensure!(answered + waiting >= count, "of {count} gets, {answered} are answered and {waiting} wait");
        ensure!(waiting > 0, "no get waits for memory");
        Ok(())
    })
    .await?;
    Ok(clients)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_sends_only_the_large_responses_that_the_relay_can_hold() -> Result<()> {
    raise_file_limit()?;
    let gets: usize = choose(600, 2000);
    let settings = Settings::default().breakable().line("memory_budget = \"256MiB\"");
    let store = CreateKeyspaceRequest { name: STORE.to_owned(), etcd: true, ..files_keyspace() };
    let relayed = RelayCluster::start(settings.expect("dropped unread responses"), &[files_keyspace(), store]).await?;
    // Compression must not hide the size of the responses.
    let mut value = vec![0_u8; LARGE_BYTES];
    rand::fill(&mut value[..]);
    relayed.cluster.client().await?.keyspace(FILES).put("unread", value).await?;

    // The count includes Raft's traffic, which is small beside the responses.
    let traffic = relayed.cluster.traffic()?;
    traffic.reset();
    let check_traffic = |when: &str| {
        let sent = usize::try_from(traffic.between_nodes())?;
        println!("{when}, the nodes have sent {} MB for {gets} gets of 1 MB", sent / 1_000_000);
        ensure!((LARGE_BYTES..gets * LARGE_BYTES / 3).contains(&sent), "{when}, the nodes have sent {sent} bytes");
        anyhow::Ok(())
    };
    let mut clients = send_unread_gets(&relayed, "unread", gets).await?;
    check_traffic("while the clients read nothing")?;

    clients.shutdown().await;
    for number in [RELAY, SOURCE] {
        wait::until(&format!("node {number} to free its memory"), HANG_TIMEOUT, || async {
            let held = relayed.metric(number, "kv_memory_account_bytes").await?;
            let waiting = relayed.metric(number, "kv_memory_account_waiters").await?;
            ensure!(held < LARGE_BYTES && waiting == 0, "{held} bytes are held, and {waiting} requests wait");
            Ok(())
        })
        .await?;
    }
    check_traffic("after the clients have left")?;

    check_large_responses(&relayed, "large/").await?;
    check_large_etcd_range(&relayed).await?;
    relayed.cluster.finish().await
}
