//! What placement promises, each as a script of a cluster's life.
//!
//! Not here: what scripts can say (scripts).

use super::scripts::run;

#[test]
fn shards_and_leaders_spread_and_shard_1_grows() {
    run("creation_spreads");
}

#[test]
fn a_move_goes_on_from_every_intermediate_state() {
    run("a_move_goes_on_from_every_state");
}

#[test]
fn a_drain_with_too_few_nodes_is_refused_unless_forced() {
    run("a_drain_with_too_few_nodes");
}

#[test]
fn a_drained_node_is_emptied_leaders_first() {
    run("a_drained_node_is_emptied");
}

#[test]
fn a_replica_whose_content_is_wrong_is_replaced() {
    run("a_wrong_replica_is_replaced");
}

#[test]
fn a_lost_node_is_replaced() {
    run("a_lost_node_is_replaced");
}

#[test]
fn a_node_that_is_silent_for_too_long_is_replaced_and_may_come_back() {
    run("a_silent_node_is_replaced");
}

#[test]
fn a_silence_that_does_not_count_replaces_nobody() {
    run("a_silence_that_does_not_count");
}

#[test]
fn silent_nodes_are_not_replaced_where_a_majority_would_be_at_risk() {
    run("a_silence_of_too_many");
}

#[test]
fn a_silent_node_is_not_replaced_onto_a_disk_that_this_might_fill() {
    run("a_silent_node_and_a_full_disk");
}

#[test]
fn an_action_onto_a_node_that_is_gone_takes_itself_back() {
    run("an_action_onto_a_node_that_is_gone");
}

#[test]
fn no_step_is_taken_at_a_stale_epoch() {
    run("no_step_at_a_stale_epoch");
}

#[test]
fn a_cancelled_action_leaves_the_catalog_and_the_group_agreeing() {
    run("a_cancelled_action");
}

#[test]
fn leaders_come_home_and_replicas_even_out_only_when_calm() {
    run("balance_only_when_calm");
}

#[test]
fn leaders_come_home_together_and_do_not_wait_for_one_that_cannot() {
    run("leaders_come_home_together");
}

#[test]
fn what_would_lose_quorum_is_refused() {
    run("what_would_lose_quorum");
}

#[test]
fn the_feature_level_rises_once_all_nodes_know_it_and_a_person_asks() {
    run("the_feature_level_rises_once_all_nodes_know_it");
}

#[test]
fn no_zone_has_two_replicas_of_a_shard_while_there_are_enough() {
    run("zones");
}

#[test]
fn shards_follow_zones_that_are_named_later_and_leaders_go_where_their_keyspace_wants_them() {
    run("zones_are_named_later");
}

#[test]
fn a_node_takes_as_much_as_it_weighs() {
    run("weights");
}

#[test]
fn busy_nodes_hand_leaders_and_then_replicas_to_others() {
    run("load_spreads");
}

#[test]
fn an_even_load_and_one_hot_shard_move_nothing() {
    run("load_that_moves_nothing");
}

#[test]
fn a_load_that_comes_and_goes_moves_few_shards() {
    run("load_that_comes_and_goes");
}

#[test]
fn balance_pauses_and_repairs_go_on() {
    run("balance_pauses");
}

#[test]
fn what_a_person_forced_stays_until_a_person_wants_something_else() {
    run("fewer_voters_are_meant");
}

#[test]
fn a_shard_is_cut_where_the_action_says_whoever_leads_the_controller() {
    run("a_shard_is_cut");
}

#[test]
fn a_shard_that_keeps_a_node_busy_is_cut_until_its_halves_can_be_spread() {
    run("a_hot_shard_is_cut");
}

#[test]
fn neighbours_that_the_cluster_cut_and_that_stay_small_are_joined() {
    run("small_shards_are_joined");
}

#[test]
fn shards_are_joined_piece_by_piece_whoever_leads_the_controller() {
    run("shards_are_joined");
}

#[test]
fn shards_that_hold_too_much_are_cut_unless_their_keyspace_says_no() {
    run("large_shards_are_cut");
}

#[test]
fn a_node_that_starts_again_is_not_taken_for_an_idle_one() {
    run("load_of_a_node_that_starts_again");
}

#[test]
fn a_full_disk_hands_replicas_to_an_empty_one() {
    run("load_of_disks");
}
