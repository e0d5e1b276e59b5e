//! Addresses that are unreachable, malformed, or belong to another cluster or protocol.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_client::admin::pb;
use kv_client::{ClientBuilder, Error, Outcome, ShardId};
use kv_proto::errors as wire;
use kv_spec::fake::{self, Act, Fake, NEVER, ReservedPort, Silent};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::clock::{SKIPPED_TIMEOUT, expire_after};

/// The timeout of a request that cannot succeed.
const FAILING_TIMEOUT: Duration = Duration::from_millis(600);

fn client_of(endpoints: &[&str]) -> ClientBuilder {
    fake::patient_client(endpoints.iter().copied())
}

/// Runs `work` with the client's clock paused, so that its fixed waits of 200 ms for a node do not expire.
async fn with_clock_stopped<T>(work: impl Future<Output = T>) -> T {
    tokio::time::pause();
    // A paused clock does not advance while a blocking task runs.
    let (done, wait) = std::sync::mpsc::sync_channel::<()>(0);
    let blocking = tokio::task::spawn_blocking(move || wait.recv_timeout(kv_tier::HANG_TIMEOUT).is_ok());
    let output = work.await;
    tokio::time::resume();
    drop(done);
    blocking.await.expect("the blocking task does not panic");
    output
}

/// Three errors that request a short pause, and one that leaves no time for another attempt. A timeout could instead
/// end a write while an attempt is in flight, with an unknown outcome.
fn no_leader_until_given_up() -> [wire::ServiceError; 4] {
    let pause = Duration::from_millis(20);
    [pause, pause, pause, NEVER].map(|retry_after| wire::ServiceError::NoLeader { shard: ShardId(10), retry_after })
}

#[tokio::test]
async fn a_client_that_reaches_no_advertised_address_falls_back_to_its_endpoint() {
    let cluster = Fake::hashed(3, 3);
    let endpoint = cluster.address(1);
    let silent = Silent::start();
    let closed = ReservedPort::bind();
    // As behind a tunnel, the advertised addresses refuse connections, never respond, or do not resolve.
    cluster.with(|inner| {
        inner.addresses =
            [(1, closed.address.clone()), (2, silent.address.clone()), (3, "nowhere..invalid:7001".to_owned())].into();
    });
    let client = client_of(&[&endpoint]).build().await.unwrap();
    for number in 0..50 {
        client.put(format!("key {number}"), number.to_string()).await.unwrap();
    }
    for number in 0..50 {
        assert_eq!(client.get(format!("key {number}")).await.unwrap().unwrap().value, number.to_string());
    }
    let sent = cluster.sent();
    assert!(sent.iter().all(|sent| sent.node == 1 && sent.onward), "{sent:?}");
    assert_eq!(sent.len(), 100, "no request is sent twice");
    assert!(silent.connections.load(Ordering::SeqCst) < 20, "requests do not each wait for the silent address");
}

#[tokio::test]
async fn a_client_that_has_lost_its_only_connection_does_not_wait_for_a_dead_address() {
    let mut cluster = Fake::hashed(3, 1);
    let client = client_of(&[&cluster.address(1), &cluster.address(3)]).cluster_id(fake::CLUSTER).build_lazy().unwrap();
    // As in a rolling update, when the names of restarted nodes still resolve to their former IP addresses.
    let silent = Silent::start();
    cluster.with(|inner| inner.addresses.extend([2, 3].map(|node| (node, silent.address.clone()))));
    client.put("a", "1").await.unwrap();
    cluster.kill(1);
    cluster.lead(2, 2);
    // This client has no connect timeout.
    client.put("a", "2").await.unwrap();
    assert!(cluster.sent().last().is_some_and(|sent| sent.node == 3 && sent.onward));
}

#[tokio::test]
async fn a_reachable_leader_is_contacted_directly() {
    let cluster = Fake::hashed(3, 3);
    let client = client_of(&[&cluster.address(1)]).build().await.unwrap();
    let writes = async {
        for number in 0..50 {
            client.put(format!("key {number}"), "").await.unwrap();
        }
    };
    with_clock_stopped(writes).await;
    // One request per leader may be forwarded while the client connects to that leader.
    assert!(cluster.sent().iter().filter(|sent| sent.onward).count() <= 3);
}

#[tokio::test]
async fn a_node_of_another_cluster_at_the_address_of_a_dead_one_gets_nothing() {
    let mut cluster = Fake::hashed(3, 1);
    let client = client_of(&[&cluster.address(2), &cluster.address(3)]).build().await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.kill(1);
    let stranger = Fake::stranger("other", &cluster.address(1));
    cluster.lead(2, 1);
    for _ in 0..20 {
        client.put("a", "2").await.unwrap();
    }
    assert_eq!(stranger.sent(), []);
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "2");
}

