//! Gives the fuzz targets in tests/fuzz access to the private parsers of connection settings. Unlike `Server::read`,
//! these functions open no file that the URL names.

use super::hosts::Host;
use super::parameters::Parameters;
use super::server;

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
