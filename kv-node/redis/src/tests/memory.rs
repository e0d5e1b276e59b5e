//! Connections wait for the memory of their requests and replies.

use futures::future::join_all;

use super::*;

const VALUE_BYTES: usize = 2 << 20;

/// Each value needs an overdraft.
fn small_cluster() -> Cluster {
    Cluster::with_memory(3 << 20)
}

#[tokio::test]
async fn requests_that_exceed_the_budget_take_turns() {
    let cluster = small_cluster();
    cluster.world.state.lock().paused = Some([].into());
    let value = "x".repeat(VALUE_BYTES);
    let write = |_| async {
        let commands = format!("SET b {value}; MULTI; SET b {value}; SET b {value}; EXEC");
        cluster.client(1).check(&commands, "OK; OK; QUEUED; QUEUED; [OK OK]").await;
    };
    let observe = async {
        until(async || cluster.world.memory().waiting() == 3).await;
        cluster.until(|state| state.paused.iter().flatten().count() == 1).await;
        cluster.client(1).check("PING", "PONG").await;
        cluster.world.state.lock().resume();
    };
    tokio::join!(join_all((0..4).map(write)), observe);
    until(async || cluster.holds_no_memory()).await;
}

#[tokio::test]
async fn reads_with_replies_that_do_not_fit_are_repeated_in_order() {
    let cluster = small_cluster();
    let [mut writer, mut slow, mut waiting] = [(); 3].map(|()| cluster.client(1));
    writer.check(&format!("SET b {}; SET {{b}}n 1", "x".repeat(VALUE_BYTES)), "OK; OK").await;
    slow.send("GET b").await;
    cluster.until(|state| state.evaluated == 3).await;
    waiting.send("GET b; GET {b}n; PING; INCR {b}n").await;
    until(async || cluster.world.memory().waiting() == 1).await;
    writer.check("SET b short; INCR {b}n", "OK; 2").await;
    assert_eq!(slow.next().await.len(), VALUE_BYTES);
    waiting.expect("short; 2; PONG; 3").await;
    until(async || cluster.holds_no_memory()).await;
}

#[tokio::test]
async fn a_large_request_that_is_still_arriving_does_not_delay_an_ordinary_one() {
    let cluster = small_cluster();
    let [mut large, mut ordinary] = [(); 2].map(|()| cluster.client(1));
    large.stream.write_all(format!("*2\r\n$4\r\nECHO\r\n${}\r\nx", 16 << 20).as_bytes()).await.unwrap();
    until(async || cluster.world.memory().used(Class::RedisLarge) > 0).await;
    ordinary.check(&format!("SET b {}", "x".repeat(VALUE_BYTES)), "OK").await;
    ordinary.until_info("connected_clients:2").await;
}

#[tokio::test(start_paused = true)]
async fn unread_replies_of_many_connections_stay_within_the_account() {
    const REPLY_BYTES: usize = 900 << 10;
    let cluster = small_cluster();
    cluster.client(1).check(&format!("SET b {}", "x".repeat(REPLY_BYTES)), "OK").await;
    let mut clients = [(); 20].map(|()| cluster.client(1));
    join_all(clients.iter_mut().map(|client| client.send("GET b"))).await;
    // One reply fits, and one has the overdraft.
    until(async || cluster.world.memory().waiting() == 18).await;
    assert!(cluster.world.memory().used(Class::Responses) <= 2 * REPLY_BYTES);
    assert!(join_all(clients.iter_mut().map(Client::next)).await.iter().all(|reply| reply.len() == REPLY_BYTES));
}

#[tokio::test]
async fn the_reply_to_a_write_is_sent_without_taking_the_memory_of_others() {
    let cluster = small_cluster();
    let [mut slow, mut writer] = [(); 2].map(|()| cluster.client(1));
    writer.check(&format!("SET b {}", "x".repeat(VALUE_BYTES)), "OK").await;
    slow.send("GET b").await;
    until(async || cluster.world.memory().used(Class::Responses) > 0).await;
    writer.send("GETDEL b").await;
    writer.stream.read_buf(&mut writer.read).await.unwrap();
    assert!(cluster.world.memory().used(Class::Responses) <= VALUE_BYTES);
    assert_eq!(writer.next().await.len(), VALUE_BYTES);
}

#[tokio::test(start_paused = true)]
async fn clients_are_disconnected_if_too_many_replies_to_writes_are_unread() {
    let cluster = small_cluster();
    let mut other = cluster.client(1);
    let mut clients = [(); 10].map(|()| cluster.client(1));
    other.check(&format!("SET b {}", "x".repeat(VALUE_BYTES)), "OK").await;
    join_all(clients.iter_mut().map(|client| client.send("GETEX b"))).await;
    cluster.until(|state| state.evaluated == 11).await;
    sleep(Duration::from_secs(1)).await;
    // One reply has the overdraft, and one may be uncharged.
    other.check("INFO clients", "..connected_clients:3\r..").await;
}

#[tokio::test]
async fn a_large_echo_waits_for_memory_and_keeps_its_place() {
    let cluster = small_cluster();
    let [mut slow, mut waiting] = [(); 2].map(|()| cluster.client(1));
    let value = "x".repeat(VALUE_BYTES);
    slow.check(&format!("SET b {value}"), "OK").await;
    slow.send("GET b").await;
    until(async || cluster.world.memory().used(Class::Responses) > 0).await;
    waiting.send(&format!("ECHO {value}; PING")).await;
    until(async || cluster.world.memory().waiting() == 1).await;
    assert_eq!(slow.next().await.len(), VALUE_BYTES);
    waiting.expect(&format!("{value}; PONG")).await;
    until(async || cluster.holds_no_memory()).await;
}

