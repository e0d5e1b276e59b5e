//! The REST API and the web console. Both translate HTTP requests into gRPC calls to the local node.
//!
//! Invariants: every read and change is a gRPC call that kvctl could also make, with the credentials of the HTTP
//! request. Permissions, limits and auditing are therefore the same as for gRPC.
//!
//! Not here: sockets and TLS (kv-node, `listen`); the JSON response documents (kv-view).

mod web;
mod console;
mod rest;
mod observer;
mod summary;
mod source;
mod restore_checks;
mod responses;
mod call;
mod barrier;
mod problem;
mod url;

pub use call::{EncodingJob, Node};
pub use kv_net::http::origin::check_origin;
pub use kv_net::http::{ActionAttempt, OriginRefusal, RepeatedRead, UnsentBytes};
pub use observer::Observer;
pub use problem::Problem;
pub use web::Web;
