//! Maps each request type to its gRPC method and response type, for code that is generic over RPCs.

/// The request message of an RPC.
pub trait Rpc: prost::Message + Clone + 'static {
    /// The method path, such as `/kv.v1.KvService/Get`.
    const PATH: &str;
    /// The response message.
    type Response: prost::Message + Default + 'static;
}

include!(concat!(env!("OUT_DIR"), "/rpc.rs"));
