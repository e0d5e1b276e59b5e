//! How requests behave when nodes return errors, drop connections, do not respond or crash.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use kv_client::connection::{
    CallError, ConnectionError, ConnectionOptions, NodeConnection, NodePool, pipeline_call, pipeline_reply,
};
use kv_client::{CasResult, Consistency, Error, Outcome, ServiceError};
use kv_proto::errors as wire;
use kv_proto::ids::ShardId;
use kv_proto::pb::v1 as pb;
use kv_spec::fake::{self, Act, Fake, NEVER, Silent, patient_client};
use kv_tier::HANG_TIMEOUT;
use std::future::IntoFuture as _;
use tokio::time::Instant;

use crate::clock::{SKIPPED_TIMEOUT, expire_after, skip};

pub(crate) fn soon() -> Instant {
    Instant::now() + HANG_TIMEOUT
}

pub(crate) async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let deadline = soon();
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

pub(crate) async fn call(
    node: &NodeConnection,
    key: &str,
    deadline: Instant,
) -> Result<pipeline_reply::Response, CallError> {
    node.call(fake::CLUSTER, |cluster| get(cluster, key), deadline).await
}

pub(crate) fn get(cluster_id: String, key: &str) -> pipeline_call::Request {
    let header = pb::RequestHeader {
        cluster_id,
        shard_id: 10,
        epoch: 1,
        timeout_ms: 1000,
        wrong_node: pb::WrongNode::Redirect.into(),
        ..pb::RequestHeader::default()
    };
    let key = bytes::Bytes::copy_from_slice(key.as_bytes());
    pipeline_call::Request::Get(pb::GetRequest { header: Some(header), key, read: None })
}

pub(crate) fn options(connect: Duration) -> ConnectionOptions {
    let mut options = ConnectionOptions::default();
    options.connect_timeout = connect;
    options.keepalive_interval = NEVER;
    options
}

#[tokio::test]
async fn a_write_is_applied_once_even_if_its_response_was_lost() {
    let cluster = Fake::hashed(3, 1);
    let client = cluster.client().await;
    client.put("n", "0").await.unwrap();
    cluster.script(1, [Act::DropAfter]);
    let result = client.compare_and_set("n").expect_value("0").set("1").await.unwrap();
    assert!(matches!(result, CasResult::Applied { .. }), "the second attempt got the first one's reply");
    assert_eq!(cluster.with(|inner| inner.store.applied), 2);
    let sessions: Vec<_> = cluster.sent().into_iter().skip(1).map(|sent| sent.session).collect();
    assert!(sessions.len() >= 2 && sessions.iter().all(|session| *session == sessions[0]), "{sessions:?}");
}

#[tokio::test]
async fn a_write_that_was_sent_and_not_answered_in_time_has_an_unknown_outcome() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    client.put("a", "0").await.unwrap();
    cluster.script(1, [Act::Hold]);
    let error = expire_after(&cluster, 1, client.put("a", "1").timeout(SKIPPED_TIMEOUT)).await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded { attempts: 1, .. }), "{error}");
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn a_read_that_failed_changed_nothing() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    cluster.script(1, [Act::Hold]);
    let error = expire_after(&cluster, 1, client.get("a").timeout(SKIPPED_TIMEOUT)).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotApplied);
}

