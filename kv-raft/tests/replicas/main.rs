//! Replicas of a shard on several nodes in one process, with real gRPC and real directories. The tests share one
//! binary, because each binary compiles the consensus code again.

#![allow(clippy::indexing_slicing, clippy::unwrap_used)]

mod catch_up;
mod checks;
mod cluster;
mod disk_space;
mod failover;
mod handover;
mod partition;
mod quorum;
mod refusals;
mod reshaping;
mod support;
