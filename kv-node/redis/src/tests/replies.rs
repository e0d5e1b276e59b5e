//! The commands that the frontend answers by itself.

use std::sync::atomic::Ordering::SeqCst;

use super::*;

/// A line is `commands => replies`.
async fn dialogue(mut client: Client, lines: &str) {
    for (commands, replies) in lines.trim().lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        client.check(commands, replies).await;
    }
}

#[tokio::test]
async fn a_connection_can_query_its_own_state() {
    let lines = "
        HELLO; HELLO 4; HELLO 3 X => [server redis version 7.4.0 proto 2 id 1 mode standalone role master modules []]; NOPROTO..; ERR Syntax..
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
async fn a_node_reports_its_settings_and_statistics() {
    let lines = "
        SET a 1; SET b 1 EX 1000; LPOP a; GET; WAIT 2 0; WAITAOF 1 2 0 => OK; OK; WRONGTYPE..; ERR..; 1; [1 1]
        INFO => # Server..redis_version:7.4.0..noeviction..loading:0..connected_slaves:1..errorstat_WRONGTYPE:count=1..cluster_enabled:0..
        INFO commandstats => # Commandstats..cmdstat_lpop:calls=1,..failed_calls=1..cmdstat_set:calls=2,..
        SLOWLOG LEN; SLOWLOG GET 1; SLOWLOG RESET; SLOWLOG GET => 3; [[2 .. [LPOP a] 127.0.0.1:1 ]]; OK; []
        LATENCY LATEST; LATENCY HISTORY command; LATENCY RESET; LATENCY LATEST => [[command ..]]; [[..]]; 1; []
        LATENCY HISTOGRAM set; CONFIG RESETSTAT; LATENCY HISTOGRAM set => [set [calls 2 histogram_usec [.. 2]]]; OK; []
        CONFIG GET APPEND* databases; CONFIG SET save x => [appendfsync always appendonly yes databases 16]; ERR CONFIG SET failed..
        CONFIG SET notify-keyspace-events Q; CONFIG SET notify-keyspace-events Exg; CONFIG GET notify* => ERR..; OK; [notify-keyspace-events gxE]
        ROLE; SAVE; BGSAVE; LASTSAVE; CLUSTER SLOTS => [master 0 []]; OK; Background..; 1..; ERR This instance has cluster support disabled
        MODULE LIST; MODULE LOAD x; BGSAVE CANCEL => []; ERR modules are not supported..; ERR Background saving is currently not..
        ACL WHOAMI; ACL SETUSER x; ACL CAT; ACL CAT blocking => default; ERR ..kvctl user..; [admin ..]; [..blpop..]";
    let cluster = Cluster::new();
    dialogue(cluster.client(1), lines).await;
    until(async || cluster.client(1).ask("INFO keyspace").await.contains("db0:keys=2,expires=1,avg_ttl=")).await;
}

#[tokio::test]
async fn commands_are_described_as_clients_need_it() {
    let lines = "
        COMMAND INFO get nosuch => [[get 2 [readonly] 1 1 1 [@read @string] [] [[flags [RO access] begin_search..]] []] nil]
        COMMAND INFO mset eval xinfo => [[mset -3 [write denyoom] 1 -1 2 ..[eval -3 [noscript movablekeys] 0 0 0 ..keynum..[xinfo -2 ..[xinfo|stream -3 [readonly] 2 2 1 ..
        COMMAND; COMMAND LIST FILTERBY PATTERN hell* => [[acl -2 ..[command -1 ..; [hello]
        COMMAND GETKEYS EVAL s 2 a b c; COMMAND GETKEYS PING; COMMAND GETKEYS GET => [a b]; ERR The command has no key..; ERR Invalid number..
        COMMAND DOCS del => [del [summary .. arguments [[name key type key key_spec_index 0 flags [multiple]]]]]
        COMMAND DOCS mset => [mset [..arguments [[name key-value type block flags [multiple] arguments [[name key ..] [name value type string]]]]]]
        COMMAND DOCS set => [set [..type oneof flags [optional] arguments [[name nx type pure-token token NX]..[name seconds type string token EX]..";
    dialogue(Cluster::new().client(1), lines).await;
}

#[tokio::test]
async fn the_cluster_port_redirects_clients_to_leaders_and_reports_its_own_slots() {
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
async fn every_server_command_replies_to_any_arguments() {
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

#[tokio::test]
async fn counts_on_the_cluster_port_add_up() {
    let cluster = Cluster::new();
    let mut subscriber = cluster.client(1);
    subscriber.check("MSET a 1 {a}2 1 b 1; SELECT 1; SET b 1", "OK; OK; OK").await;
    subscriber.check("SUBSCRIBE c; PSUBSCRIBE p; SSUBSCRIBE s", "[subscribe ..; [psubscribe ..; [ssubscribe ..").await;
    for (node, counts) in [(1, "[c 1]; 1; [s 1]; [c]"), (2, "[c 0]; 0; [s 0]; []")] {
        let mut client = cluster.connect(node, Port::Cluster);
        client.check("PUBSUB NUMSUB c; PUBSUB NUMPAT; PUBSUB SHARDNUMSUB s; PUBSUB CHANNELS", counts).await;
        let keyspace = format!("# Keyspace\r\ndb0:keys={node},expires=0,avg_ttl=0\r\n");
        until(async || client.ask("INFO keyspace").await == keyspace).await;
        client.check("MEMORY STATS", &format!("[peak.allocated .. keys.count {node} ..")).await;
    }
}

#[tokio::test]
async fn the_keys_of_a_slot_are_counted_and_listed() {
    let cluster = Cluster::new();
    let pairs: String = (0..2500).map(|number| format!(" {{a}}{number} 1")).collect();
    cluster.client(1).check(&format!("MSET b 1 x 1{pairs}"), "OK").await;
    let lines = "
        CLUSTER COUNTKEYSINSLOT 15495; CLUSTER COUNTKEYSINSLOT 0; CLUSTER COUNTKEYSINSLOT 16384 => 2500; 0; ERR Invalid slot
        CLUSTER GETKEYSINSLOT 3300 9; CLUSTER GETKEYSINSLOT 3300 0; CLUSTER GETKEYSINSLOT 1 -1 => [b]; []; ERR Invalid slot..
        DBSIZE => 2501";
    dialogue(cluster.connect(2, Port::Cluster), lines).await;
    let keys = cluster.connect(1, Port::Cluster).ask("CLUSTER GETKEYSINSLOT 15495 2000").await;
    assert_eq!(keys.split(' ').collect::<std::collections::BTreeSet<_>>().len(), 2000);
}

#[tokio::test]
async fn a_node_names_a_peer_to_sentinel_clients_or_itself_while_it_is_ready() {
    let cluster = Cluster::new();
    let mut client = cluster.client(1);
    let commands = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster; SENTINEL MASTERS; SENTINEL CKQUORUM mymaster";
    client.check(commands, "[127.0.0.1 2]; [[name mymaster ip 127.0.0.1 port 2 .. flags master ..]]; OK").await;
    cluster.world.dead_node.store(2, SeqCst);
    client.check(commands, "[127.0.0.1 1]; [[name mymaster ip 127.0.0.1 port 1 .. flags master ..]]; OK").await;
    client.check("SENTINEL REPLICAS mymaster; SENTINEL MASTER other", "[]; ERR ..redis_sentinel_names").await;
    cluster.world.is_silent.store(true, SeqCst);
    client.check(commands, "nil; [[.. flags s_down,master ..]]; NOQUORUM ..").await;
}

#[tokio::test]
async fn users_are_listed_as_acl_rules() {
    let cluster = Cluster::new();
    cluster.client(1).check("ACL USERS; ACL LIST", "[default]; [user default on nopass ~* &* +@all]").await;
    cluster.world.is_secure.store(true, SeqCst);
    let rules = cluster.user("root").await.ask("ACL LIST").await;
    assert_eq!(rules, r"[user a on ~a* %R~b\x20\** %W~c* &* +@all -@admin]");
}