#[tokio::test(start_paused = true)]
async fn subscribers_get_large_messages_in_order_while_another_client_holds_the_memory() {
    const MESSAGE_BYTES: usize = 900 << 10;
    let cluster = small_cluster();
    let mut subscribers = [(); 20].map(|()| cluster.client(1));
    join_all(subscribers.iter_mut().map(|client| client.check("SUBSCRIBE c", "[subscribe c 1]"))).await;
    let mut slow = cluster.client(1);
    slow.check(&format!("SET b {}", "x".repeat(VALUE_BYTES)), "OK").await;
    slow.send("GET b").await;
    until(async || cluster.world.memory().used(Class::Responses) > 0).await;
    let message = "x".repeat(MESSAGE_BYTES);
    cluster.client(1).check(&format!("PUBLISH c {message}; PUBLISH c last"), "20; 20").await;
    assert!(cluster.world.memory().used(Class::Responses) <= VALUE_BYTES + MESSAGE_BYTES);
    let expected = format!("[message c {message}]; [message c last]");
    join_all(subscribers.iter_mut().map(|client| client.expect(&expected))).await;
    assert_eq!(slow.next().await.len(), VALUE_BYTES, "nobody has waited for the stall timeout");
    until(async || cluster.holds_no_memory()).await;
}

#[tokio::test]
async fn a_repeated_read_is_not_charged_again_and_keeps_its_permissions() {
    let cluster = small_cluster();
    let [mut writer, mut slow] = [(); 2].map(|()| cluster.client(1));
    let mut waiting = cluster.user("a").await;
    writer.check(&format!("SET a {}; SET b{{a}} secret", "x".repeat(VALUE_BYTES)), "OK; OK").await;
    slow.send("GET a").await;
    cluster.until(|state| state.evaluated == 3).await;
    waiting.send("GET a; GET b{a}").await;
    until(async || cluster.world.memory().waiting() == 1).await;
    cluster.world.is_rate_limited.store(true, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(slow.next().await.len(), VALUE_BYTES);
    assert_eq!(waiting.next().await.len(), VALUE_BYTES);
    assert!(waiting.next().await.starts_with("NOPERM"));
    assert_eq!(cluster.world.state.lock().evaluated, 7, "both reads ran twice");
    writer.check("INFO stats", "..keyspace_hits:2\r..").await;
}

/// Admission audits a read and applies the rate limit, so the refusals show that it has run.
#[tokio::test]
async fn every_repeated_read_is_admitted_again_if_its_database_has_become_another_keyspace() {
    let cluster = small_cluster();
    let [mut writer, mut slow, mut waiting] = [(); 3].map(|()| cluster.client(1));
    writer.check(&format!("SET b {}", "x".repeat(VALUE_BYTES)), "OK").await;
    slow.send("GET b").await;
    cluster.until(|state| state.evaluated == 2).await;
    waiting.send("GET b; GET {b}n").await;
    until(async || cluster.world.memory().waiting() == 1).await;
    cluster.until(|state| state.evaluated == 4).await;
    cluster.world.generation.store(1, std::sync::atomic::Ordering::SeqCst);
    cluster.world.is_rate_limited.store(true, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(slow.next().await.len(), VALUE_BYTES);
    waiting.expect("..rate limit..; ..rate limit..").await;
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_is_disconnected_only_while_others_wait() {
    let cluster = small_cluster();
    let [mut stalled, mut other] = [(); 2].map(|()| cluster.client(1));
    stalled.stream.write_all(format!("*2\r\n$4\r\nECHO\r\n${VALUE_BYTES}\r\nx").as_bytes()).await.unwrap();
    sleep(DEADLINE).await;
    other.until_info("connected_clients:2").await;
    other.check(&format!("SET b {}", "x".repeat(VALUE_BYTES)), "OK").await;
    stalled.expect("closed").await;
}

#[tokio::test(start_paused = true)]
async fn the_unread_replies_of_an_unauthenticated_client_take_nothing_from_the_budget() {
    const COMMANDS: usize = 10_000;
    let cluster = small_cluster();
    cluster.world.is_secure.store(true, std::sync::atomic::Ordering::SeqCst);
    let mut client = cluster.client(1);
    client.stream.write_all("PING\r\n".repeat(COMMANDS).as_bytes()).await.unwrap();
    // The paused clock advances only once the connection has nothing left to do.
    sleep(Duration::from_secs(1)).await;
    assert!(cluster.holds_no_memory());
    for _ in 0..COMMANDS {
        assert!(client.next().await.starts_with("NOAUTH"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unread_pipeline_is_disconnected_only_if_its_replies_do_not_fit() {
    let cluster = small_cluster();
    let mut client = cluster.client(1);
    let value = "x".repeat(1000);
    client.check(&format!("SET b {value}"), "OK").await;
    client.send(&["GET b"; 500].join("; ")).await;
    sleep(DEADLINE).await;
    for _ in 0..500 {
        assert_eq!(client.next().await, value);
    }
    let pipeline = "*2\r\n$3\r\nGET\r\n$1\r\nb\r\n".repeat(100_000);
    let sent = timeout(DEADLINE, client.stream.write_all(pipeline.as_bytes())).await;
    assert!(sent.expect("the node closes the connection").is_err());
    until(async || cluster.holds_no_memory()).await;
}
