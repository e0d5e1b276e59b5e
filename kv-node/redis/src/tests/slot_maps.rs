//! SCAN, KEYS and DBSIZE on the cluster port cover the slots of a client's map after leaders have moved.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_proto::pb::redis::v1::{RelayRequest, SlotQuery};
use tokio::time::{advance, sleep};

use super::Cluster;
use crate::Port;
use crate::relay::Relay;
use crate::relay::slot_maps::SlotMaps;

const HOUR: Duration = Duration::from_secs(3600);
const LISTINGS: &str = "SCAN 0; KEYS *; DBSIZE";
const ONLY_A: &str = "[0 [a]]; [a]; 1";
const ONLY_B: &str = "[0 [b]]; [b]; 1";
const BOTH: &str = "[0 [b a]]; [b a]; 2";

/// Lets time pass, with a periodic update of the maps before and after it.
async fn pass(time: Duration) {
    sleep(Duration::from_secs(11)).await;
    advance(time).await;
    sleep(Duration::from_secs(11)).await;
}

impl Cluster {
    async fn with_keys() -> Self {
        let cluster = Self::new();
        cluster.frontends.iter().for_each(|frontend| frontend.track_slot_maps());
        cluster.client(1).check("MSET a 1 b 1", "OK").await;
        cluster
    }

    async fn check_cluster_port(&self, node: usize, commands: &str, replies: &str) {
        self.connect(node, Port::Cluster).check(commands, replies).await;
    }

    fn swap_leaders(&self) {
        self.world.has_swapped_leaders.fetch_xor(true, SeqCst);
    }

    fn restart_node_2(&mut self) {
        self.world.has_restarted.store(true, SeqCst);
        self.frontends[1] = self.world.frontend(2);
        self.frontends[1].track_slot_maps();
    }
}

#[tokio::test(start_paused = true)]
async fn a_map_from_another_node_is_covered_until_each_commands_limit() {
    for (command, reply) in [("CLUSTER SLOTS", "[[0 .."), ("CLUSTER SHARDS", "[[slots .."), ("CLUSTER NODES", "0..")] {
        let cluster = Cluster::with_keys().await;
        cluster.check_cluster_port(2, command, reply).await;
        // The map is still current, however old it is.
        pass(25 * HOUR).await;
        cluster.swap_leaders();
        cluster.check_cluster_port(1, LISTINGS, BOTH).await;
        pass(HOUR / 2).await;
        cluster.check_cluster_port(1, LISTINGS, "[0 [b a]]; [b a]; 1").await;
        pass(23 * HOUR).await;
        cluster.check_cluster_port(1, LISTINGS, "[0 [b a]]; [a]; 1").await;
        pass(HOUR).await;
        cluster.check_cluster_port(1, LISTINGS, ONLY_A).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leaders_that_moved_before_any_client_had_a_map_cause_no_duplicates() {
    let cluster = Cluster::with_keys().await;
    cluster.check_cluster_port(1, "CLUSTER INFO", "cluster_state:ok..").await;
    pass(HOUR).await;
    cluster.swap_leaders();
    cluster.check_cluster_port(1, LISTINGS, ONLY_A).await;
    cluster.check_cluster_port(2, LISTINGS, ONLY_B).await;
}

#[tokio::test(start_paused = true)]
async fn a_scan_keeps_its_slots_on_any_connection_and_asks_other_nodes_only_once() {
    let cluster = Cluster::with_keys().await;
    // The slot of f is 3168, and that of b 3300.
    cluster.client(1).check("SET f 1", "OK").await;
    cluster.check_cluster_port(1, "SCAN 0 COUNT 1", "[3300 [f]]").await;
    cluster.swap_leaders();
    let queries = cluster.world.slot_queries.load(SeqCst);
    cluster.check_cluster_port(1, "SCAN 3300", "[0 [b a]]").await;
    assert_eq!(cluster.world.slot_queries.load(SeqCst), queries);

    // Even an expired map's scan finishes its slot.
    pass(25 * HOUR).await;
    cluster.check_cluster_port(1, "SCAN 0; SCAN 3300", "[0 [a]]; [0 [b a]]").await;
}

#[tokio::test(start_paused = true)]
async fn the_maps_of_a_restarted_node_are_covered_while_they_are_current() {
    let mut cluster = Cluster::with_keys().await;
    cluster.restart_node_2();
    cluster.check_cluster_port(2, "SCAN 1", "[0 [b a]]").await;
    cluster.check_cluster_port(1, LISTINGS, BOTH).await;

    let mut cluster = Cluster::with_keys().await;
    cluster.restart_node_2();
    pass(25 * HOUR).await;
    cluster.swap_leaders();
    cluster.check_cluster_port(1, LISTINGS, BOTH).await;
    pass(25 * HOUR).await;
    cluster.check_cluster_port(1, LISTINGS, ONLY_A).await;
}

#[tokio::test(start_paused = true)]
async fn the_maps_of_an_unreachable_node_are_covered_until_it_returns_or_they_are_too_old() {
    let cluster = Cluster::with_keys().await;
    let relay = Arc::new(Relay::new(cluster.world.node(1), cluster.world.tasks.clone()));
    let maps = SlotMaps::new(cluster.world.node(1), relay);
    let slots = async || maps.recent_slots(HOUR).await.iter().map(ExactSizeIterator::len).sum::<usize>();
    for (dead_node, expected) in [(2, 16384), (0, 0), (2, 16384)] {
        cluster.world.dead_node.store(dead_node, SeqCst);
        assert_eq!(slots().await, expected);
    }
    pass(2 * HOUR).await;
    assert_eq!(slots().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_answer_the_query_may_have_assigned_any_slot() {
    let cluster = Cluster::with_keys().await;
    cluster.world.is_older_release.store(true, SeqCst);
    cluster.check_cluster_port(1, LISTINGS, BOTH).await;

    for (last_node_id, is_answered) in [(1, false), (2, true)] {
        let slot_query = Some(SlotQuery { node_id: 1, age_max_ms: 1, last_node_id });
        let response = cluster.frontends[1].handle_relay(RelayRequest { slot_query, ..RelayRequest::default() }).await;
        assert_eq!(response.assigned_slots.is_some(), is_answered);
    }
}
