//! The ways in which tests call a node besides kv-client's data API: administration, kvctl, Python and plain gRPC.

pub mod admin;
pub mod kvctl;
pub mod python;
pub mod raw;
pub mod secured;
pub mod bare;
