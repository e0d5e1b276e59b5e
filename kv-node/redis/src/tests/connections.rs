//! Order, transactions, failures, limits and rights.

use std::sync::atomic::Ordering::SeqCst;

use kv_proto::errors::{Outcome, ServiceError};

use super::*;

fn paused(count: usize) -> impl Fn(&fake::State) -> bool {
    move |state| state.paused.as_ref().is_some_and(|jobs| jobs.len() == count)
}

#[tokio::test]
async fn jobs_of_one_lane_are_batched_and_another_lane_waits() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    cluster.world.state.lock().paused = Some([].into());
    client.send("INCR b; PING; MULTI; INCR b; EXEC; NOSUCH; INCR b; INCR a; GET b").await;
    cluster.until(paused(3)).await;
    cluster.client(1).check("PING; INFO; CLIENT ID", "PONG; ..role:master..; 2").await;
    assert_eq!(cluster.world.state.lock().paused.iter().flatten().filter(|(_, job, _)| job.connection == 1).count(), 3);
    cluster.world.state.lock().resume();
    client.expect("1; PONG; OK; QUEUED; [2]; ERR unknown command..; 3; 1; 3").await;
}

#[tokio::test]
async fn a_pipeline_over_many_shards_stays_in_one_lane_until_it_ends() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    // The second pipeline shows that it is scattered only after the commands that the connection examines in advance.
    for (prefix, batches) in [(0, &[20][..]), (14, &[15, 1, 1, 1, 16])].repeat(2) {
        cluster.world.state.lock().paused = Some([].into());
        client.send(&[vec!["SET b 1"; prefix], vec!["SET b 1; SET a 1"; 10]].concat().join("; ")).await;
        for &together in batches {
            cluster.until(paused(together)).await;
            let mut state = cluster.world.state.lock();
            state.resume();
            state.paused = Some([].into());
        }
        client.expect(&vec!["OK"; prefix + 20].join("; ")).await;
    }
}

#[tokio::test]
async fn a_command_that_waits_long_is_withdrawn_once_its_client_has_hung_up() {
    let cluster = Cluster::new();
    cluster.world.state.lock().paused = Some([].into());
    for (earlier, command) in ["INCR b", "BLPOP q 0"].into_iter().enumerate() {
        let mut client = cluster.client(1);
        client.send(command).await;
        cluster.until(paused(earlier + 1)).await;
    }
    cluster.until(|state| state.paused.iter().flatten().all(|(.., answer)| answer.is_closed())).await;
}

#[tokio::test]
async fn a_long_pipeline_is_served_although_nothing_is_read_before_its_end() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.send(&vec![format!("ECHO {}; INCR b", "x".repeat(200)); 3000].join("; ")).await;
    for count in 1..=3000 {
        client.expect(&format!("x..; {count}")).await;
    }
    client.check("PING", "PONG").await;
    assert!(cluster.holds_no_memory());
}

#[tokio::test]
async fn a_transaction_runs_completely_or_not_at_all() {
    let cluster = Cluster::new();
    let (mut client, mut other) = (cluster.client(1), cluster.client(2));
    client
        .check(
            "EXEC; DISCARD; MULTI; MULTI; WATCH a; EXEC",
            "ERR EXEC w..; ERR DISCARD w..; OK; ERR MULTI..; ERR WATCH..; []",
        )
        .await;
    client.check("MULTI; SET a 1; GET; EXEC; GET a", "OK; QUEUED; ERR wrong..; EXECABORT..; nil").await;
    client.check("MULTI; SELECT 1; SUBSCRIBE a; EXEC", "OK; ERR..; ERR..; EXECABORT..").await;
    client.check("WATCH a; SET a 1; MULTI; SET a 2; EXEC; GET a", "OK; OK; OK; QUEUED; nil; 1").await;
    client.check("WATCH a; UNWATCH; SET a 1; MULTI; INCR a; EXEC", "OK; OK; OK; OK; QUEUED; [2]").await;
    client.check("WATCH b", "OK").await;
    other.check("SET b 1", "OK").await;
    client.check("WATCH b; MULTI; CLIENT SETNAME x; EXEC; CLIENT GETNAME", "OK; OK; QUEUED; nil; nil").await;
    client.send("MULTI; CLIENT SETNAME x; INCR a; SELECT 0; UNWATCH; LPOP a; BLPOP c 0; PING; FLUSHALL; EXEC").await;
    client.expect(&format!("OK; {}[OK 3 OK OK WRONGTYPE.. nil PONG OK]", "QUEUED; ".repeat(8))).await;
    client.check("WATCH a; SELECT 1; MULTI; EXEC", "OK; OK; OK; EXECABORT..another database..").await;
}

