//! The placement controller: a reconciliation loop, like a Kubernetes controller, that repairs, balances, splits and
//! merges shards. It runs on the node that leads shard 1, which stores the catalog (the cluster metadata).
//!
//! Each round reads the catalog, polls every node's status, makes a plan and executes it. All progress is stored in the
//! catalog, so the next leader of shard 1 resumes every action.
//!
//! Invariants:
//! - planning does no I/O, and each step is conditional on the records and the shard epoch that it was planned from;
//! - a Raft group's membership changes one safe step at a time: add a learner, catch up, joint consensus, remove;
//! - a replica is removed from the catalog, and thus destroyed, only after its group has committed its removal.
//!
//! Not here: validating admin requests (`edits`); the loop itself, and creating and destroying replicas on a node
//! (kv-node-state, `cluster`).

pub mod plan;
pub mod outlook;
mod balance;
mod repair;
mod surplus;
mod copies;
mod resize;
pub mod retention;
mod redis;
mod starts;
mod split_size;
mod recovered;
mod deletion;
pub mod actions;
pub mod load;
pub mod merge;
pub mod split;
mod cluster_state;
mod levels;
pub mod step;
pub mod restarts;
pub mod committed;
pub mod observed;
pub mod downtime;

#[cfg(test)]
mod tests;

#[cfg(test)]
mod size_tests;

#[cfg(test)]
mod copy_tests;

#[cfg(test)]
mod scripts;

#[cfg(test)]
mod simulation;

#[cfg(test)]
mod world;

#[cfg(test)]
mod costs;
