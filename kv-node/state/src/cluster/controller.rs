//! The placement controller's I/O: polls the nodes, and executes each round's plan.
//!
//! Not here: planning, and the controller's invariants ([`kv_node_planner::controller`]).

pub mod run;
mod round;
mod observer;
mod reports;
mod tasks;
mod executor;
