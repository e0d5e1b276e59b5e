//! etcd's JSON gateway: translates the JSON bodies of `POST /v3/...` to and from the framed protobuf of a gRPC call.
//!
//! Both directions follow the schema directly, and build no tree of values. A request's memory is thus proportional to
//! its text, and a large response is translated while it is sent.
//!
//! Not here: headers, deadlines and the protection from web pages (kv-node, `listen::etcd::gateway`).

#[doc(hidden)]
pub mod fuzzing;
mod routes;
mod requests;
mod responses;
mod parser;
mod printer;
mod schema;

pub use requests::to_protobuf;
pub use responses::{JsonResponse, error_body, http_status, to_json};
pub use routes::{is_gateway_path, route};

#[cfg(test)]
mod tests;
