//! RESP, the Redis wire protocol: a reply type with encodings for RESP2, RESP3 and protobuf.
//!
//! Not here: parsing client requests (kv-redis); command semantics (kv-values).

mod decode;
mod encode;
mod error_codes;
mod message;
mod read_only;
mod reply;
mod version;

pub use decode::{Malformed, decode};
pub use encode::{Protocol, encode_command, encode_push, encode_push_head};
pub use error_codes::{error_code, is_temporary_error};
pub use read_only::is_read_only;
pub use reply::{Reply, double_text};
pub use version::RedisVersion;
