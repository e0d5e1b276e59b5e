//! Commands that block.

use super::*;

async fn blocked(cluster: &Cluster, commands: &[&str]) -> Vec<Client> {
    let (mut observer, mut all) = (cluster.client(1), Vec::new());
    for command in commands {
        let mut client = cluster.client(1);
        client.send(command).await;
        all.push(client);
        observer.until_info(&format!("blocked_clients:{}", all.len())).await;
    }
    all
}

#[tokio::test]
async fn the_oldest_waiter_gets_an_element_and_the_others_stay_blocked() {
    let cluster = Cluster::new();
    let (mut waiters, mut pusher) = (blocked(&cluster, &["BLPOP q 0"; 20]).await, cluster.client(2));
    let before = cluster.world.state.lock().evaluated;
    pusher.check("RPUSH q 0 1 2", "3").await;
    for (number, waiter) in waiters.iter_mut().enumerate().take(3) {
        waiter.expect(&format!("[q {number}]")).await;
    }
    waiters[0].until_info("blocked_clients:17").await;
    let state = cluster.world.state.lock();
    assert!(state.evaluated - before < 10);
    assert_eq!(state.streams.len(), 1);
}

#[tokio::test]
async fn a_change_between_an_attempt_and_the_wait_is_not_lost() {
    let cluster = Cluster::new();
    let (mut waiter, mut pusher) = (cluster.client(1), cluster.client(2));
    // First the key is not looked at yet, then it still is.
    for _ in 0..2 {
        cluster.world.state.lock().withheld = Some(Vec::new());
        waiter.send("BLPOP q 0").await;
        cluster.until(|state| state.withheld.as_ref().is_some_and(|answers| answers.len() == 1)).await;
        let answers = cluster.world.state.lock().withheld.take();
        pusher.check("RPUSH q x; PING", "1; PONG").await;
        cluster.until(|state| state.streams.iter().all(|(_, stream)| stream.capacity() == 1)).await;
        answers.into_iter().flatten().for_each(|send| send());
        waiter.expect("[q x]").await;
    }
}

#[tokio::test]
async fn waiters_try_again_when_the_stream_of_changes_has_ended() {
    let cluster = Cluster::new();
    let mut waiters = blocked(&cluster, &["BLPOP q 0", "BLPOP q 0"]).await;
    cluster.world.state.lock().streams.clear();
    for waiter in &mut waiters {
        cluster.client(2).check("RPUSH q x", "1").await;
        waiter.expect("[q x]").await;
    }
}

#[tokio::test]
async fn a_client_that_has_hung_up_takes_nothing() {
    let cluster = Cluster::new();
    let (mut waiters, mut pusher) = (blocked(&cluster, &["BLPOP q 0; LPOP q", "BLPOP q 0"]).await, cluster.client(2));
    waiters.remove(0);
    pusher.check("RPUSH q x", "1").await;
    waiters[0].expect("[q x]").await;
}

/// Returns about this many bytes of writes.
fn backlog(bytes: usize) -> String {
    vec![format!("SET b {}", "x".repeat(1000)); bytes / 1000].join("; ")
}

