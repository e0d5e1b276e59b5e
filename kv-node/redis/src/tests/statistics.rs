//! The counters and latencies of INFO.

use kv_proto::errors::ServiceError;

use super::*;

#[tokio::test]
async fn lookups_count_on_the_clients_node_whichever_way_a_command_runs() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("SET a 1; XADD s 1-1 f v; GET a; MGET a b", "OK; 1-1; 1; [1 nil]").await;
    client.check("MULTI; GET b; EXEC", "OK; QUEUED; [nil]").await;
    client.check("MULTI; GET b; CLIENT ID; EXEC", "OK; QUEUED; QUEUED; [nil 1]").await;
    client.send("XREAD BLOCK 0 STREAMS s 1-1").await;
    cluster.client(1).until_info("blocked_clients:1").await;
    let mut other = cluster.client(2);
    other.check("XADD s 2-1 f v", "2-1").await;
    client.expect("[[s ..2-1..").await;
    // Counting the keys reads their TTLs.
    until(async || client.ask("INFO keyspace").await.contains("db0:keys=2")).await;
    client.check("INFO stats", "..keyspace_hits:3\r\nkeyspace_misses:3\r..").await;
    other.check("INFO stats", "..keyspace_hits:0\r\nkeyspace_misses:0\r..").await;
}

#[tokio::test(start_paused = true)]
async fn a_database_that_cannot_be_counted_keeps_its_previous_size() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    client.check("MSET a 1 b 1", "OK").await;
    until(async || client.ask("INFO keyspace").await.contains("db0:keys=2")).await;
    cluster.world.state.lock().failure = Some(ServiceError::invalid("request", "fails in this test"));
    // The cached counts expire.
    sleep(Duration::from_secs(11)).await;
    client.check("INFO keyspace", "..db0:keys=2,..").await;
    assert!(cluster.world.state.lock().failure.is_none(), "no count was attempted");
}

#[tokio::test]
async fn only_commands_with_a_measured_latency_have_percentiles() {
    let mut client = Cluster::new().client(1);
    client.check("PING; BLPOP a 0.001; MULTI; GET a; EXEC", "PONG; nil; OK; QUEUED; [nil]").await;
    let latencies = client.ask("INFO latencystats").await;
    let names: Vec<_> = latencies.lines().filter_map(|line| Some(line.split_once(":p50=")?.0)).collect();
    assert_eq!(names, ["latency_percentiles_usec_exec"]);
    client.check("INFO commandstats", "..blpop:calls=1,..get:calls=1,..ping:calls=1,..").await;
}

#[tokio::test]
async fn resetting_the_statistics_clears_every_counter() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    cluster.frontends[0].count_rejected_connection();
    cluster.frontends[0].count_expired_keys(5);
    client.check("SET a 1; MGET a b; MULTI; LPOP a; EXEC", "OK; [1 nil]; OK; QUEUED; [WRONGTYPE..]").await;
    let counters = "..rejected_connections:1\r\nexpired_keys:5\r..hits:1\r..misses:1\r..total_error_replies:1\r..";
    client.check("INFO stats; INFO errorstats", &format!("{counters}; ..WRONGTYPE:count=1..")).await;
    client.check("CONFIG RESETSTAT", "OK").await;
    let info = client.ask("INFO stats errorstats latencystats").await;
    let fields = info.lines().filter_map(|line| line.split_once(':'));
    let counted = fields.filter(|(name, value)| *value != "0" && !name.starts_with("instantaneous"));
    // What remains is the reply to RESETSTAT and the request for INFO.
    let expected = "total_commands_processed total_net_input_bytes total_net_output_bytes total_reads_processed \
                    total_writes_processed latency_percentiles_usec_config|resetstat";
    assert_eq!(counted.map(|(name, _)| name).collect::<Vec<_>>().join(" "), expected);
}
