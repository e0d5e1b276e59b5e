//! The filters of CLIENT LIST and CLIENT KILL.

use super::*;

/// Returns the IDs that CLIENT LIST reports.
async fn listed(client: &mut Client, filters: &str) -> String {
    let lines = client.ask(&format!("CLIENT LIST {filters}")).await;
    lines.lines().map(|line| line.split([' ', '=']).nth(1).unwrap()).collect::<Vec<_>>().join(" ")
}

/// Returns the connections with the IDs 1 to 3.
async fn three_clients(cluster: &Cluster) -> [Client; 3] {
    let mut caller = cluster.client(1);
    caller.check("CLIENT ID", "1").await;
    let mut worker = cluster.client(1);
    worker.check("CLIENT SETNAME w; CLIENT SETINFO LIB-NAME l; CLIENT SETINFO LIB-VER 7", "OK; OK; OK").await;
    worker.check("SELECT 2; CLIENT CAPA other redirect; CLIENT INFO", "OK; OK; id=2 .. flags=N capa=r db=2 ..").await;
    let mut subscriber = cluster.client(1);
    subscriber.check("CLIENT CAPA other; SUBSCRIBE news", "OK; [subscribe news 1]").await;
    [caller, worker, subscriber]
}

#[tokio::test]
async fn each_filter_and_its_negation_select_complementary_connections() {
    let cluster = Cluster::new();
    let [mut caller, _worker, _subscriber] = three_clients(&cluster).await;
    for (filter, selected, others) in [
        ("ID 3 1 9", "1 3", "2"),
        ("type pubsub", "3", "1 2"),
        ("TYPE primary", "", "1 2 3"),
        ("USER default", "1 2 3", ""),
        ("ADDR 127.0.0.1:1", "1 2 3", ""),
        ("LADDR 127.0.0.1:2", "", "1 2 3"),
        ("IP 127.0.0.1", "1 2 3", ""),
        ("NAME w", "2", "1 3"),
        ("NAME ", "", "1 2 3"),
        ("LIB-NAME l", "2", "1 3"),
        ("LIB-VER 7", "2", "1 3"),
        ("DB 0", "1 3", "2"),
        ("FLAGS N", "1 2", "3"),
        ("FLAGS Pb", "", "1 2 3"),
        ("CAPA r", "2", "1 3"),
    ] {
        assert_eq!(listed(&mut caller, filter).await, selected, "{filter}");
        assert_eq!(listed(&mut caller, &format!("NOT-{filter}")).await, others, "NOT-{filter}");
    }
    for (filters, selected) in
        [("ID 1 ID 2 3 DB 0", "1 3"), ("DB 0 DB 2", "2"), ("SKIPME yes", "2 3"), ("MAXAGE 9999", ""), ("IDLE 9999", "")]
    {
        assert_eq!(listed(&mut caller, filters).await, selected, "{filters}");
    }
    until(async || listed(&mut caller, "MAXAGE 1 IDLE 1").await == "2 3").await;
}

#[tokio::test]
async fn an_invalid_filter_closes_nothing_and_the_caller_is_skipped_by_default() {
    let cluster = Cluster::new();
    let [mut caller, mut worker, mut subscriber] = three_clients(&cluster).await;
    for (filter, refusal) in [
        ("ID 2 0", "ERR client-id should be greater than 0"),
        ("MAXAGE 0", "ERR maxage should be greater than 0"),
        ("IDLE x", "ERR idle is not an integer or out of range"),
        ("NOT-DB 16", "ERR NOT-DB number should be between 0 and 15"),
        ("NOT-FLAGS q", "ERR Unknown flags found in the NOT-FLAGS filter: q"),
        ("CAPA x", "ERR Unknown capa found in the provided filter: x"),
        ("NOT-IDLE 1", "ERR syntax error"),
        ("SKIPME maybe", "ERR syntax error"),
        ("NAME", "ERR syntax error"),
    ] {
        caller.check(&format!("CLIENT KILL TYPE normal {filter}"), refusal).await;
    }
    caller.check("CLIENT KILL 127.0.0.1:2; CLIENT KILL ID 1 2 3 NOT-NAME w", "ERR No such client; 1").await;
    subscriber.expect("closed").await;
    worker.check("CLIENT KILL DB 2 SKIPME no", "1; closed").await;
}
