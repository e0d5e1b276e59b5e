//! The addresses and messages that Sentinel clients receive, in the format of Redis Sentinel.

use std::fmt;
use std::net::SocketAddr;

const SUBJECTIVELY_DOWN: &str = "+sdown";
const OBJECTIVELY_DOWN: &str = "+odown";
const SWITCH: &str = "+switch-master";
const NEW_SENTINEL: &str = "+sentinel";

/// The channels on which nodes publish.
pub(super) const CHANNELS: [&str; 4] = [SWITCH, SUBJECTIVELY_DOWN, OBJECTIVELY_DOWN, NEW_SENTINEL];

/// Stands for the host and port of a node that never reported them. Clients act only on the new address of an event.
const UNKNOWN_ADDRESS: &str = "0.0.0.0 0";

/// The address of a node's port for standalone clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    /// A name or an IP address, without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Address {
    /// The advertised host is used only if the node listens on all its addresses.
    pub(crate) fn new(listen: SocketAddr, advertised_host: &str) -> Self {
        let ip = listen.ip();
        let host =
            if ip.is_unspecified() { advertised_host.trim_matches(['[', ']']).to_owned() } else { ip.to_string() };
        Self { host, port: listen.port() }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        Some(Self { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? })
    }

    fn words(&self) -> String {
        format!("{} {}", self.host, self.port)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(formatter, "[{host}]:{port}") } else { write!(formatter, "{host}:{port}") }
    }
}

/// A change that a node announces to its subscribers.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The clients of the node at `address` must move to `primary`.
    Failed { address: Option<Address>, primary: Address },
    /// This node, at `address`, has had to name itself, and now names a peer again.
    Moved { address: Address, primary: Address },
    /// A peer has become available. Lettuce then subscribes at the sentinels that it could not reach before.
    Joined { node: u64, address: Address, primary: Address },
}

impl Event {
    /// Returns the event for a subscriber that stays with this node, which it reaches at `primary`.
    pub(super) fn with_primary(&self, primary: Address) -> Option<Self> {
        match self {
            Self::Failed { address, .. } => Some(Self::Failed { address: address.clone(), primary }),
            Self::Moved { .. } => None,
            Self::Joined { node, address, .. } => Some(Self::Joined { node: *node, address: address.clone(), primary }),
        }
    }

    /// Returns the channels and payloads of the event for one service name.
    pub(super) fn messages(&self, name: &str) -> Vec<(&'static str, String)> {
        match self {
            Self::Failed { address, primary } => {
                let old = address.as_ref().map_or_else(|| UNKNOWN_ADDRESS.to_owned(), Address::words);
                vec![
                    (SUBJECTIVELY_DOWN, format!("master {name} {old}")),
                    (OBJECTIVELY_DOWN, format!("master {name} {old} #quorum 1/1")),
                    (SWITCH, format!("{name} {old} {}", primary.words())),
                ]
            }
            Self::Moved { address, primary } => {
                vec![(SWITCH, format!("{name} {} {}", address.words(), primary.words()))]
            }
            Self::Joined { node, address, primary } => {
                vec![(NEW_SENTINEL, format!("sentinel {node:040x} {} @ {name} {}", address.words(), primary.words()))]
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_reach_clients_without_brackets() {
        for (listen, advertised, sent, words) in [
            ("10.0.0.1:6379", "other", "10.0.0.1:6379", "10.0.0.1 6379"),
            ("[fd00::1]:6379", "other", "[fd00::1]:6379", "fd00::1 6379"),
            ("0.0.0.0:6379", "kv-0.kv", "kv-0.kv:6379", "kv-0.kv 6379"),
            ("[::]:6379", "[fd00::2]", "[fd00::2]:6379", "fd00::2 6379"),
        ] {
            let address = Address::new(listen.parse().unwrap(), advertised);
            assert_eq!(address.to_string(), sent);
            assert_eq!(Address::parse(sent).unwrap().words(), words);
        }
        assert_eq!(Address::parse(""), None);
    }
}
