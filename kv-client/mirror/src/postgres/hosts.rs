//! The hosts of a connection, from libpq's lists `host`, `hostaddr` and `port`.
//!
//! Not here: the order in which they are tried (server).

use std::fmt;
use std::net::IpAddr;

use super::error::{Result, TableError};
use super::parameters::Parameters;

/// Where Debian's servers have their sockets.
const SOCKET_DIRECTORY: &str = "/var/run/postgresql";

const DEFAULT_PORT: u16 = 5432;

/// One server to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    /// A host name, an IP address, or the directory of a Unix socket.
    pub(super) name: String,
    /// From `hostaddr`: connect here instead of resolving the name.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

impl Host {
    /// At least one host.
    pub(super) fn all(parameters: &Parameters) -> Result<Vec<Self>> {
        let list = |name| parameters.get(name).map_or_else(Vec::new, |text| text.split(',').collect::<Vec<_>>());
        let names = list("host");
        let addresses = list("hostaddr");
        let ports = list("port");
        let count = names.len().max(addresses.len()).max(1);
        if ![0, count].contains(&names.len()) || ![0, count].contains(&addresses.len()) {
            let why = format!("{} host names do not match {} hostaddr values", names.len(), addresses.len());
            return Err(TableError::refused(why, "give one hostaddr for each host"));
        }
        if ![0, 1, count].contains(&ports.len()) {
            let why = format!("{} ports do not match {count} hosts", ports.len());
            return Err(TableError::refused(why, "give one port, or one for each host"));
        }
        let host = |index: usize| {
            let port = ports.get(index).or(ports.first());
            let [name, address, port] = [names.get(index), addresses.get(index), port].map(|text| *text.unwrap_or(&""));
            Self::parse(name, address, port)
        };
        (0..count).map(host).collect()
    }

    /// From one entry of each list. An empty entry selects the default.
    fn parse(name: &str, address: &str, port: &str) -> Result<Self> {
        if name.starts_with('@') {
            let why = format!("host {name} is an abstract Unix socket, which is not supported");
            return Err(TableError::refused(why, "use the socket's directory or a TCP address"));
        }
        let name = [name, address].into_iter().find(|text| !text.is_empty()).unwrap_or(SOCKET_DIRECTORY).to_owned();
        let invalid = |_| TableError::refused(format!("invalid hostaddr \"{address}\""), "use an IP address");
        let address = if address.is_empty() { None } else { Some(address.parse().map_err(invalid)?) };
        let port = if port.is_empty() { Some(DEFAULT_PORT) } else { port.trim().parse().ok().filter(|port| *port > 0) };
        // The text is not shown, because in a URL without "@" it is the password.
        let port = port.ok_or_else(|| TableError::refused("invalid port", "use a number from 1 to 65535"))?;
        Ok(Self { name, address, port })
    }

    /// Whether the host is a Unix socket, over which libpq never uses TLS.
    pub(super) fn is_socket(&self) -> bool {
        self.address.is_none() && self.name.starts_with('/')
    }

    /// The addresses to try; a Unix socket has the single address `None`.
    pub(super) async fn resolve(&self) -> std::io::Result<Vec<Option<IpAddr>>> {
        if self.is_socket() || self.address.is_some() {
            return Ok(vec![self.address]);
        }
        let found = tokio::net::lookup_host((self.name.as_str(), self.port)).await?;
        Ok(found.map(|address| Some(address.ip())).collect())
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} port {}", self.name, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(url: &str, variables: &[(&str, &str)]) -> Result<String> {
        let hosts = Host::all(&Parameters::of(url, variables)?)?;
        Ok(hosts.iter().map(Host::to_string).collect::<Vec<_>>().join(", "))
    }

    #[test]
    fn the_lists_of_hosts_addresses_and_ports_are_matched() {
        assert_eq!(hosts("postgres://", &[]).unwrap(), "/var/run/postgresql port 5432");
        assert_eq!(hosts("postgres://db", &[("PGPORT", "6")]).unwrap(), "db port 6");
        assert_eq!(hosts("postgres://:7", &[("PGHOST", "a,b")]).unwrap(), "a port 7, b port 7");
        assert_eq!(hosts("postgres://a:1,b", &[("PGPORT", "6")]).unwrap(), "a port 1, b port 5432");
        assert_eq!(hosts("postgres://?hostaddr=::1", &[]).unwrap(), "::1 port 5432");
        for wrong in ["a,b?hostaddr=::1", "a?port=1,2", "a:0", "a:65536", "?hostaddr=db", "?host=%40db"] {
            assert!(hosts(&format!("postgres://{wrong}"), &[]).is_err(), "{wrong}");
        }
    }
}
