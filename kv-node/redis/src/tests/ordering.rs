//! The order between connections.

use super::*;

/// Returns a client of this node that is blocked in the command.
async fn blocked(cluster: &Cluster, node: usize, command: &str) -> Client {
    let mut observer = cluster.client(node);
    let info = observer.ask("INFO clients").await;
    let count = (0..).find(|count| info.contains(&format!("blocked_clients:{count}\r"))).expect("INFO has the field");
    let mut client = cluster.client(node);
    client.send(command).await;
    observer.until_info(&format!("blocked_clients:{}", count + 1)).await;
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_reaches_a_subscription_that_arrived_before_it() {
    let cluster = Cluster::new();
    let (mut subscriber, mut publisher) = (cluster.client(1), cluster.client(1));
    // In a worker's own task, the runtime runs the task that was woken last first.
    let rounds = async move {
        for client in [&mut subscriber, &mut publisher] {
            client.check("PING", "PONG").await;
        }
        for round in 0..200 {
            subscriber.send(&format!("SUBSCRIBE c{round}")).await;
            publisher.check(&format!("PUBLISH c{round} x"), "1").await;
            subscriber.expect("[subscribe ..; [message ..").await;
        }
    };
    cluster.world.tasks.spawn(rounds).await.expect("every message arrives");
}

#[tokio::test]
async fn blocked_clients_of_any_node_take_their_elements_before_the_pusher_sees_them() {
    let cases = [
        ("BLPOP q 0", "RPUSH q a b c; LLEN q", "3; 1", "[q ..]"),
        ("BLMOVE q r LEFT LEFT 0", "LPUSH q a; LPUSH q a; DEL q", "1; ..; 0", "a"),
        ("BRPOP o q 0", "RPUSH p a a a; RENAME p q; LRANGE q 0 -1", "3; OK; [a]", "[q a]"),
        ("BLPOP q 0", "MULTI; RPUSH q a a; LLEN q; EXEC; EXISTS q", "OK; QUEUED; QUEUED; [2 2]; 0", "[q a]"),
        ("BLPOP q 0", "RPUSH q a a; MULTI; LPOP q; EXEC", "2; OK; QUEUED; [nil]", "[q a]"),
        ("BLPOP q 0", "RPUSH q a a; BLPOP q 0.001", "2; nil", "[q a]"),
        ("BLPOP q 0", "RPUSH q a a; EVAL return(redis.call('llen','q')) 1 q", "2; 0", "[q a]"),
        ("BLPOP q 0", "EVAL return(redis.call('rpush','q','a','a')) 1 q; LLEN q", "2; 0", "[q a]"),
        ("BZPOPMIN q 0", "ZADD q 1 a 1 b; ZCARD q", "2; 0", "[q .. 1]"),
        ("XREAD BLOCK 0 STREAMS q $", "XADD q 1-1 f v; DEL q", "1-1; 1", "[[q [[1-1 [f v]]]]]"),
    ];
    for (wait, pipeline, replies, taken) in cases {
        let cluster = Cluster::new();
        let waiters = [blocked(&cluster, 1, wait).await, blocked(&cluster, 2, wait).await];
        cluster.client(1).check(pipeline, replies).await;
        for mut waiter in waiters {
            waiter.expect(taken).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn another_connection_of_the_node_does_not_see_the_element_even_after_an_hour_of_waiting() {
    let cluster = Cluster::new();
    let mut waiter = blocked(&cluster, 2, "BLPOP q 0").await;
    sleep(Duration::from_secs(3600)).await;
    // The watch is slow: it reports nothing.
    let _streams = std::mem::take(&mut cluster.world.state.lock().streams);
    cluster.client(1).check("RPUSH q a", "1").await;
    cluster.client(1).check("LLEN q", "0").await;
    waiter.expect("[q a]").await;
}

#[tokio::test]
async fn pushes_and_scripts_on_an_awaited_key_stay_pipelined() {
    for command in ["RPUSH q a", "RPUSH q a; LTRIM q 0 9", "EVAL return(1) 1 q"] {
        let cluster = Cluster::new();
        let _waiter = blocked(&cluster, 2, "BLPOP q 0").await;
        cluster.world.state.lock().paused = Some(Default::default());
        let mut producer = cluster.client(1);
        producer.send(&[command; 50].join("; ")).await;
        cluster.until(|state| state.paused.as_ref().is_some_and(|jobs| jobs.len() >= 50)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_client_that_cannot_take_its_element_delays_a_command_only_briefly() {
    let cluster = Cluster::new();
    let _waiter = blocked(&cluster, 2, "BLPOP q 0").await;
    let _streams = std::mem::take(&mut cluster.world.state.lock().streams);
    let mut producer = cluster.client(1);
    producer.check("RPUSH q a", "1").await;
    cluster.world.state.lock().paused = Some(Default::default());
    producer.send("LLEN q").await;
    let is_queued = |state: &fake::State, name: &str| {
        state.paused.iter().flatten().any(|(_, job, _)| job.commands[0].words[0] == name.as_bytes())
    };
    cluster.until(|state| is_queued(state, "BLPOP")).await;
    assert!(!is_queued(&cluster.world.state.lock(), "LLEN"));
    cluster.until(|state| is_queued(state, "LLEN")).await;
}

#[tokio::test]
async fn a_key_without_blocked_clients_is_pipelined_until_a_client_blocks_again() {
    for node in [1, 2] {
        let cluster = Cluster::new();
        let mut producer = cluster.client(1);
        for _ in 0..2 {
            let mut waiter = blocked(&cluster, node, "BLPOP q 0").await;
            producer.check("RPUSH q a; LLEN q", "1; 0").await;
            waiter.expect("[q a]").await;
        }
        cluster.world.state.lock().paused = Some(Default::default());
        producer.send(&["RPUSH q a; LLEN q"; 50].join("; ")).await;
        cluster.until(|state| state.paused.as_ref().is_some_and(|jobs| jobs.len() >= 100)).await;
    }
}

#[tokio::test]
async fn a_handoff_of_one_key_does_not_excuse_another() {
    let cluster = Cluster::new();
    let _waiters = [blocked(&cluster, 2, "BLPOP p 0").await, blocked(&cluster, 2, "BLPOP q 0").await];
    let _streams = std::mem::take(&mut cluster.world.state.lock().streams);
    cluster.client(1).check("RPUSH p a; RPUSH q a; LLEN p; BLPOP q 0.001", "1; 1; 0; nil").await;
}

#[tokio::test]
async fn a_user_without_permission_for_a_key_does_not_wake_its_clients() {
    let cluster = Cluster::new();
    let _waiter = blocked(&cluster, 2, "BLPOP q 0").await;
    let _streams = std::mem::take(&mut cluster.world.state.lock().streams);
    let mut root = cluster.user("root").await;
    root.check("RPUSH q a", "1").await;
    cluster.user("a").await.check("LLEN q", "NOPERM..").await;
    root.check("KEYS q; LLEN q", "[q]; 0").await;
}