#[tokio::test]
async fn the_code_of_an_error_says_whether_its_command_may_have_been_applied() {
    let cluster = Cluster::new();
    let why = || "why".to_owned();
    for (failure, expected) in [
        (ServiceError::DeadlineExceeded { stage: why(), outcome: Outcome::NotApplied }, "LOADING ..; PONG"),
        (ServiceError::KeyspaceClosed { name: why(), why: why() }, "READONLY You..; PONG"),
        (ServiceError::PermissionDenied { who: why(), what: why() }, "NOPERM why may not why; PONG"),
        (ServiceError::DeadlineMissing, "ERR the request has no deadline..; PONG"),
        (ServiceError::Internal { why: why(), outcome: Outcome::Unknown }, "UNKNOWN ..; PONG"),
    ] {
        cluster.world.state.lock().failure = Some(failure);
        cluster.client(1).check("PING; SET a 1; PING", &format!("PONG; {expected}")).await;
    }
}

#[tokio::test]
async fn a_request_for_which_the_node_has_no_room_is_refused_alone() {
    let cluster = Cluster::new();
    let (mut client, large) = (cluster.client(1), "x".repeat(43 << 20));
    client
        .check(
            &format!("MULTI; ECHO {large}; ECHO {large}; ECHO {large}; EXEC"),
            "OK; QUEUED; QUEUED; ERR..128 MiB; EXECABORT..",
        )
        .await;
    let cluster = Cluster::with_memory(3 << 20);
    cluster.world.request_bytes_max.set(1 << 20).unwrap();
    let mut client = cluster.client(1);
    client.check(&format!("ECHO {large}; PING"), "OOM ..; PONG").await;
    until(async || cluster.holds_no_memory()).await;
}

#[tokio::test]
async fn a_caller_runs_only_permitted_commands() {
    let cluster = Cluster::new();
    cluster.client(1).check("AUTH x; AUTH default x", "ERR AUTH <password>..; OK").await;
    cluster.world.is_secure.store(true, SeqCst);
    let mut client = cluster.client(1);
    client
        .check(
            "PING; GET a; MULTI; INFO; HELLO 3; AUTH a x",
            "NOAUTH..; NOAUTH..; NOAUTH..; NOAUTH..; NOAUTH HELLO..; WRONGPASS..",
        )
        .await;
    client.check(&format!("HELLO 2 AUTH a secret; SET a {}; ACL WHOAMI", "x".repeat(99_999)), "[server..; OK; a").await;
    client.check("GET b; FLUSHDB; FLUSHALL; SLOWLOG GET; CONFIG RESETSTAT", &["NOPERM.."; 5].join("; ")).await;
    client.check(&format!("DEL {}b; EXISTS a", "a ".repeat(3000)), "NOPERM..; 1").await;
    let mut root = cluster.user("root").await;
    assert!(!client.ask("CLIENT LIST").await.contains("user=root"));
    client.check("CLIENT KILL USER root; RESET; GET a; AUTH a secret", "0; RESET; NOAUTH..; OK").await;
    root.check("CLIENT KILL USER a", "1").await;
    client.expect("closed").await;
}

