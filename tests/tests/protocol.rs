//! Connections, input validation, compression, overload and relaying on the client ports.

mod advertised_addresses;
mod bad_input;
mod connections;
mod extreme_numbers;
mod generated_clients;
mod open_files;
mod overload;
pub(crate) mod relays;
mod request_compression;
mod wire_compression;
