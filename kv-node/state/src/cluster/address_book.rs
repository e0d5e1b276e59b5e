//! The IP addresses of members that advertise a DNS name, so that calls to them work while DNS is stale or down.
//!
//! A *hint* is an address at which a member may be: the address from which it has connected, or at which another node
//! reaches it. A *verified* address is one at which it has answered this process as itself. The last verified address
//! is kept in `addresses.json`, and is only a hint after a restart.
//!
//! Invariants: calls go to a verified address or to the name, never to a hint; an advertised IP address is never
//! replaced; losing the file only makes the node depend on DNS.
//!
//! Not here: verifying addresses (`membership::addresses`); members that advertise a new address
//! (`membership::members`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use kv_node_base::data_path::DataPath;
use kv_node_base::identity::{IdentityError, read_if_there, write_atomically};
use kv_node_base::log;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

const FORMAT: u32 = 1;

/// The hints kept per member: its listen address, its source address, and two that other nodes report.
const HINTS_MAX: usize = 4;

/// How a verified address was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The member's name resolves to the address.
    Dns,
    /// The address was a hint.
    Hint,
}

/// The addresses of the members, by their advertised `NAME:PORT`.
#[derive(Debug, Default)]
pub struct AddressBook {
    entries: RwLock<BTreeMap<String, Entry>>,
    new_hint: Notify,
}

#[derive(Debug, Default)]
struct Entry {
    /// The address that replaces the name in calls.
    verified: Option<(SocketAddr, Source)>,
    last_verified: Option<SocketAddr>,
    /// Newest first.
    hints: VecDeque<SocketAddr>,
}

/// The content of `addresses.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedAddresses {
    format: u32,
    addresses: BTreeMap<String, SocketAddr>,
}

impl SavedAddresses {
    /// Returns the last verified address of each advertised `NAME:PORT`.
    #[must_use]
    pub fn by_name(&self) -> &BTreeMap<String, SocketAddr> {
        &self.addresses
    }

    /// Replaces the file. Blocking.
    pub fn write(&self, file: &DataPath) -> Result<(), IdentityError> {
        write_atomically(file, &serde_json::to_vec_pretty(self).unwrap_or_default())
    }
}

/// Whether an advertised address needs DNS. The simulated network has no IP addresses to remember.
#[must_use]
pub fn is_name(address: &str) -> bool {
    !cfg!(feature = "sim") && address.parse::<SocketAddr>().is_err()
}

impl AddressBook {
    /// Reads the addresses of the previous process. An unreadable file is ignored.
    #[must_use]
    pub fn open(file: &DataPath) -> Self {
        let bytes = read_if_there(file).inspect_err(|error| log::warn!(%error, "cannot read the members' addresses"));
        let saved = bytes.ok().flatten().and_then(|bytes| serde_json::from_slice::<SavedAddresses>(&bytes).ok());
        let addresses = saved.filter(|saved| saved.format == FORMAT).into_iter().flat_map(|saved| saved.addresses);
        let entry = |(name, address)| (name, Entry { last_verified: Some(address), ..Entry::default() });
        Self { entries: RwLock::new(addresses.map(entry).collect()), new_hint: Notify::new() }
    }

    /// Returns the addresses for the next process.
    #[must_use]
    pub fn saved(&self) -> SavedAddresses {
        let entries = self.entries.read();
        let addresses = entries.iter().filter_map(|(name, entry)| Some((name.clone(), entry.last_verified?)));
        SavedAddresses { format: FORMAT, addresses: addresses.collect() }
    }

    /// Returns the address that replaces `name` in calls, and how it was found.
    #[must_use]
    pub fn verified(&self, name: &str) -> Option<(SocketAddr, Source)> {
        self.entries.read().get(name)?.verified
    }

    /// Returns the address to dial for an advertised one.
    #[must_use]
    pub fn dialled(&self, advertised: &str) -> String {
        self.verified(advertised).map_or_else(|| advertised.to_owned(), |(address, _)| address.to_string())
    }

    /// Returns the addresses at which the member `name` may be.
    #[must_use]
    pub fn candidates(&self, name: &str) -> BTreeSet<SocketAddr> {
        let entries = self.entries.read();
        let entry = entries.get(name).into_iter();
        entry.flat_map(|entry| entry.hints.iter().copied().chain(entry.last_verified)).collect()
    }

    /// Records a call of the member `name` from the IP address `source`. `listen_address` is the address that it says
    /// it listens on, if any, which differs from the source on a machine with several addresses. Only the advertised port
    /// counts, or a node on the wrong port would rejoin while no client can reach it.
    pub fn note_caller(&self, name: &str, source: IpAddr, listen_address: &str) {
        let Some((_, port)) = kv_net::names::split(name) else { return };
        self.add_hint(name, SocketAddr::new(source, port));
        if let Some(address) =
            listen_address.parse::<SocketAddr>().ok().filter(|address| !address.ip().is_unspecified())
        {
            self.add_hint(name, SocketAddr::new(address.ip(), port));
        }
    }

