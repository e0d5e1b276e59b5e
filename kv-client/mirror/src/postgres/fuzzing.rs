//! Gives the fuzz targets in tests/fuzz access to the private parsers of connection settings, certificates and rows.
//! Unlike `Server::read`, these functions open no file that a URL names.

use bytes::Bytes;

use super::hosts::Host;
use super::parameters::Parameters;
pub use super::tls::fuzzing::{Presented, end_point_hash};
use super::{reader, row, server};

/// Returns the names and ports of a URL's hosts. Service files are read only from `directory`.
pub fn hosts(url: &str, directory: &str) -> Option<Vec<(String, u16)>> {
    let variable = |name: &str| matches!(name, "HOME" | "PGSYSCONFDIR").then(|| directory.to_owned());
    let hosts = Host::all(&Parameters::read(url, variable).ok()?).ok()?;
    Some(hosts.into_iter().map(|host| (host.name, host.port)).collect())
}

/// Looks up a host, port, database and user in the text of a password file.
pub fn password(text: &str, connection: [&str; 4]) -> Option<String> {
    server::password(text, connection)
}

/// Returns the text that a mirror stores for a key.
pub fn key_text(key: &[u8]) -> Option<String> {
    row::key_text(key).map(Into::into)
}

/// Returns the key that an import reads from that text.
pub fn decode_key(text: &[u8]) -> Bytes {
    reader::decode_key(Bytes::copy_from_slice(text))
}

/// Returns JSON as an import compacts it, or `None` if a mirror would not store it as `jsonb`.
pub fn reimported_json(json: &str) -> Option<Bytes> {
    row::is_jsonb(json).then(|| reader::compact_json(json.as_bytes()))
}