#[tokio::test]
async fn a_user_name_cannot_add_a_line_to_the_client_list() {
    let cluster = Cluster::new();
    let listed = cluster.user("ann\r\nid=9\u{1b}").await.ask("CLIENT LIST").await;
    assert!(listed.lines().count() == 1 && listed.contains(" user=ann%0D%0Aid=9%1B "), "{listed:?}");
}

#[tokio::test]
async fn many_keys_are_deleted_in_parts() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    let keys = |part: usize| (0..1500).map(move |key| format!("k{part}-{key}"));
    for part in 0..6 {
        client.check(&format!("MSET {} v", keys(part).collect::<Vec<_>>().join(" v ")), "OK").await;
    }
    client.check(&format!("UNLINK {}", (0..3).flat_map(keys).collect::<Vec<_>>().join(" ")), "4500").await;
    client.check("SELECT 1; SET a 1; SELECT 0; FLUSHDB; DBSIZE; SELECT 1; DBSIZE", "OK; OK; OK; OK; 0; OK; 1").await;
    client.check("SELECT 0; FLUSHALL x; FLUSHALL ASYNC; SELECT 1; DBSIZE", "OK; ERR syntax..; OK; OK; 0").await;
}

#[tokio::test]
async fn a_stopping_server_answers_the_commands_that_it_has_accepted() {
    let cluster = Cluster::new();
    let (mut client, mut blocked) = (cluster.client(1), cluster.client(1));
    blocked.send("BLPOP c 0").await;
    cluster.until(|state| state.evaluated == 2).await;
    cluster.world.state.lock().paused = Some([].into());
    client.send("INCR a; INCR b").await;
    cluster.until(paused(1)).await;
    cluster.world.stop.cancel();
    blocked.expect("closed").await;
    cluster.world.state.lock().resume();
    client.expect("1; 1; closed").await;
    cluster.world.tasks.close();
    timeout(DEADLINE, cluster.world.tasks.wait()).await.unwrap();
}

/// A new connection is parked as soon as it has answered its first input.
#[tokio::test]
async fn parking_keeps_settings_transactions_and_partial_requests() {
    let cluster = Cluster::new();
    for (before, replies_before, after, replies_after) in [
        ("SELECT 1\r\nSET b 1\r\n", "OK; OK", "GET b\r\n", "1"),
        ("MULTI\r\n", "OK", "PING\r\nEXEC\r\n", "QUEUED; [PONG]"),
        ("WATCH b\r\nSET b 2\r\n", "OK; OK", "MULTI\r\nGET b\r\nEXEC\r\n", "OK; QUEUED; nil"),
        ("PING\r\nCLIENT REPLY SKIP\r\n", "PONG", "ECHO skipped\r\nECHO sent\r\n", "sent"),
        ("PING\r\n*2\r\n$4\r\nECHO\r\n", "PONG", "$4\r\nrest\r\n", "rest"),
    ] {
        let mut client = cluster.client(1);
        for (input, replies) in [(before, replies_before), (after, replies_after)] {
            client.stream.write_all(input.as_bytes()).await.unwrap();
            client.expect(replies).await;
        }
    }
}

#[tokio::test]
async fn many_parked_clients_are_counted_listed_notified_and_killed() {
    let cluster = Cluster::new();
    let mut subscribers: Vec<_> = (0..600).map(|_| cluster.client(1)).collect();
    for subscriber in &mut subscribers {
        subscriber.check("SUBSCRIBE news", "[subscribe news 1]").await;
    }
    let mut client = cluster.client(1);
    client.until_info("pubsub_clients:600").await;
    assert_eq!(client.ask("CLIENT LIST").await.lines().count(), 601);
    client.check("PUBLISH news hello", "600").await;
    for subscriber in &mut subscribers {
        subscriber.expect("[message news hello]").await;
    }
    client.check("CLIENT KILL TYPE PUBSUB", "600").await;
    client.until_info("connected_clients:1").await;
}
