//! Replicas of a shard on several nodes in one process, over real gRPC and real folders. One program, since consensus is compiled
//! for each anew.

#![allow(clippy::indexing_slicing, clippy::unwrap_used)]

mod catch_up;
mod checks;
mod cluster;
mod handover;
mod partition;
mod quorum;
mod refusals;
mod support;