#[tokio::test(start_paused = true)]
async fn a_client_that_has_hung_up_behind_a_backlog_takes_nothing() {
    let cluster = Cluster::new();
    let (mut waiters, mut pusher) = (blocked(&cluster, &["BLPOP q 0"; 2]).await, cluster.client(1));
    waiters.remove(0).send(&backlog(10 << 20)).await;
    pusher.until_info("blocked_clients:1").await;
    pusher.check("RPUSH q x; GET b", "1; nil").await;
    waiters[0].expect("[q x]").await;
    until(async || cluster.holds_no_memory()).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_charged_and_ends_the_wait_only_if_it_does_not_fit() {
    let cluster = Cluster::with_memory(16 << 20);
    let mut waiters = blocked(&cluster, &["BLPOP q 0"; 2]).await;
    waiters[0].send(&backlog(1_000_000)).await;
    waiters[1].send(&backlog(30_000_000)).await;
    waiters[1].expect(&format!("OOM ..blocking command..{}", "; OK".repeat(30_000))).await;
    assert!(cluster.world.memory().used(Class::RedisRequests) > 800_000);
    cluster.client(2).check("RPUSH q x", "1").await;
    waiters[0].expect(&format!("[q x]{}", "; OK".repeat(1000))).await;
    until(async || cluster.holds_no_memory()).await;
}

#[tokio::test(start_paused = true)]
async fn a_blocked_client_gives_up_the_memory_of_its_backlog_while_others_need_memory() {
    let cluster = Cluster::with_memory(16 << 20);
    let mut waiters = blocked(&cluster, &["BLPOP q 0"]).await;
    waiters[0].send(&backlog(1_000_000)).await;
    sleep(DEADLINE).await;
    cluster.client(1).until_info("blocked_clients:1").await;
    let mut other = cluster.world.memory().charge(Class::Requests, kv_memory::Owner::default());
    assert!(!other.try_resize(1 << 30));
    waiters[0].expect("OOM ..; OK").await;
}

#[tokio::test]
async fn a_key_of_another_type_ends_no_wait_and_hides_nothing_from_others() {
    let cluster = Cluster::new();
    let mut pusher = cluster.client(2);
    let mut waiters = blocked(&cluster, &["BLPOP q 0", "BZPOPMIN q 0", "BLPOP q r 0", "BLPOP r 0"]).await;
    pusher.check("ZADD q 1 m 2 n; BLPOP q 0; RPUSH r y", "2; WRONGTYPE..; 1").await;
    waiters[1].expect("[q m 1]").await;
    waiters[3].expect("[r y]").await;
    pusher.check("DEL q; RPUSH q x", "1; 1").await;
    waiters[0].expect("[q x]").await;
}

#[tokio::test]
async fn all_readers_of_a_stream_and_one_of_each_group_get_an_entry() {
    let cluster = Cluster::new();
    let mut writer = cluster.client(2);
    writer.check("XGROUP CREATE s g $ MKSTREAM; XGROUP CREATE s h $", "OK; OK").await;
    let (read, group) = ("XREAD BLOCK 0 STREAMS s $", |name| format!("XREADGROUP GROUP {name} c BLOCK 0 STREAMS s >"));
    let mut waiters = blocked(&cluster, &[read, read, &group("g"), &group("g"), &group("h")]).await;
    writer.check("XADD s 1-1 f v", "1-1").await;
    for number in [0, 1, 2, 4] {
        waiters[number].expect("[[s [[1-1 [f v]]]]]").await;
    }
}

#[tokio::test]
async fn a_wait_ends_by_its_timeout_or_by_another_client() {
    let cluster = Cluster::new();
    let (mut waiters, mut other) =
        (blocked(&cluster, &["BLPOP q 9999999999999; PING", "BLPOP q 0"]).await, cluster.client(1));
    other.check("BLPOP q 0.01; CLIENT UNBLOCK 2; CLIENT UNBLOCK 3 ERROR; CLIENT UNBLOCK 4", "nil; 1; 1; 0").await;
    waiters[0].expect("nil; PONG").await;
    waiters[1].expect("UNBLOCKED ..").await;
}

#[tokio::test]
async fn the_consumers_of_a_group_take_turns_and_the_others_sleep() {
    let cluster = Cluster::new();
    let mut writer = cluster.client(2);
    writer.check("XGROUP CREATE s g $ MKSTREAM", "OK").await;
    let mut waiters = blocked(&cluster, &["XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >"; 30]).await;
    let before = cluster.world.state.lock().evaluated;
    for (number, waiter) in waiters.iter_mut().enumerate().take(4) {
        writer.check(&format!("XADD s 1-{number} f v"), "1-..").await;
        waiter.expect(&format!("[[s [[1-{number} [f v]]]]]")).await;
    }
    assert!(cluster.world.state.lock().evaluated - before < 25);
}

#[tokio::test]
async fn a_reader_with_claim_is_woken_when_another_consumers_entry_becomes_idle() {
    let cluster = Cluster::new();
    let mut writer = cluster.client(2);
    writer.check("XGROUP CREATE s g $ MKSTREAM; XREADGROUP GROUP g c BLOCK 5 CLAIM 99999 STREAMS s >", "OK; nil").await;
    let reads = [
        "XREADGROUP GROUP g c BLOCK 0 CLAIM 9999999 STREAMS s >",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        "XREADGROUP GROUP g d BLOCK 0 CLAIM 50 STREAMS s >",
    ];
    let mut waiters = blocked(&cluster, &reads).await;
    // The first waiter finds nothing after this change, so it does not wake the others.
    writer.check("MULTI; XADD s 1-1 f v; XREADGROUP GROUP g e STREAMS s >; EXEC", "OK; QUEUED; QUEUED; [1-1 ..").await;
    waiters[2].expect("[[s [[1-1 [f v] .. 1]]]]").await;
    writer.check("XREADGROUP GROUP g e BLOCK 0 CLAIM 50 STREAMS s >", "[[s [[1-1 [f v] .. 2]]]]").await;
}

#[tokio::test(start_paused = true)]
async fn one_of_the_readers_with_the_same_claim_checks_for_idle_entries() {
    let cluster = Cluster::new();
    cluster.client(2).check("XGROUP CREATE s g $ MKSTREAM", "OK").await;
    let mut waiters = blocked(&cluster, &["XREADGROUP GROUP g c BLOCK 0 CLAIM 1000 STREAMS s >"; 20]).await;
    // The next reader takes over when the first has left.
    for _ in 0..2 {
        let before = cluster.world.state.lock().evaluated;
        sleep(Duration::from_secs(10)).await;
        let attempts = cluster.world.state.lock().evaluated - before;
        assert!((9..=12).contains(&attempts), "{attempts} attempts");
        waiters.remove(0);
    }
}

#[tokio::test]
async fn a_woken_reader_with_claim_checks_for_idle_entries_without_the_lock() {
    let cluster = Cluster::new();
    let (mut woken, mut writer) = (cluster.client(1), cluster.client(2));
    let setup = "XGROUP CREATE s g $ MKSTREAM; XADD s 1-1 f v; XREADGROUP GROUP g c STREAMS s >";
    writer.check(setup, "OK; 1-1; [[s [[1-1 [f v]]]]]").await;
    // The response to the first reader is delayed, so it is first in the wait queue, but the second has the lock.
    let read = "XREADGROUP GROUP g d BLOCK 0 CLAIM 1000000 STREAMS s >";
    cluster.world.state.lock().withheld = Some(Vec::new());
    woken.send(read).await;
    cluster.until(|state| state.withheld.as_ref().is_some_and(|answers| answers.len() == 1)).await;
    let answers = cluster.world.state.lock().withheld.take();
    let _lock_holder = blocked(&cluster, &[read]).await;
    answers.into_iter().flatten().for_each(|send| send());
    cluster.client(1).until_info("blocked_clients:2").await;
    // This change wakes only the first reader, half a second too early. The lock holder sleeps for 1,000 seconds.
    writer.check("XCLAIM s g c 0 1-1 IDLE 999500", "[[1-1 [f v]]]").await;
    woken.expect("[[s [[1-1 [f v] ..").await;
}

#[tokio::test]
async fn a_wrong_destination_or_a_replaced_group_ends_the_wait() {
    let cluster = Cluster::new();
    let mut writer = cluster.client(2);
    writer.check("XGROUP CREATE s g $ MKSTREAM; MSET d 1 e 1", "OK; OK").await;
    let read = "XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
    let mut waiters = blocked(&cluster, &[read, read, "BLMOVE q d LEFT LEFT 0", "BLPOP q 0"]).await;
    writer.check("RENAME e s; RPUSH q x", "OK; 1").await;
    for (waiter, reply) in waiters.iter_mut().zip(["WRONGTYPE..", "WRONGTYPE..", "WRONGTYPE..", "[q x]"]) {
        waiter.expect(reply).await;
    }
}