#[tokio::test]
async fn an_unknown_outcome_stays_unknown_regardless_of_the_last_attempt() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    cluster.script(1, [Act::DropBefore, Act::Fail(ServiceError::invalid("value", "too long"))]);
    let error = client.put("a", "1").await.unwrap_err();
    assert!(matches!(error.service(), Some(ServiceError::Invalid { .. })), "{error}");
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn a_node_that_times_out_reports_its_cause_before_the_client_gives_up() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    let cause = "shard 10 has no quorum: nodes 2 and 3 do not answer node 1";
    for (stage, outcome) in [("read", Outcome::NotApplied), ("propose", Outcome::Unknown)] {
        let late = wire::ServiceError::DeadlineExceeded { stage: stage.to_owned(), outcome }.because(cause);
        let request = async |timeout: Duration| match outcome {
            Outcome::NotApplied => client.get("a").timeout(timeout).await.unwrap_err(),
            Outcome::Unknown => client.put("a", "1").timeout(timeout).await.unwrap_err(),
        };
        // A response at the node's deadline has 50 ms to reach the client. Only an idle machine is reliably that fast.
        let error = if kv_tier::is_long() {
            cluster.script(1, vec![Act::Late(late); 20]);
            request(Duration::from_secs(1)).await
        } else {
            cluster.script(1, [Act::Explain(late), Act::Hold]);
            expire_after(&cluster, 2, request(SKIPPED_TIMEOUT)).await
        };
        let given_max = SKIPPED_TIMEOUT - Duration::from_millis(50);
        assert!(cluster.sent().iter().all(|sent| sent.timeout <= given_max), "time is reserved for the response");
        assert_eq!((error.service().map(ToString::to_string).as_deref(), error.outcome()), (Some(cause), outcome));
        assert_eq!(
            error.service().map(ServiceError::outcome),
            Some(outcome),
            "the service error reports the same outcome"
        );
        cluster.with(|inner| inner.scripts.clear());
    }
}

#[tokio::test]
async fn a_timeout_names_the_node_that_did_not_respond() {
    let silent = [Silent::start(), Silent::start()];
    let addresses = silent.each_ref().map(|silent| silent.address.clone());
    let client = patient_client(addresses.clone()).build_lazy().unwrap();
    let error = client.get("a").timeout(Duration::from_millis(10)).await.unwrap_err();
    let expected = format!(": {} did not respond in time", addresses.join(" and "));
    assert!(error.to_string().ends_with(&expected), "{error}");
}

#[tokio::test]
async fn a_watch_that_does_not_start_in_time_names_the_silent_node() {
    let silent = Silent::start();
    let client = patient_client([silent.address.clone()]).build_lazy().unwrap();
    let error = client.watch().timeout(Duration::from_millis(10)).await.unwrap_err();
    assert!(error.to_string().ends_with(&format!(": {} did not respond in time", silent.address)), "{error}");
}

#[tokio::test]
async fn a_write_that_could_not_be_sent_to_any_node_was_not_applied() {
    let mut cluster = Fake::hashed(2, 1);
    cluster.lead(2, 2);
    // The client has a connection to the first node only.
    let client = patient_client([cluster.address(1)]).build().await.unwrap();
    cluster.kill(2);
    // The third response leaves no time for another attempt. A timeout could instead end the write while an attempt is
    // in flight.
    let no_leader = ServiceError::NoLeader { shard: ShardId(10), retry_after: NEVER };
    cluster.script(1, [Act::Serve, Act::Serve, Act::Fail(no_leader)]);
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotApplied, "{error}");
}

#[tokio::test]
async fn a_stale_read_goes_to_any_replica_with_or_without_a_bound() {
    let cluster = Fake::hashed(3, 1);
    cluster.lead(2, 2);
    let client = cluster.client().await;
    let asked = async |max| {
        cluster.state.change(|inner| inner.sent.clear());
        for _ in 0..30 {
            client.get("a").consistency(Consistency::Stale { max }).await.unwrap();
        }
        cluster.state.change(|inner| inner.sent.iter().filter(|sent| sent.node != 2).count())
    };
    for max in [Duration::ZERO, Duration::from_secs(1)] {
        assert!(asked(max).await > 0, "only the leader received reads");
    }
}

#[tokio::test]
async fn a_write_survives_the_death_of_the_leader() {
    let mut cluster = Fake::hashed(3, 1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.kill(1);
    cluster.lead(2, 1);
    client.put("a", "2").await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "2");
}

