//! Publishing and subscribing over two nodes.

use std::sync::atomic::Ordering::SeqCst;

use super::*;

#[tokio::test]
async fn messages_reach_all_nodes_in_order_and_are_counted() {
    let cluster = Cluster::new();
    let (mut near, mut far, mut publisher) = (cluster.client(1), cluster.client(2), cluster.client(1));
    near.check("SUBSCRIBE c d; SSUBSCRIBE c", "[subscribe c 1]; [subscribe d 2]; [ssubscribe c 1]").await;
    far.check("PSUBSCRIBE c*; SUBSCRIBE d", "[psubscribe c* 1]; [subscribe d 2]").await;
    publisher.send(&(0..2000).map(|number| format!("PUBLISH c {number}")).collect::<Vec<_>>().join("; ")).await;
    for number in 0..2000 {
        publisher.expect("2").await;
        near.expect(&format!("[message c {number}]")).await;
        far.expect(&format!("[pmessage c* c {number}]")).await;
    }
    publisher
        .check("PUBSUB CHANNELS; PUBSUB NUMSUB d e; PUBSUB NUMPAT; PUBSUB SHARDCHANNELS x*", "[c d]; [d 2 e 0]; 1; []")
        .await;
    publisher.check("MULTI; SET a 1; PUBLISH d x; SPUBLISH c y; EXEC", "OK; QUEUED; QUEUED; QUEUED; [OK 2 1]").await;
    near.expect("[message d x]; [smessage c y]").await;
    near.check("GET a; PING; UNSUBSCRIBE", "ERR Can't execute 'get'..; [pong ]; [unsubscribe c 1]; [unsubscribe d 0]")
        .await;
    near.check("PUNSUBSCRIBE; SUNSUBSCRIBE; GET a", "[punsubscribe nil 0]; [sunsubscribe c 0]; 1").await;
    drop(far);
    until(async || publisher.ask("PUBLISH d x").await == "0").await;
}

#[tokio::test]
async fn a_briefly_silent_node_gets_messages_but_is_not_waited_for() {
    let cluster = Cluster::new();
    let mut far = cluster.client(2);
    far.check("SUBSCRIBE c", "[subscribe c 1]").await;
    cluster.world.is_silent.store(true, SeqCst);
    cluster.client(1).check("PUBLISH c x", "0").await;
    far.expect("[message c x]").await;
}

#[tokio::test]
async fn a_resp3_subscriber_gets_pushes_and_can_still_run_commands() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("HELLO 3; SUBSCRIBE c; SET a 1; PING", "{..proto=3..}; [subscribe c 1]; OK; PONG").await;
    cluster.client(2).check("PUBLISH c x", "1").await;
    assert_eq!(client.stream.read_u8().await.unwrap(), b'>');
}

#[tokio::test]
async fn a_job_publishes_its_messages_even_if_its_client_has_disconnected() {
    let cluster = Cluster::new();
    let (mut listener, mut writer) = (cluster.client(2), cluster.client(1));
    listener.check("CONFIG SET notify-keyspace-events EA; SUBSCRIBE __keyevent@0__:set", "OK; [subscribe..").await;
    cluster.world.state.lock().paused = Some([].into());
    writer.send("SET a 1").await;
    cluster.until(|state| state.paused.iter().flatten().count() == 1).await;
    cluster.client(1).check("CLIENT KILL TYPE normal", "1").await;
    writer.expect("closed").await;
    cluster.world.state.lock().resume();
    listener.expect("[message __keyevent@0__:set a]").await;
}

#[tokio::test]
async fn messages_reach_only_permitted_subscribers() {
    let cluster = Cluster::new();
    let (mut some, mut reader, mut root) =
        (cluster.user("a").await, cluster.user("reader").await, cluster.user("root").await);
    reader.check("PUBLISH c x; PSUBSCRIBE *", "NOPERM..; [psubscribe * 1]").await;
    some.check("PSUBSCRIBE *", "[psubscribe * 1]").await;
    root.check("CONFIG SET notify-keyspace-events K$; SET b 1; PUBLISH c x", "OK; OK; 2").await;
    reader.expect("[pmessage * __keyspace@0__:b set]").await;
    some.expect("[pmessage * c x]").await;
    cluster.world.is_revoked.store(true, SeqCst);
    let publications = vec![Default::default()];
    let request = kv_proto::pb::redis::v1::RelayRequest { publications, ..Default::default() };
    assert_eq!(cluster.frontends[0].handle_relay(request).await.receivers, [0]);
    // Without a disconnect, they would never learn that they must log in again.
    some.expect("closed").await;
}

#[tokio::test]
async fn a_subscriber_that_does_not_read_is_disconnected() {
    let cluster = Cluster::new();
    let (mut deaf, mut publisher) = (cluster.client(2), cluster.client(1));
    deaf.check("SUBSCRIBE c", "[subscribe c 1]").await;
    let (message, mut taken) = (format!("PUBLISH c {}", "x".repeat(1 << 20)), 0);
    while publisher.ask(&message).await == "1" {
        taken += 1;
        assert!(taken < 40);
    }
    assert!(taken >= 32);
    deaf.expect("closed").await;
}
