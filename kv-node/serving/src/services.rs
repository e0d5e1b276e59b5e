//! The gRPC service of the key-value API. Each handler decodes a request, calls the layer below and encodes the
//! response.
//!
//! Not here: request logic (`serve`); listeners and middleware (`listen`, kv-node-listeners).

pub mod kv;
pub mod pipeline;
