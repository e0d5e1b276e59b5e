//! Consecutive reads are submitted together, and still behave like separate commands.

use std::sync::atomic::Ordering::SeqCst;

use kv_proto::errors::{Outcome, ServiceError};

use super::{Client, Cluster};

/// Checks the replies to a pipeline, and returns the number of jobs in each of its submissions.
async fn submissions(cluster: &Cluster, client: &mut Client, commands: &str, replies: &str) -> Vec<usize> {
    cluster.world.state.lock().submitted.clear();
    client.check(commands, replies).await;
    std::mem::take(&mut cluster.world.state.lock().submitted)
}

#[tokio::test]
async fn a_group_ends_at_any_other_request_and_at_another_shard() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("SET b 1; SET a 22", "OK; OK").await;
    for (commands, replies, expected) in [
        ("GET b; STRLEN b; GET {b}x; LLEN b; GET b", "1; 1; nil; WRONGTYPE..; 1", &[5][..]),
        ("GET b; GET b; GET a; STRLEN a; GET a", "1; 1; 22; 2; 22", &[2, 3]),
        ("GET b; GET b; PING; GET b; NOSUCH; GET b; GET b", "1; 1; PONG; 1; ERR..; 1; 1", &[2, 1, 2]),
        ("GET b; GET {b}limited; GET b; GET b; GET {b}limited", "1; ..limit..; 1; 1; ..limit..", &[1, 2]),
        ("GET b; GET b; MULTI; GET b; EXEC; GET b", "1; 1; OK; QUEUED; [1]; 1", &[2, 1, 1]),
        ("GET b; GET b; WATCH b; GET b; UNWATCH", "1; 1; OK; 1; OK", &[2, 1, 1]),
        ("GET b; GET a; GET b; GET a; GET a; GET b; GET a", "1; 22; 1; 22; 22; 1; 22", &[7]),
        ("GET b; GET a; GET b; GET b", "1; 22; 1; 1", &[1, 1, 2]),
        (
            "GET b; PING; GET a; GET b; PING; GET a; GET a; GET b; GET a",
            "1; PONG; 22; 1; PONG; 22; 22; 1; 22",
            &[1, 1, 1, 1, 3],
        ),
        ("GET b; WATCH a b {a}x; MULTI; GET a; EXEC", "1; OK; OK; QUEUED; [22]", &[1, 1, 1, 1]),
        ("GET b; GET b; INCR b; GET b", "1; 1; 2; 2", &[2, 1, 1]),
    ] {
        assert_eq!(submissions(&cluster, &mut client, commands, replies).await, expected, "{commands}");
    }
}

#[tokio::test]
async fn a_command_that_needs_a_leaderless_shard_stays_out_of_the_queue_of_a_healthy_one() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    let commands = "GET b; MGET b {b}x; MGET b a; GET b";
    let replies = "nil; [nil nil]; [nil nil]; nil";
    assert_eq!(submissions(&cluster, &mut client, commands, replies).await, [4]);
    cluster.world.dead_node.store(2, SeqCst);
    assert_eq!(submissions(&cluster, &mut client, commands, replies).await, [2, 1, 1]);
}

#[tokio::test]
async fn a_group_has_a_limited_size() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    let commands = ["GET b"; 2000].join("; ");
    let sizes = submissions(&cluster, &mut client, &commands, &["nil"; 2000].join("; ")).await;
    assert_eq!(sizes.iter().max(), Some(&256));
    let commands = format!("GET b; MGET b {}; GET b", ["{b}x"; 10_000].join(" "));
    assert_eq!(submissions(&cluster, &mut client, &commands, "nil; [nil ..; nil").await, [1, 1, 1]);
}

#[tokio::test]
async fn each_read_of_a_group_has_its_permissions_and_statistics() {
    let cluster = Cluster::new();
    let mut client = cluster.user("a").await;
    client.check("SET a 1", "OK").await;
    let sizes = submissions(&cluster, &mut client, "GET a; GET {a}x; GET a; GET a{a}", "1; NOPERM..; 1; nil").await;
    assert_eq!(sizes, [4]);
    let info = cluster.client(1).ask("INFO everything").await;
    for expected in ["cmdstat_get:calls=4,", "failed_calls=1", "keyspace_hits:2\r", "keyspace_misses:1\r"] {
        assert!(info.contains(expected), "{expected} is not in {info}");
    }
    assert_eq!(cluster.client(1).ask("SLOWLOG GET 100").await.matches("[GET ").count(), 4);
}

#[tokio::test]
async fn replies_arrive_in_parts_and_a_failure_applies_to_the_rest_of_its_group() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    cluster.world.state.lock().paused = Some([].into());
    client.send("GET b; GET b; GET b; PING; GET b").await;
    cluster.until(|state| state.paused.iter().flatten().count() == 4).await;
    {
        let mut state = cluster.world.state.lock();
        let first = state.paused.as_mut().unwrap().pop_front().unwrap();
        state.evaluate(first);
    }
    client.expect("nil").await;
    {
        let mut state = cluster.world.state.lock();
        state.failure = Some(ServiceError::DeadlineExceeded { stage: "queue".into(), outcome: Outcome::NotApplied });
        state.resume();
    }
    client.expect("LOADING ..; LOADING ..; PONG; nil").await;
}
