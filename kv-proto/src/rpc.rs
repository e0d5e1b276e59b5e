//! Which call a request belongs to, for code that makes any of them in one way.

/// The request of a call of the schema.
pub trait Rpc: prost::Message + Clone + 'static {
    /// As in `/kv.v1.KvService/Get`.
    const PATH: &str;
    /// What it is answered with.
    type Response: prost::Message + Default + 'static;
}

include!(concat!(env!("OUT_DIR"), "/rpc.rs"));
