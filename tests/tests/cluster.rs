//! Membership, replication, placement, clocks, restarts and upgrades.

mod automatic_splits;
mod balance;
mod catch_up;
mod clock_steps;
mod clocks;
mod corrupt_replica;
mod dead_nodes;
mod file_ownership;
mod idle_shards;
mod joining;
mod lost_quorum;
mod membership;
mod memory_node;
mod network_latency;
mod node_crashes;
mod node_identity;
mod panics;
mod readiness;
mod recover_cluster;
mod recover_shard;
mod restart;
mod rolling_upgrade;
mod seed_addresses;
mod splits;
mod upgrade;