#[tokio::test]
async fn a_write_waits_for_an_election_without_hammering() {
    let cluster = Fake::hashed(3, 1);
    let client = cluster.client().await;
    cluster.lead(0, 0);
    let write = client.put("a", "1").into_future();
    let elect = async {
        cluster.until(|inner| inner.sent.len() >= 6).await;
        cluster.lead(3, 0);
    };
    let (written, ()) = tokio::join!(write, elect);
    written.unwrap();
    let sent = cluster.sent();
    assert!(sent.len() < 30, "{} attempts", sent.len());
    assert!((1..=3).all(|node| sent.iter().any(|sent| sent.node == node)), "every replica was tried");
}

#[tokio::test]
async fn a_node_that_comes_back_is_used_again() {
    let mut cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.kill(1);
    let write = client.put("a", "2").into_future();
    let write = std::pin::pin!(write);
    let restart = async {
        cluster.restart(1);
    };
    let (written, ()) = tokio::join!(write, restart);
    written.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "2");
}

#[tokio::test]
async fn a_silent_node_costs_one_timeout_and_then_is_refused_at_once() {
    let silent = Silent::start();
    let pool = NodePool::new(options(SKIPPED_TIMEOUT));
    let node = pool.get(&silent.address);
    // Concurrent calls share one connection attempt.
    let calls = join_all((0..20).map(|_| call(&node, "a", soon() + SKIPPED_TIMEOUT)));
    let expire = async {
        eventually("a connection", || silent.connections.load(Ordering::SeqCst) > 0).await;
        skip(SKIPPED_TIMEOUT).await;
    };
    let (results, ()) = tokio::join!(calls, expire);
    for result in results {
        assert!(matches!(result, Err(CallError::Connection(ConnectionError::Unreachable { .. }))), "{result:?}");
    }
    assert_eq!(silent.connections.load(Ordering::SeqCst), 1);
    assert!(!node.is_available());
    for _ in 0..100 {
        let error = call(&node, "a", soon()).await.unwrap_err();
        assert!(matches!(error, CallError::Connection(ConnectionError::CircuitOpen { .. })), "{error}");
        assert_eq!(error.outcome(), Outcome::NotApplied);
    }
    assert!(matches!(node.fresh_channel(soon()).await, Err(ConnectionError::CircuitOpen { .. })));
    pool.close().await;
    assert!(matches!(call(&node, "a", soon()).await, Err(CallError::Connection(ConnectionError::Closed))));
}

#[tokio::test]
async fn an_admin_call_waits_for_an_endpoint_that_is_slow_to_answer() {
    let silent = Silent::start();
    let client = patient_client([silent.address.clone()]).connect_timeout(Duration::from_millis(10));
    let admin = client.build_lazy().unwrap().admin().latest();
    tokio::select! {
        result = admin.get_catalog(Default::default()) => panic!("the call ended before its timeout: {result:?}"),
        () = eventually("more connections", || silent.connections.load(Ordering::SeqCst) > 3) => {}
    }
}

#[tokio::test]
async fn requests_go_around_a_silent_node() {
    let cluster = Fake::hashed(3, 1);
    let silent = Silent::start();
    cluster.lead(2, 1);
    cluster.with(|inner| inner.addresses.insert(1, silent.address.clone()));
    let client = patient_client(cluster.addresses()).connect_timeout(Duration::from_millis(100));
    let client = client.build().await.unwrap();
    for number in 0..50 {
        client.put("a", number.to_string()).await.unwrap();
    }
    assert!(silent.connections.load(Ordering::SeqCst) < 25, "the circuit was open for most requests");
}

#[tokio::test]
async fn responses_match_their_calls_in_any_order_and_queued_calls_share_a_message() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    cluster.with(|inner| inner.reverse = true);
    let puts = (0..500).map(|number| client.put(format!("k{number}"), format!("v{number}")).into_future());
    join_all(puts).await.into_iter().for_each(|result| assert!(result.is_ok()));
    let gets = (0..500).map(|number| client.get(format!("k{number}")).into_future());
    for (number, entry) in join_all(gets).await.into_iter().enumerate() {
        assert_eq!(entry.unwrap().unwrap().value, format!("v{number}"));
    }
    let messages = cluster.with(|inner| inner.messages.clone());
    assert_eq!(messages.iter().sum::<usize>(), 1000);
    assert!(messages.len() < 500, "{} messages", messages.len());
}

