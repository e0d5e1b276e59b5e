//! Connections to nodes: one per address, shared by all requests, each with one pipelined gRPC stream.
//!
//! Invariants:
//! - a call ends by its request's deadline, whatever the node does;
//! - without a response, a write counts as not applied only if it was never handed to the network;
//! - a dead node costs one connect timeout; then its circuit breaker fails calls at once, and probes in the background.
//!
//! Not here: choosing a node (`choice`) and retrying (`retry`).

mod watch_streams;
mod watch_inboxes;
mod pool;

mod pipeline;
mod options;
mod cancellations;
mod pending;
mod write_window;

pub(crate) mod timeouts;
mod calls;
mod compression;
pub(crate) mod circuit;
mod authorizer;
mod credentials;
mod token_source;
mod token;
mod error;

pub use calls::{pipeline_call, pipeline_reply};
pub use credentials::Credentials;
pub(crate) use credentials::REAUTHENTICATIONS_MAX;
pub use error::{CallError, CallFailure, ConnectionError};
pub use options::ConnectionOptions;
pub(crate) use pending::{CallDeadline, LeaderCheck};
#[doc(hidden)] // Public for kv-node.
pub use pool::ConnectionId;
pub(crate) use pool::{FAST_CONNECT_TIMEOUT, Reachability};
pub use pool::{NodeConnection, NodePool, is_here};
#[doc(hidden)] // Public for the conformance test driver.
pub use token::USER_CHANGED;
pub(crate) use token::{Token, user_changed};
pub(crate) use watch_streams::{Subscription, WatchStreams, WatchTarget};
