//! Sentinel clients while nodes fail. Node N has the address `127.0.0.1 N`.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::time::sleep;

use super::{Client, Cluster};
use crate::Port;

/// Enough simulated time for any event.
const SETTLE_TIME: Duration = Duration::from_secs(5);

async fn subscriber(cluster: &Cluster) -> Client {
    let mut client = cluster.client(1);
    client.check("SUBSCRIBE +switch-master", "[subscribe +switch-master 1]").await;
    sleep(SETTLE_TIME).await;
    client
}

async fn assert_no_event(client: &mut Client) {
    sleep(SETTLE_TIME).await;
    client.check("PING", "[pong ]").await;
}

#[tokio::test(start_paused = true)]
async fn a_pattern_subscriber_learns_that_a_peer_has_failed_and_returned() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("PSUBSCRIBE *", "[psubscribe * 1]").await;
    assert_no_event(&mut client).await;
    cluster.world.dead_node.store(2, SeqCst);
    client.expect("[pmessage * +sdown master mymaster 127.0.0.1 2]").await;
    client.expect("[pmessage * +odown master mymaster 127.0.0.1 2 #quorum 1/1]").await;
    client.expect("[pmessage * +switch-master mymaster 127.0.0.1 2 127.0.0.1 1]").await;
    assert_no_event(&mut client).await;
    cluster.world.dead_node.store(0, SeqCst);
    client.expect("[pmessage * +sentinel sentinel 0..02 127.0.0.1 2 @ mymaster 127.0.0.1 2]").await;
    client.expect("[pmessage * +switch-master mymaster 127.0.0.1 1 127.0.0.1 2]").await;
    assert_no_event(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn a_failure_before_the_first_subscription_is_announced_but_not_repeated() {
    let cluster = Cluster::new();
    cluster.world.dead_node.store(2, SeqCst);
    subscriber(&cluster).await.expect("[message +switch-master mymaster 0.0.0.0 0 127.0.0.1 1]").await;
    sleep(SETTLE_TIME).await;
    assert_no_event(&mut subscriber(&cluster).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_names_a_peer_if_one_is_available() {
    let cluster = Cluster::new();
    let mut events = subscriber(&cluster).await;
    cluster.world.draining_node.store(1, SeqCst);
    events.expect("[message +switch-master mymaster 127.0.0.1 1 127.0.0.1 2]").await;
    let mut client = cluster.client(1);
    let commands = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster; SENTINEL MASTER mymaster; SENTINEL MASTERS";
    client.check(commands, "[127.0.0.1 2]; [.. port 2 .. flags master ..]; [[.. port 2 .. flags master ..]]").await;
    cluster.world.dead_node.store(2, SeqCst);
    client.check(commands, "[127.0.0.1 1]; [.. port 1 .. flags master ..]; [[.. port 1 .. flags master ..]]").await;
    assert_no_event(&mut events).await;
}

#[tokio::test(start_paused = true)]
async fn commands_share_a_poll_until_it_is_outdated() {
    let cluster = Cluster::new();
    let mut clients = [(); 5].map(|()| cluster.client(1));
    for polls in 1..=2 {
        for client in &mut clients {
            client.send("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster; SENTINEL MASTER mymaster").await;
        }
        for client in &mut clients {
            client.expect("[127.0.0.1 2]; [.. port 2 ..]").await;
        }
        assert_eq!(cluster.world.relayed.load(SeqCst), polls);
        sleep(SETTLE_TIME).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_relayed_message_does_not_compute_the_availability() {
    let cluster = Cluster::new();
    let mut subscriber = cluster.client(2);
    subscriber.check("SUBSCRIBE news", "[subscribe news 1]").await;
    cluster.client(1).check("PUBLISH news x", "1").await;
    assert_eq!(cluster.world.availability_checks.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_sends_its_subscribers_to_a_peer() {
    let cluster = Cluster::new();
    let mut events = subscriber(&cluster).await;
    cluster.frontends[0].announce_shutdown().await;
    cluster.world.stop.cancel();
    events.expect("[message +switch-master mymaster 127.0.0.1 1 127.0.0.1 2]; closed").await;
    cluster.world.tasks.close();
    cluster.world.tasks.wait().await;
}

#[tokio::test(start_paused = true)]
async fn only_subscribers_to_the_events_keep_a_task_running() {
    let cluster = Cluster::new();
    let (mut ordinary, mut on_cluster_port) = (cluster.client(1), cluster.connect(1, Port::Cluster));
    ordinary.check("SUBSCRIBE news; PSUBSCRIBE n*", "[subscribe ..]; [psubscribe ..]").await;
    on_cluster_port.check("PSUBSCRIBE *", "[psubscribe * 1]").await;
    sleep(SETTLE_TIME).await;
    let tasks = cluster.world.tasks.len();
    ordinary.check("SUBSCRIBE +switch-master +sdown", "[subscribe ..]; [subscribe ..]").await;
    ordinary.check("SUBSCRIBE +odown", "[subscribe ..]").await;
    assert_eq!(cluster.world.tasks.len(), tasks + 1);
    cluster.world.dead_node.store(2, SeqCst);
    ordinary.expect("[message +sdown ..]; [message +odown ..]; [message +switch-master ..]").await;
    ordinary.check("UNSUBSCRIBE", "..; ..; ..; [unsubscribe news 1]").await;
    assert_no_event(&mut on_cluster_port).await;
    assert_eq!(cluster.world.tasks.len(), tasks);
}

#[tokio::test(start_paused = true)]
async fn only_operators_publish_sentinel_events() {
    let cluster = Cluster::new();
    let mut events = subscriber(&cluster).await;
    let mut client = cluster.user("a").await;
    client.check("PUBLISH +switch-master x", "NOPERM ..operate..").await;
    client.check("MULTI; PUBLISH +switch-master x; EXEC", "OK; QUEUED; [NOPERM ..operate..]").await;
    client.check("EVAL redis.call('publish','+switch-master','x') 0", "nil").await;
    cluster.user("root").await.check("PUBLISH +switch-master y", "1").await;
    events.expect("[message +switch-master y]").await;
    assert_no_event(&mut events).await;
}

#[tokio::test(start_paused = true)]
async fn sentinel_events_need_a_login_but_no_permission() {
    let cluster = Cluster::new();
    cluster.world.is_secure.store(true, SeqCst);
    cluster.client(1).check("SUBSCRIBE +switch-master", "NOAUTH..").await;
    let mut client = cluster.user("guest").await;
    client.check("SUBSCRIBE +switch-master news; PSUBSCRIBE +sdown", "NOPERM..; NOPERM..").await;
    client.check("SUBSCRIBE +switch-master +replica-reconf-done", "[subscribe ..]; [subscribe ..]").await;
    cluster.world.dead_node.store(2, SeqCst);
    client.expect("[message +switch-master ..]").await;
}

#[tokio::test(start_paused = true)]
async fn a_client_on_another_network_stays_with_its_node_while_that_is_available() {
    let cluster = Cluster::new();
    let [mut client, mut events] = [(); 2].map(|()| cluster.connect_to([192, 0, 2, 1], 1, Port::Ordinary));
    events.check("SUBSCRIBE +switch-master", "[subscribe +switch-master 1]").await;
    sleep(SETTLE_TIME).await;
    client.check("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", "[192.0.2.1 1]").await;
    cluster.world.dead_node.store(2, SeqCst);
    events.expect("[message +switch-master mymaster 127.0.0.1 2 192.0.2.1 1]").await;
    cluster.world.dead_node.store(0, SeqCst);
    assert_no_event(&mut events).await;
    cluster.world.draining_node.store(1, SeqCst);
    events.expect("[message +switch-master mymaster 127.0.0.1 1 127.0.0.1 2]").await;
    client.check("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", "[127.0.0.1 2]").await;
}