#[tokio::test]
async fn a_request_that_is_dropped_leaves_no_pending_call() {
    let cluster = Fake::hashed(1, 1);
    let pool = NodePool::new(options(NEVER));
    let node = pool.get(&cluster.address(1));
    cluster.script(1, [Act::Hold, Act::Hold]);
    for seen in 1..=2 {
        let mut asked = Box::pin(call(&node, "a", soon()));
        tokio::select! {
            result = &mut asked => panic!("the node holds the call, but answered {result:?}"),
            () = cluster.until(|inner| inner.sent.len() == seen) => assert_eq!(node.pending(), 1),
        }
        drop(asked);
        assert_eq!(node.pending(), 0);
    }
    assert!(call(&node, "a", soon()).await.is_ok(), "the stream stays usable");
}

#[tokio::test]
async fn each_call_has_its_own_deadline() {
    let cluster = Fake::hashed(1, 1);
    let pool = NodePool::new(options(NEVER));
    let node = pool.get(&cluster.address(1));
    call(&node, "a", soon()).await.unwrap();
    cluster.script(1, [Act::Hold]);
    let error = expire_after(&cluster, 1, call(&node, "a", Instant::now() + SKIPPED_TIMEOUT)).await.unwrap_err();
    assert!(matches!(error, CallError::Connection(ConnectionError::TimedOut { sent: true, .. })), "{error}");
    assert_eq!(node.pending(), 0);
    assert!(call(&node, "b", soon()).await.is_ok());
}

#[tokio::test]
async fn a_deadline_is_kept_beside_calls_that_wait_longer() {
    let cluster = Fake::hashed(1, 1);
    let pool = NodePool::new(options(NEVER));
    let node = pool.get(&cluster.address(1));
    call(&node, "a", soon()).await.unwrap();
    cluster.script(1, [Act::Hold, Act::Hold, Act::Hold]);
    let ends = |begins: usize, after: Duration| {
        let (node, cluster) = (&node, &cluster);
        async move {
            // Each call starts while the stream's reader is already waiting for the deadlines of the earlier calls.
            cluster.until(|inner| inner.sent.len() == 1 + begins).await;
            let deadline = Instant::now() + after;
            let error = call(node, "a", deadline).await.unwrap_err();
            assert!(matches!(error, CallError::Connection(ConnectionError::TimedOut { sent: true, .. })), "{error}");
            assert!(Instant::now() >= deadline, "the call timed out early");
            deadline
        }
    };
    let step = 2 * HANG_TIMEOUT;
    let expire = async {
        cluster.until(|inner| inner.sent.len() == 4).await;
        for left in [2, 1, 0] {
            skip(step).await;
            eventually("the earliest deadline expires", || node.pending() == left).await;
        }
    };
    let ended = tokio::join!(ends(0, 3 * step), ends(1, step), ends(2, 2 * step), expire);
    assert!(ended.1 < ended.2 && ended.2 < ended.0, "{ended:?}");
    assert_eq!(node.pending(), 0);
}

#[tokio::test]
async fn calls_carry_the_cluster_id_on_each_new_stream_until_one_is_served() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    let refused = ServiceError::NoLeader { shard: ShardId(0), retry_after: Duration::from_millis(1) };
    cluster.script(1, [Act::Fail(refused)]);
    client.get("a").await.unwrap();
    client.get("a").await.unwrap();
    cluster.script(1, [Act::DropBefore]);
    client.get("a").await.unwrap();
    client.get("a").await.unwrap();
    let named: Vec<bool> = cluster.sent().iter().map(|sent| sent.named).collect();
    assert_eq!(named, [true, true, false, false, true, false]);
}

