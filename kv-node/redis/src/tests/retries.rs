//! The errors that client libraries retry, and commands that are applied in parts.

use std::sync::atomic::Ordering::SeqCst;

use kv_proto::errors::{Outcome, ServiceError};
use tokio::time::Instant;

use super::*;

/// Ends a burst, but not a fence.
const PAUSE: Duration = Duration::from_secs(4);

fn timed_out(outcome: Outcome) -> ServiceError {
    ServiceError::DeadlineExceeded { stage: "queue".into(), outcome }
}

fn closed_keyspace() -> ServiceError {
    ServiceError::KeyspaceClosed { name: "redis0".into(), why: "it is a standby".into() }
}

impl Cluster {
    fn fail_next(&self, error: ServiceError) {
        self.world.state.lock().failure = Some(error);
    }

    /// Evaluates this many jobs, one at a time, and fails the next. Jobs must be paused.
    async fn fail_after(&self, jobs: usize, error: ServiceError) {
        for left in (0..=jobs).rev() {
            self.until(|state| state.paused.iter().flatten().next().is_some()).await;
            let mut state = self.world.state.lock();
            state.failure = (left == 0).then(|| error.clone());
            state.resume();
            state.paused = (left > 0).then(Default::default);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_after_a_write_has_a_code_that_no_library_retries() {
    let cluster = Cluster::new();
    for write in ["INCR a", "PUBLISH c m", "EVAL return 0", "BLPOP q 0.01", "FLUSHALL", "MULTI; INCR a; EXEC"] {
        let mut client = cluster.client(1);
        client.check(write, &vec![".."; write.split("; ").count()].join("; ")).await;
        // The rest of a pipeline may arrive at any time.
        sleep(DEADLINE).await;
        client.check("GET limited; INCR limited; SET b 1", "NOTAPPLIED LOADING ..; NOTAPPLIED LOADING ..; OK").await;
        cluster.fail_next(closed_keyspace());
        client.check("SET b 2", "NOTAPPLIED READONLY ..").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_before_a_started_write_has_a_code_that_no_library_retries() {
    let cluster = Cluster::new();
    cluster.client(1).check("INCR {b}limited; INCR b", "NOTAPPLIED LOADING ..; 1").await;
}

#[tokio::test(start_paused = true)]
async fn no_write_follows_a_code_that_libraries_retry() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    cluster.fail_next(timed_out(Outcome::NotApplied));
    let replies = "LOADING ..; LOADING ..; nil; OK; QUEUED; LOADING ..; PONG";
    client.check("INCR b; INCR a; GET a; MULTI; INCR a; EXEC; PING", replies).await;
    sleep(DEADLINE).await;
    client.check("GET limited; GET a", "LOADING ..; nil").await;
    sleep(PAUSE).await;
    client.check("INCR a", "closed").await;
    cluster.client(1).check("INCR a; INCR b", "1; 1").await;
}

#[tokio::test(start_paused = true)]
async fn a_pooled_connection_can_write_long_after_a_code_that_libraries_retry() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("GET limited", "LOADING ..").await;
    sleep(DEADLINE).await;
    client.check("INCR a", "1").await;
}

#[tokio::test(start_paused = true)]
async fn a_standby_says_readonly_until_its_promotion_closes_the_connection() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("INCR a", "1").await;
    cluster.world.is_standby.store(true, SeqCst);
    cluster.fail_next(closed_keyspace());
    for _ in 0..3 {
        client.check("INCR a; GET a", "READONLY ..; 1").await;
        sleep(PAUSE).await;
    }
    client.check("SELECT 1; INCR a; SELECT 0", "OK; 1; OK").await;
    cluster.world.is_standby.store(false, SeqCst);
    sleep(PAUSE).await;
    client.check("INCR a", "closed").await;
}

#[tokio::test]
async fn the_refusal_of_a_leader_is_wrapped_and_the_error_of_a_script_is_not() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("INCR a; EVAL return{err='TRYAGAIN\\32later'} 0", "1; TRYAGAIN later").await;
    let refusal = kv_values::errors::READ_ONLY.replace(' ', "\\32");
    client.check(&format!("EVAL return{{err=\"{refusal}\"}} 0"), "NOTAPPLIED READONLY ..").await;
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_an_error_and_stops_the_writes_that_have_arrived() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    cluster.fail_next(timed_out(Outcome::Unknown));
    client.check("INCR b; INCR a; GET a", "UNKNOWN ..; NOTAPPLIED an earlier..; nil").await;
    sleep(DEADLINE).await;
    client.check("GET limited; INCR a", "NOTAPPLIED LOADING ..; 1").await;
    cluster.fail_next(timed_out(Outcome::Unknown));
    client.check("CLIENT REPLY OFF; INCR a", "closed").await;
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_with_a_write_fails_before_its_library_times_out() {
    for (commands, replies) in [
        (
            "INCR b; GET b; INCR b; INCR a; GET a; PING",
            "UNKNOWN ..; NOTAPPLIED ..; UNKNOWN ..; NOTAPPLIED ..; NOTAPPLIED ..; PONG",
        ),
        ("INCR b; WATCH b; MULTI; INCR a; EXEC", "UNKNOWN ..; NOTAPPLIED ..; OK; QUEUED; NOTAPPLIED .."),
        ("PUBLISH c m; GET b; GET b; INCR a", "0; NOTAPPLIED ..; NOTAPPLIED ..; NOTAPPLIED .."),
        ("BLPOP q 0; INCR a", "UNKNOWN ..; NOTAPPLIED .."),
    ] {
        let cluster = Cluster::new();
        let (mut client, began) = (cluster.client(1), Instant::now());
        cluster.world.lacks_leader.store(true, SeqCst);
        cluster.world.state.lock().paused = Some([].into());
        client.check(commands, replies).await;
        assert!((2000..2700).contains(&began.elapsed().as_millis()), "{commands}: {:?}", began.elapsed());
        let withdrawn = cluster.world.state.lock().paused.take().unwrap();
        assert!(withdrawn.front().is_some_and(|(.., answer)| answer.is_closed()), "{commands}");
        client.check("INCR a; GET a", "1; 1").await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_waits_of_a_pipeline_add_up() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("CLIENT SETINFO LIB-NAME go-redis(,go1)", "OK").await;
    cluster.world.state.lock().paused = Some([].into());
    client.send("INCR b; INCR a; INCR b").await;
    for _ in 0..2 {
        sleep(Duration::from_millis(1550)).await;
        let mut state = cluster.world.state.lock();
        state.resume();
        state.paused = Some([].into());
    }
    client.expect("1; UNKNOWN ..; NOTAPPLIED ..").await;
}

#[tokio::test(start_paused = true)]
async fn lone_commands_reads_and_pipelines_that_are_only_slow_keep_waiting() {
    for (commands, replies, lacks_leader) in [
        ("INCR b", "1", true),
        ("MULTI; INCR b; INCR b; EXEC", "OK; QUEUED; QUEUED; [1 2]", true),
        ("GET b; GET a", "nil; nil", true),
        ("INCR b; INCR a", "1; 1", false),
    ] {
        let cluster = Cluster::new();
        let mut client = cluster.client(1);
        cluster.world.lacks_leader.store(lacks_leader, SeqCst);
        cluster.world.state.lock().paused = Some([].into());
        client.send(commands).await;
        sleep(DEADLINE).await;
        cluster.world.state.lock().resume();
        client.expect(replies).await;
        client.check("INCR c; BLPOP q 30; INCR c", "1; nil; 2").await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_command_waits_for_a_rate_limit_and_keeps_its_order() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    for (commands, replies) in [
        ("INCR b; INCR b; GET b", "1; 2; 2"),
        ("GET b; GET b; INCR b", "2; 2; 3"),
        ("MULTI; INCR b; EXEC; INCR b", "OK; QUEUED; [4]; 5"),
        ("WATCH b; MULTI; INCR b; EXEC", "OK; OK; QUEUED; [6]"),
        ("MULTI; INCR b; PUBLISH c m; EXEC", "OK; QUEUED; QUEUED; [7 0]"),
        ("PUBLISH c m; BLPOP q 0.01", "0; nil"),
        ("BLPOP q 0.01; FLUSHDB", "nil; OK"),
    ] {
        cluster.world.short_refusals.store(5, SeqCst);
        client.check(commands, replies).await;
        assert_eq!(cluster.world.short_refusals.load(SeqCst), 0, "{commands}");
        sleep(DEADLINE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_waits_for_a_rate_limit_for_one_second_in_all() {
    let cluster = Cluster::new();
    let (mut client, began) = (cluster.client(1), Instant::now());
    cluster.world.short_refusals.store(u64::MAX, SeqCst);
    client.check(&["GET b"; 100].join("; "), &["LOADING ..limit.."; 100].join("; ")).await;
    assert!((500..1000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn clients_pass_a_rate_limit_in_the_order_of_their_arrival() {
    let cluster = Cluster::new();
    let [mut first, mut second] = [(); 2].map(|()| cluster.client(1));
    // The second client's pause ends while the first is in its second.
    cluster.world.short_refusals.store(3, SeqCst);
    first.send("INCR b").await;
    sleep(Duration::from_millis(50)).await;
    second.check("INCR b", "2").await;
    first.expect("1").await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_hangs_up_while_it_waits_for_a_rate_limit_takes_nothing() {
    let cluster = Cluster::new();
    let mut pusher = cluster.client(1);
    pusher.check("RPUSH q x", "1").await;
    cluster.world.short_refusals.store(1, SeqCst);
    cluster.client(1).send("BLPOP q 0").await;
    sleep(DEADLINE).await;
    pusher.check("LLEN q", "1").await;
}

#[tokio::test]
async fn a_pipeline_with_a_transaction_is_not_redirected() {
    let cluster = Cluster::new();
    let mut client = cluster.connect(1, Port::Cluster);
    until(async || client.ask("GET a").await.starts_with("MOVED")).await;
    client.check("GET a; MULTI; INCR a; EXEC", "nil; OK; QUEUED; [1]").await;
    client.check("GET a", "1").await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_that_fails_after_its_first_part_is_partial() {
    let keys: Vec<_> = (0..3000).map(|number| format!("k{number}")).collect();
    let [delete, unlink] = ["DEL", "UNLINK"].map(|name| format!("{name} {}", keys.join(" ")));
    for (command, jobs) in [(&*delete, 1), (&unlink, 1), ("FLUSHDB", 2), ("FLUSHALL", 2)] {
        let cluster = Cluster::new();
        cluster.client(1).check(&format!("MSET {} 1", keys.join(" 1 ")), "OK").await;
        for (jobs, error, expected) in [
            (0, timed_out(Outcome::NotApplied), "LOADING .."),
            (jobs, timed_out(Outcome::NotApplied), "PARTIAL at least 256 keys .."),
            (2 * jobs, closed_keyspace(), "PARTIAL at least .."),
        ] {
            let mut client = cluster.client(1);
            cluster.world.state.lock().paused = Some([].into());
            client.send(command).await;
            cluster.fail_after(jobs, error).await;
            client.expect(expected).await;
        }
    }
}
