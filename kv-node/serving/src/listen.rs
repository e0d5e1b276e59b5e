//! Connects the gRPC, Redis and etcd ports to the request path.
//!
//! Not here: the HTTP servers, their middleware and the order of the shutdown (kv-node-listeners).

pub mod etcd;
pub mod redis;
pub mod grpc;
