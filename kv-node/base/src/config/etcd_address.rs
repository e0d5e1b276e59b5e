//! The entries of the setting `etcd_listen`.

use std::fmt;
use std::net::SocketAddr;

use kv_proto::limits::NAME_BYTES_MAX;

use super::units::{list, socket};

/// An address at which a keyspace is served to etcd clients, written as `ADDRESS[=KEYSPACE]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdAddress {
    /// The address to listen on.
    pub address: SocketAddr,
    /// The keyspace's name. Without one, the address serves each user's own keyspace.
    pub keyspace: Option<String>,
}

impl EtcdAddress {
    /// Returns the host and port that clients dial, given the node's advertised gRPC address.
    pub fn advertised(&self, grpc: &str) -> String {
        match grpc.rsplit_once(':').filter(|_| self.address.ip().is_unspecified()) {
            Some((host, _)) => format!("{host}:{}", self.address.port()),
            None => self.address.to_string(),
        }
    }
}

impl fmt::Display for EtcdAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, keyspace } = self;
        if let Some(keyspace) = keyspace { write!(f, "{address}={keyspace}") } else { write!(f, "{address}") }
    }
}

/// Parses entries that are separated by commas.
pub fn parse(text: &str) -> Result<Vec<EtcdAddress>, String> {
    let parse_entry = |entry: &String| {
        let Some((address, keyspace)) = entry.split_once('=') else {
            return Ok(EtcdAddress { address: socket::parse(entry)?, keyspace: None });
        };
        let keyspace = keyspace.trim().to_owned();
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        if !(1..=NAME_BYTES_MAX).contains(&keyspace.len()) || !keyspace.bytes().all(is_allowed) {
            return Err(format!("{keyspace:?} is not a keyspace name, as in 127.0.0.1:2379=events"));
        }
        Ok(EtcdAddress { address: socket::parse(address)?, keyspace: Some(keyspace) })
    };
    list::parse(text)?.iter().map(parse_entry).collect()
}

pub(super) fn show(value: &[EtcdAddress]) -> String {
    list::show(&value.iter().map(ToString::to_string).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_name_its_keyspace() {
        let addresses = parse("10.0.0.1:2379, [::]:2380=events").unwrap();
        assert_eq!([addresses[0].keyspace.as_deref(), addresses[1].keyspace.as_deref()], [None, Some("events")]);
        assert_eq!(show(&parse("10.0.0.1:2379=etcd").unwrap()), "10.0.0.1:2379=etcd");
        assert_eq!(show(&addresses), "10.0.0.1:2379,[::]:2380=events");
        assert_eq!(addresses[0].advertised("kv-0:7001"), "10.0.0.1:2379");
        assert_eq!(addresses[1].advertised("kv-0:7001"), "kv-0:2380");
        for invalid in ["10.0.0.1:2379=", "10.0.0.1:2379=Events", "=events", "localhost:2379"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
