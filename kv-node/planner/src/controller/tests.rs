//! What placement promises, each as a script of a cluster's life.
//!
//! Not here: what scripts can say (scripts).

use super::scripts::run;

#[test]
fn shards_and_leaders_spread_and_shard_1_grows() {
    run("creation_spreads");
}

#[test]
fn a_move_resumes_from_every_intermediate_state() {
    run("a_move_goes_on_from_every_state");
}

#[test]
fn a_joint_configuration_is_not_a_finished_change_of_voters() {
    run("a_joint_configuration");
}

#[test]
fn a_drain_with_too_few_nodes_is_refused_unless_forced() {
    run("a_drain_with_too_few_nodes");
}

#[test]
fn a_drain_counts_the_replicas_that_a_running_action_leaves() {
    run("a_drain_during_a_move");
}

#[test]
fn two_drains_cannot_count_on_the_same_spare_node() {
    run("two_drains_need_two_targets");
}

#[test]
fn a_removal_that_waits_for_a_majority_does_not_block_the_repair() {
    run("a_removal_without_a_majority");
}

#[test]
fn a_force_covers_its_whole_drain_and_nothing_later() {
    run("a_force_ends_with_its_drain");
}

#[test]
fn a_drained_node_is_emptied_leaders_first() {
    run("a_drained_node_is_emptied");
}

#[test]
fn a_diverged_replica_is_replaced() {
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
fn a_silence_that_does_not_count_replaces_no_node() {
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
fn an_action_onto_a_lost_node_is_rolled_back() {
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
fn leaders_and_replicas_are_rebalanced_only_while_the_cluster_is_stable() {
    run("balance_only_when_calm");
}

#[test]
fn leaders_return_to_preferred_nodes_together_without_waiting_for_a_stuck_one() {
    run("leaders_come_home_together");
}

#[test]
fn a_node_that_keeps_restarting_waits_ever_longer_for_its_leaders() {
    run("a_crash_loop");
}

#[test]
fn a_change_that_would_lose_quorum_is_refused() {
    run("what_would_lose_quorum");
}

#[test]
fn the_feature_level_rises_on_request_once_all_nodes_support_it() {
    run("the_feature_level_rises_once_all_nodes_know_it");
}

#[test]
fn no_zone_has_two_replicas_of_a_shard_while_there_are_enough() {
    run("zones");
}

#[test]
fn shards_follow_zones_assigned_later_and_leaders_follow_the_keyspace_preference() {
    run("zones_are_named_later");
}

#[test]
fn a_node_gets_replicas_in_proportion_to_its_weight() {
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
fn a_fluctuating_load_moves_few_shards() {
    run("load_that_comes_and_goes");
}

#[test]
fn repairs_continue_while_balancing_is_paused() {
    run("balance_pauses");
}

#[test]
fn a_forced_voter_count_stays_until_an_operator_changes_it() {
    run("fewer_voters_are_meant");
}

#[test]
fn a_split_keeps_its_key_across_controller_failovers() {
    run("a_shard_is_cut");
}

#[test]
fn a_shard_that_overloads_a_node_is_split_until_its_parts_can_be_spread() {
    run("a_hot_shard_is_cut");
}

#[test]
fn automatically_split_neighbours_that_stay_small_are_merged() {
    run("small_shards_are_joined");
}

#[test]
fn a_drain_promotes_a_learner_if_no_other_node_is_free() {
    run("a_drain_after_a_cancelled_one");
}

#[test]
fn an_outdated_status_does_not_finish_a_merge() {
    run("a_merge_with_a_lagging_leader");
}

#[test]
fn shards_are_merged_in_pieces_across_controller_failovers() {
    run("shards_are_joined");
}

#[test]
fn oversized_shards_are_split_unless_their_keyspace_disables_it() {
    run("large_shards_are_cut");
}

#[test]
fn a_redis_database_splits_late_until_the_cluster_has_grown() {
    run("a_redis_database_splits_late");
}

#[test]
fn a_busy_redis_database_stays_whole_and_is_reported() {
    run("a_busy_redis_database");
}

#[test]
fn merging_a_redis_database_is_suggested_but_left_to_the_operator() {
    run("redis_merges_are_suggested");
}

#[test]
fn a_restarted_node_is_not_mistaken_for_an_idle_one() {
    run("load_of_a_node_that_starts_again");
}

#[test]
fn a_full_disk_hands_replicas_to_an_empty_one() {
    run("load_of_disks");
}

#[test]
fn the_catalog_has_as_many_voters_as_the_safest_keyspace_and_shrinks_with_the_cluster() {
    run("the_catalog_follows_the_data");
}

#[test]
fn the_catalog_of_nine_nodes_has_five_voters_unless_an_operator_chose_fewer() {
    run("the_catalog_of_a_large_cluster");
}

#[test]
fn the_replicas_of_a_keyspace_change_online() {
    run("replicas_change_online");
}

#[test]
fn a_sick_node_receives_nothing_and_is_replaced_unless_it_recovers() {
    run("a_sick_node");
}

#[test]
fn an_unreachable_node_and_a_slow_copy_stop_only_their_own_shards() {
    run("balance_beside_trouble");
}

#[test]
fn a_keyspace_spreads_although_the_totals_are_even() {
    run("a_keyspace_spreads");
}

#[test]
fn a_small_disk_hands_over_even_the_replicas_that_it_leads() {
    run("a_small_disk");
}

#[test]
fn the_report_names_each_imbalance_that_cannot_be_corrected() {
    run("imbalances");
}

#[test]
fn a_saturated_node_sends_one_copy_for_balance_at_a_time() {
    run("copies_leave_room");
}

#[test]
fn an_operators_move_waits_for_a_target_that_fails_after_catching_up() {
    run("a_move_to_a_node_that_fails_late");
}

#[test]
fn an_automatic_move_gives_up_a_target_whose_disk_fills() {
    run("a_target_whose_disk_fills");
}

#[test]
fn a_reduction_waits_for_a_zone_that_is_down() {
    run("fewer_replicas_with_a_zone_down");
}

#[test]
fn a_change_of_replicas_avoids_a_full_node() {
    run("replicas_change_with_a_full_disk");
}

#[test]
fn a_shard_grows_to_three_voters_while_five_do_not_fit() {
    run("growth_with_too_few_targets");
}

#[test]
fn replicas_leave_a_disk_that_stays_slow_if_that_is_safe() {
    run("a_disk_that_stays_slow");
}