#[tokio::test]
async fn a_broken_stream_fails_its_calls_as_sent_and_the_next_one_is_new() {
    let cluster = Fake::hashed(1, 1);
    let pool = NodePool::new(options(NEVER));
    let node = pool.get(&cluster.address(1));
    cluster.script(1, [Act::Hold, Act::DropBefore]);
    let held = call(&node, "a", soon());
    let breaks = async {
        cluster.until(|inner| inner.sent.len() == 1).await;
        call(&node, "b", soon()).await
    };
    let (held, breaks) = tokio::join!(held, breaks);
    for error in [held.unwrap_err(), breaks.unwrap_err()] {
        assert!(matches!(error, CallError::Connection(ConnectionError::Lost { sent: true, .. })), "{error}");
        assert_eq!(error.outcome(), Outcome::Unknown);
    }
    let again = async {
        while call(&node, "c", soon()).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, again).await.expect("a new stream is opened");
}

#[tokio::test]
async fn a_call_too_large_for_a_message_fails_alone() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    cluster.script(1, [Act::Hold]);
    let held = client.get("a").into_future();
    let large = async {
        cluster.until(|inner| inner.sent.len() == 1).await;
        let error = client.put("b", vec![0; 9 << 20]).await.unwrap_err();
        assert!(matches!(error.service(), Some(ServiceError::Invalid { .. })), "{error}");
        client.put("b", "small").await.unwrap();
    };
    tokio::select! {
        result = held => panic!("the stream must stay open, but the held call ended: {result:?}"),
        () = large => {}
    }
}

#[tokio::test]
async fn a_node_of_another_cluster_is_refused() {
    let cluster = Fake::hashed(1, 1);
    let error = patient_client(cluster.addresses()).cluster_id("mine").build().await.unwrap_err();
    assert!(matches!(error.service(), Some(ServiceError::ClusterMismatch { .. })), "{error}");
}

#[tokio::test]
async fn connecting_fails_soon_if_no_endpoint_listens() {
    let mut cluster = Fake::hashed(1, 1);
    let addresses = cluster.addresses();
    cluster.kill(1);
    let error = patient_client(addresses).build().await.unwrap_err();
    assert!(matches!(error, Error::Connection { error: ConnectionError::Unreachable { .. }, .. }), "{error}");
}

#[tokio::test]
async fn one_of_several_endpoints_is_enough() {
    let mut cluster = Fake::hashed(3, 3);
    cluster.kill(1);
    let client = patient_client(cluster.addresses()).build().await.unwrap();
    assert_eq!(client.cluster_id(), Some(fake::CLUSTER));
    cluster.lead(3, 3);
    client.put("a", "1").await.unwrap();
}

#[tokio::test]
async fn concurrent_route_lookups_share_one_fetch() {
    let cluster = Fake::hashed(1, 6);
    let client = patient_client(cluster.addresses()).build_lazy().unwrap();
    let gets = (0..100).map(|number| client.get(format!("k{number}")).into_future());
    join_all(gets).await.into_iter().for_each(|result| drop(result.unwrap()));
    assert_eq!(cluster.with(|inner| inner.routes_asked), 1);
}

#[tokio::test]
async fn the_lowest_unfinished_sequence_follows_the_slowest_write_of_the_shard() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    cluster.script(1, [Act::Hold]);
    let slow = client.put("a", "1").into_future();
    let others = async {
        cluster.until(|inner| inner.sent.len() == 1).await;
        client.put("b", "2").await.unwrap();
        client.put("c", "3").await.unwrap();
    };
    tokio::select! {
        result = slow => panic!("the node holds the write, but answered {result:?}"),
        () = others => {}
    }
    // Dropping the future of the slow write cancelled it.
    client.put("d", "4").await.unwrap();
    let seen: Vec<_> =
        cluster.sent().into_iter().map(|sent| (sent.session.unwrap().1, sent.lowest_unfinished)).collect();
    assert_eq!(seen, [(1, 1), (2, 1), (3, 1), (4, 4)]);
}
