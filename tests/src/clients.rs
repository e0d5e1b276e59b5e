//! Clients that tests use besides kv-client's data API: the admin service, kvctl, Python and plain gRPC.

pub mod admin;
pub mod caller;
pub mod language;
pub mod kvctl;
pub mod python;
pub mod raw;
pub mod schema;
pub mod secured;
pub mod bare;