    /// Records an address at which the member `name` may be.
    pub fn add_hint(&self, name: &str, address: SocketAddr) {
        if !is_name(name) {
            return;
        }
        let mut entries = self.entries.write();
        let hints = &mut entries.entry(name.to_owned()).or_default().hints;
        if !hints.contains(&address) {
            self.new_hint.notify_one();
        }
        hints.retain(|hint| *hint != address);
        hints.push_front(address);
        hints.truncate(HINTS_MAX);
    }

    /// Completes once there is a hint that was not known when this last completed. Supports a single waiter.
    pub async fn new_hint(&self) {
        self.new_hint.notified().await;
    }

    /// Records that the member `name` has answered at `address`. Returns whether calls now go to another address.
    pub fn confirm(&self, name: &str, address: SocketAddr, source: Source) -> bool {
        if !is_name(name) {
            return false;
        }
        let mut entries = self.entries.write();
        let entry = entries.entry(name.to_owned()).or_default();
        entry.last_verified = Some(address);
        entry.verified.replace((address, source)).is_none_or(|(before, _)| before != address)
    }

    /// Records that the member `name` has not answered at `address`. If calls went there, they go to the name again.
    pub fn revoke(&self, name: &str, address: SocketAddr) {
        if let Some(entry) = self.entries.write().get_mut(name) {
            entry.verified.take_if(|(verified, _)| *verified == address);
        }
    }

    /// Forgets the names that no member has any longer.
    pub fn retain(&self, is_in_use: impl Fn(&str) -> bool) {
        self.entries.write().retain(|name, _| is_in_use(name));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const NAME: &str = "kv2:7001";

    fn at(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7001).into()
    }

    #[test]
    fn calls_go_to_an_address_only_while_it_is_verified() {
        let book = AddressBook::default();
        book.add_hint(NAME, at(1));
        assert_eq!(book.dialled(NAME), NAME);
        assert!(book.confirm(NAME, at(1), Source::Hint) && !book.confirm(NAME, at(1), Source::Dns));
        book.revoke(NAME, at(2));
        assert_eq!(book.dialled(NAME), "10.0.0.1:7001");
        book.revoke(NAME, at(1));
        assert_eq!(book.dialled(NAME), NAME);
    }

    #[test]
    fn an_advertised_ip_address_is_never_replaced() {
        let book = AddressBook::default();
        book.note_caller("10.0.0.9:7001", at(1).ip(), "10.0.0.2:7001");
        book.confirm("10.0.0.9:7001", at(1), Source::Hint);
        assert_eq!(book.dialled("10.0.0.9:7001"), "10.0.0.9:7001");
        assert!(book.candidates("10.0.0.9:7001").is_empty());
    }

    #[test]
    fn a_caller_may_be_at_its_source_address_or_its_listen_address() {
        let candidates = |listen_address| {
            let book = AddressBook::default();
            book.note_caller(NAME, at(1).ip(), listen_address);
            book.candidates(NAME).iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(candidates(""), "10.0.0.1:7001", "an older build");
        assert_eq!(candidates("[::]:7001"), "10.0.0.1:7001");
        assert_eq!(candidates("0.0.0.0:8001"), "10.0.0.1:7001", "clients use the advertised port");
        assert_eq!(candidates("10.0.0.2:8001"), "10.0.0.1:7001 10.0.0.2:7001");
    }

    #[test]
    fn hints_are_bounded_and_do_not_displace_the_last_verified_address() {
        let book = AddressBook::default();
        book.confirm(NAME, at(1), Source::Dns);
        (2..=9).for_each(|host| book.add_hint(NAME, at(host)));
        assert_eq!(book.candidates(NAME), BTreeSet::from([1, 6, 7, 8, 9].map(at)));
        assert!(book.new_hint().now_or_never().is_some());
        book.add_hint(NAME, at(6));
        assert!(book.new_hint().now_or_never().is_none(), "a known hint starts no search");
    }

    #[test]
    fn a_saved_address_is_only_a_hint_and_a_damaged_file_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let file = DataPath::from(directory.path()).join("addresses.json");
        let book = AddressBook::open(&file);
        book.confirm(NAME, at(1), Source::Dns);
        book.confirm("removed:7001", at(2), Source::Dns);
        book.retain(|name| name == NAME);
        book.saved().write(&file).unwrap();

        let reopened = AddressBook::open(&file);
        assert_eq!((reopened.dialled(NAME).as_str(), reopened.candidates(NAME)), (NAME, BTreeSet::from([at(1)])));
        assert!(reopened.candidates("removed:7001").is_empty());
        write_atomically(&file, b"{").unwrap();
        assert!(AddressBook::open(&file).candidates(NAME).is_empty());
    }
}
