//! The commands that the frontend answers by itself.

use super::*;

/// A line is `commands => replies`.
async fn dialogue(mut client: Client, lines: &str) {
    for (commands, replies) in lines.trim().lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        client.check(commands, replies).await;
    }
}

#[tokio::test]
async fn a_connection_is_told_of_itself() {
    let lines = "
        HELLO; HELLO 4; HELLO 3 X => [server redis version 7.2.4 proto 2 id 1 mode standalone role master modules []]; NOPROTO..; ERR Syntax..
        PING a; ECHO b; TIME; SELECT 16; SELECT 15 => a; b; [1.. ..]; ERR DB index..; OK
        CLIENT GETNAME; CLIENT SETNAME \u{1}; CLIENT SETNAME n; CLIENT SETINFO lib-name l => nil; ERR Client names..; OK; OK
        CLIENT INFO; CLIENT LIST TYPE pubsub; CLIENT LIST ID 1 => id=1 ..name=n ..db=15 ..lib-name=l ..; ; id=1 ..
        CLIENT MAINT_NOTIFICATIONS on; CLIENT NO-EVICT on; CLIENT HELP => ERR unknown subcommand..; OK; [CLIENT takes..SETNAME..]
        CLIENT REPLY SKIP; INCR a; INCR a; CLIENT REPLY OFF; INCR a; NOSUCH; CLIENT REPLY ON; INCR a => 2; OK; 4
        MULTI; RESET; GET a; CLIENT GETNAME => OK; RESET; nil; nil
        QUIT; PING => OK; closed";
    dialogue(Cluster::new().client(1), lines).await;
}

#[tokio::test]
async fn a_node_tells_of_its_settings_and_figures() {
    let lines = "
        SET a 1; SET b 1 EX 1000; LPOP a; GET; WAIT 2 0; WAITAOF 1 2 0 => OK; OK; WRONGTYPE..; ERR..; 1; [1 1]
        INFO => # Server..redis_version:7.2.4..noeviction..loading:0..connected_slaves:1..errorstat_WRONGTYPE:count=1..cluster_enabled:0..
        INFO commandstats => # Commandstats..cmdstat_lpop:calls=1,..failed_calls=1..cmdstat_set:calls=2,..
        SLOWLOG LEN; SLOWLOG GET 1; SLOWLOG RESET; SLOWLOG GET => 3; [[2 .. [LPOP a] 127.0.0.1:1 ]]; OK; []
        LATENCY LATEST; LATENCY HISTORY command; LATENCY RESET; LATENCY LATEST => [[command ..]]; [[..]]; 1; []
        LATENCY HISTOGRAM set; CONFIG RESETSTAT; LATENCY HISTOGRAM set => [set [calls 2 histogram_usec [.. 2]]]; OK; []
        CONFIG GET APPEND* databases; CONFIG SET save x => [appendfsync always appendonly yes databases 16]; ERR CONFIG SET failed..
        CONFIG SET notify-keyspace-events Q; CONFIG SET notify-keyspace-events Exg; CONFIG GET notify* => ERR..; OK; [notify-keyspace-events gxE]
        ROLE; SAVE; BGSAVE; LASTSAVE; CLUSTER SLOTS => [master 0 []]; OK; Background..; 1..; ERR This instance has cluster support disabled
        ACL WHOAMI; ACL SETUSER x; ACL CAT; ACL CAT blocking => default; ERR ..kvctl user..; [admin ..]; [..blpop..]";
    let cluster = Cluster::new();
    dialogue(cluster.client(1), lines).await;
    until(async || cluster.client(1).ask("INFO keyspace").await.contains("db0:keys=2,expires=1,avg_ttl=")).await;
}

#[tokio::test]
async fn commands_are_described_as_clients_need_it() {
    let lines = "
        COMMAND INFO get nosuch => [[get 2 [readonly] 1 1 1 [@read @string] [] [[flags [RO access] begin_search..]] []] nil]
        COMMAND INFO mset eval xinfo => [[mset -3 [write] 1 -1 2 ..[eval -3 [noscript movablekeys] 0 0 0 ..keynum..[xinfo -2 ..[xinfo|stream -3 [readonly] 2 2 1 ..
        COMMAND; COMMAND LIST FILTERBY PATTERN hell* => [[acl -2 ..[command -1 ..; [hello]
        COMMAND GETKEYS EVAL s 2 a b c; COMMAND GETKEYS PING; COMMAND GETKEYS GET => [a b]; ERR The command has no key..; ERR Invalid number..
        COMMAND DOCS del => [del [summary .. arguments [[name key type key key_spec_index 0 flags [multiple]]]]]
        COMMAND DOCS mset => [mset [..arguments [[name key-value type block flags [multiple] arguments [[name key ..] [name value type string]]]]]]
        COMMAND DOCS set => [set [..type oneof flags [optional] arguments [[name nx type pure-token token NX]..[name seconds type string token EX]..";
    dialogue(Cluster::new().client(1), lines).await;
}

#[tokio::test]
async fn the_cluster_port_sends_clients_to_leaders_and_tells_of_its_own_slots() {
    let lines = "
        CLUSTER SLOTS => [[0 8191 [127.0.0.1 21043 0000000000000000000000000000000000000001 []]] [8192 16383 [127.0.0.1 21044 ..2 []]]]
        CLUSTER NODES => 0..1 127.0.0.1:21043@0 myself,master - 0 0 1 connected 0-8191..2 127.0.0.1:21044@0 master ..8192-16383..
        CLUSTER INFO; CLUSTER SHARDS; CLUSTER KEYSLOT a => cluster_state:ok..size:2..; [[slots [0 8191] nodes [[id ..; 15495
        SELECT 1; GET a; MSET b 1 a 2; INFO cluster => ERR SELECT..; MOVED 15495 127.0.0.1:21044; OK; ..cluster_enabled:1..
        KEYS *; SCAN 0; DBSIZE; READONLY; GET a; DEL a => [b]; [0 [b]]; 1; OK; 2; MOVED..";
    let cluster = Cluster::new();
    dialogue(cluster.connect(1, Port::Cluster), lines).await;
    dialogue(cluster.connect(2, Port::Cluster), "KEYS *; SCAN 0; DBSIZE => [a]; [0 [a]]; 1").await;
}

#[tokio::test]
async fn every_command_of_the_door_answers_whatever_its_arguments() {
    let cluster = Cluster::new();
    for command in crate::commands::all().iter().filter(|command| !command.is_evaluated) {
        for (port, word) in [(Port::Ordinary, "x"), (Port::Cluster, "-9223372036854775808"), (Port::Cluster, "0")] {
            for count in 0..4 {
                let line = command.spec.name.replace('|', " ") + &format!(" {word}").repeat(count);
                assert_ne!(cluster.connect(1, port).ask(&line).await, "closed", "{line}");
            }
        }
    }
}
