//! RESP, the protocol of Redis: replies in both of its versions, and as gRPC carries them.
//!
//! Not here: reading what clients send (kv-redis), what a command means (kv-values).

mod decode;
mod encode;
mod message;
mod reply;

pub use decode::{Malformed, decode};
pub use encode::{Protocol, encode_command, encode_push};
pub use reply::{Reply, double_text};