#[tokio::test]
async fn endpoints_of_two_clusters_are_refused_by_name_unless_one_is_selected() {
    let (cluster, other) = (Fake::hashed(1, 1), Fake::hashed(1, 1));
    other.with(|inner| inner.cluster = "other".to_owned());
    let (ours, theirs) = (cluster.address(1), other.address(1));
    let error = with_clock_stopped(client_of(&[&ours, &theirs]).build()).await.unwrap_err().to_string();
    for part in [format!("{ours} belongs to cluster {}", fake::CLUSTER), format!("{theirs} to cluster other")] {
        assert!(error.contains(&part), "{error}");
    }
    let create = pb::CreateKeyspaceRequest { name: "users".to_owned(), ..Default::default() };
    let undecided = client_of(&[&theirs, &ours]).build_lazy().unwrap();
    let refusals = async {
        assert!(undecided.admin().create_keyspace(create.clone()).await.is_err());
        assert!(undecided.put("a", "1").await.is_err());
    };
    with_clock_stopped(refusals).await;

    let client = client_of(&[&theirs, &ours]).cluster_id(fake::CLUSTER).build_lazy().unwrap();
    client.admin().create_keyspace(create).await.unwrap();
    client.put("a", "1").await.unwrap();
    assert_eq!((other.with(|inner| inner.keyspaces.clone()), other.sent()), (vec![], vec![]));
    assert_eq!(cluster.with(|inner| inner.keyspaces.clone()), ["users"]);
}

#[tokio::test]
async fn an_unreachable_node_is_named_with_its_network_error() {
    let closed = [ReservedPort::bind(), ReservedPort::bind()];
    let [one, other] = closed.each_ref().map(|port| port.address.clone());
    let expected = format!("cannot connect to {one} and {other}: connection refused");
    let error = client_of(&[&one, &other]).build().await.unwrap_err();
    assert_eq!(error.to_string(), expected);
    let client = client_of(&[&one, &other]).build_lazy().unwrap();
    let error = client.admin().list_nodes(pb::ListNodesRequest {}).await.unwrap_err();
    assert_eq!(error.to_string(), expected);
    // The client has already seen the refused connections, so the error names them even on a slow machine.
    let error = client.put("a", "1").timeout(FAILING_TIMEOUT).await.unwrap_err();
    assert!(error.to_string().ends_with(&expected), "{error}");
    assert_eq!(error.outcome(), Outcome::NotApplied);
}

#[tokio::test]
async fn a_timeout_reports_the_cause_from_a_node_instead_of_the_last_attempt() {
    let mut cluster = Fake::hashed(2, 1);
    let client = cluster.client().await;
    let cause = "shard 10 has no quorum: nodes 2 and 3 do not answer";
    let no_leader = wire::ServiceError::NoLeader { shard: ShardId(10), retry_after: Duration::from_millis(20) };
    cluster.script(1, [Act::Explain(no_leader.because(cause)), Act::Hold]);
    cluster.kill(2);
    let expired = expire_after(&cluster, 2, client.get("a").timeout(SKIPPED_TIMEOUT)).await.unwrap_err();
    assert!(matches!(expired, Error::DeadlineExceeded { .. }), "{expired}");
    cluster.script(1, no_leader_until_given_up().map(|error| Act::Explain(error.because(cause))));
    let given_up = client.put("a", "1").await.unwrap_err();
    for error in [expired, given_up] {
        assert!(error.to_string().ends_with(cause), "{error}");
        assert_eq!((error.service().unwrap().reason(), error.outcome()), ("NO_LEADER", Outcome::NotApplied));
        assert!(error.service().unwrap().retry_after().is_some());
    }
}

#[tokio::test]
async fn unreachable_nodes_are_reported_when_no_node_knows_the_cause() {
    let mut cluster = Fake::hashed(2, 1);
    let client = cluster.client().await;
    let answers = || no_leader_until_given_up().map(|error| Act::Explain(error.into()));
    cluster.script(1, answers());
    client.put("b", "").await.unwrap_err();
    cluster.kill(2);
    cluster.script(1, answers());
    let error = client.put("a", "1").await.unwrap_err().to_string();
    let expected = format!("shard 10 has no leader; cannot connect to {}: ", cluster.address(2));
    assert!(error.contains(&expected), "{error}");
}

#[tokio::test]
async fn an_invalid_address_is_refused_before_anything_is_sent() {
    for (endpoint, expected) in [
        ("db1", "endpoint \"db1\" has no port: write db1:7001"),
        ("::1:7001", "endpoint \"::1:7001\" needs brackets around its IPv6 address: write [::1]:7001"),
        ("https://db1:7001", "the scheme does not enable TLS, write db1:7001"),
    ] {
        let Err(Error::Usage { why }) = client_of(&[endpoint]).build_lazy() else { panic!("{endpoint} was accepted") };
        assert!(why.contains(expected), "{why}");
    }
}

#[tokio::test]
async fn the_http_port_of_a_node_is_distinguished_from_its_client_port() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let answers = async {
        loop {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut request = [0; 64];
            drop(connection.read(&mut request).await);
            drop(
                connection
                    .write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                    .await,
            );
        }
    };
    let endpoints = [address.as_str()];
    let error = tokio::select! {
        built = client_of(&endpoints).build() => built.unwrap_err().to_string(),
        () = answers => unreachable!(),
    };
    assert!(error.contains("does not speak gRPC; use the node's gRPC port"), "{error}");
}
