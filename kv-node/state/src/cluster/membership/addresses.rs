//! A background job that verifies the IP addresses of members that advertise a DNS name, and saves them.
//!
//! While a member's link is down, the job introduces this node at all addresses at which the member may be. Meanwhile the
//! Raft transport tries the name. Once the link is up, the job keeps looking the name up, and prefers the address from DNS.
//!
//! Invariants: an address is verified only by a response with the member's instance id and this cluster's id, over a
//! connection with the usual TLS checks; attempts are independent, so a hanging lookup delays no other attempt.
//!
//! Not here: which address a call uses (`address_book`); the handshake of each Raft stream (`kv_raft::transport`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use kv_node_base::data_path::DataPath;
use kv_node_base::log;
use kv_proto::ids::NodeId;
use kv_raft::ticks;
use tokio::time::Instant;

use super::members::Members;
use crate::cluster::address_book::{AddressBook, SavedAddresses, Source, is_name};

/// Interval between attempts for a member whose link is down. A new hint is tried at once.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between attempts for a connected member. Its name may lead through a load balancer, whose address can change
/// while the link stays up.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// A name that fails this many lookups in a row is wrong, because DNS caches have expired by then.
const FAILED_LOOKUPS_MAX: u32 = 12;

/// A place at which to look for the member with the advertised address `name`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    node: NodeId,
    name: String,
    /// `None` stands for the addresses that the name resolves to.
    address: Option<SocketAddr>,
}

/// Keeps the address book and its `file` up to date. Never returns, except in the simulation, which has no DNS.
pub async fn follow(members: Members<'_>, file: &DataPath) {
    if cfg!(feature = "sim") {
        return;
    }
    let book = members.peers.address_book();
    let mut saved = book.saved();
    let mut running = FuturesUnordered::new();
    let mut started = BTreeSet::new();
    let mut looked_up = BTreeMap::new();
    let mut failed_lookups = BTreeMap::new();
    let mut ticks = ticks::interval(SEARCH_INTERVAL);
    loop {
        tokio::select! {
            Some((attempt, is_found)) = running.next() => {
                started.remove(&attempt);
                note_lookup(&mut failed_lookups, &attempt, is_found);
                continue;
            }
            _ = ticks.tick() => {}
            () = book.new_hint() => {}
        }
        for attempt in due_attempts(members, &mut looked_up) {
            if started.insert(attempt.clone()) {
                running.push(run(members, attempt));
            }
        }
        save(book, file, &mut saved).await;
    }
}

/// Warns once if a member is reached only without its name. `failed` counts each member's consecutive failures.
fn note_lookup(failed: &mut BTreeMap<NodeId, u32>, attempt: &Attempt, is_found: bool) {
    let Attempt { node, name, address: None } = attempt else { return };
    let count = failed.entry(*node).or_default();
    *count = if is_found { 0 } else { count.saturating_add(1) };
    if *count == FAILED_LOOKUPS_MAX {
        log::warn!(%node, name, "a node's advertised name does not lead to it, so clients may not reach it: check DNS and its `advertise`");
    }
}

/// `looked_up` holds the time of the last attempts for each connected member.
fn due_attempts(members: Members<'_>, looked_up: &mut BTreeMap<NodeId, Instant>) -> Vec<Attempt> {
    let book = members.peers.address_book();
    let view = members.current.load();
    let others = view.members().map(|node| NodeId(node.node_id)).filter(|node| *node != members.identity.node());
    let named: Vec<(NodeId, &str)> =
        others.filter_map(|node| Some((node, view.address(node).filter(|name| is_name(name))?))).collect();
    // A node that has lost its cached catalog knows no members yet.
    if view.version() > 0 {
        book.retain(|name| named.iter().any(|(_, used)| *used == name));
    }
    let connected = members.connected();
    looked_up.retain(|node, at| connected.contains(node) && at.elapsed() < LOOKUP_INTERVAL);
    let mut attempts = Vec::new();
    for (node, name) in named.into_iter().filter(|(node, _)| !looked_up.contains_key(node)) {
        let addresses = addresses_to_try(book, name, connected.contains(&node));
        attempts.extend(addresses.into_iter().map(|address| Attempt { node, name: name.to_owned(), address }));
    }
    for attempt in attempts.iter().filter(|attempt| connected.contains(&attempt.node)) {
        looked_up.insert(attempt.node, Instant::now());
    }
    attempts
}

/// Returns where to look for a member; see [`Attempt::address`].
fn addresses_to_try(book: &AddressBook, name: &str, is_connected: bool) -> Vec<Option<SocketAddr>> {
    let candidates = || book.candidates(name).into_iter().map(Some);
    match (is_connected, book.verified(name)) {
        (false, _) => candidates().collect(),
        (true, None) => candidates().chain([None]).collect(),
        (true, Some(_)) => vec![None],
    }
}

/// Returns the attempt, and whether it has found the member.
async fn run(members: Members<'_>, attempt: Attempt) -> (Attempt, bool) {
    let Attempt { node, name, address } = &attempt;
    let book = members.peers.address_book();
    let is_found = if let Some(address) = address {
        let responder = identify(members, *address).await;
        // Members may have exchanged their addresses, so the responder need not be the one that was looked for.
        if let Some(responder) = responder {
            members.confirm_address(responder, *address, Source::Hint);
        }
        if responder != Some(*node) {
            book.revoke(name, *address);
        }
        responder == Some(*node)
    } else {
        look_up(members, *node, name).await
    };
    (attempt, is_found)
}

/// Returns whether a member's name leads to it. Only a new address is verified.
async fn look_up(members: Members<'_>, node: NodeId, name: &str) -> bool {
    let resolved = kv_net::names::resolve(name).await;
    let resolved: Vec<SocketAddr> = resolved.iter().filter_map(|address| address.parse().ok()).collect();
    if matches!(members.peers.address_book().verified(name), Some((known, Source::Dns)) if resolved.contains(&known)) {
        return true;
    }
    let responders = join_all(resolved.iter().map(|address| identify(members, *address))).await;
    let found = resolved.into_iter().zip(responders).find(|(_, responder)| *responder == Some(node));
    found.inspect(|(address, _)| members.confirm_address(node, *address, Source::Dns)).is_some()
}

/// Returns the other member that responds at an address.
async fn identify(members: Members<'_>, address: SocketAddr) -> Option<NodeId> {
    let answer = members.introduce(&address.to_string()).await?.ok()?;
    super::members::responder(&members.current.load(), members.identity, &answer)
}

/// Writes the file if the addresses differ from `saved`. A failed write is not repeated, because the file is optional.
async fn save(book: &AddressBook, file: &DataPath, saved: &mut SavedAddresses) {
    let addresses = book.saved();
    if addresses == *saved {
        return;
    }
    saved.clone_from(&addresses);
    let file = file.clone();
    if let Ok(Err(error)) = kv_raft::blocking::spawn_blocking(move || addresses.write(&file)).await {
        log::warn!(%error, "cannot save the members' addresses; after a restart, this node may need DNS to find them");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_member_is_searched_without_dns_and_a_connected_one_is_looked_up() {
        let name = "kv2:7001";
        let address: SocketAddr = "10.0.0.2:7001".parse().unwrap();
        let book = AddressBook::default();
        let tried = || [false, true].map(|is_connected| addresses_to_try(&book, name, is_connected));
        assert_eq!(tried(), [vec![], vec![None]]);
        book.add_hint(name, address);
        assert_eq!(tried(), [vec![Some(address)], vec![Some(address), None]]);
        book.confirm(name, address, Source::Hint);
        assert_eq!(tried(), [vec![Some(address)], vec![None]]);
        book.confirm(name, address, Source::Dns);
        assert_eq!(tried(), [vec![Some(address)], vec![None]]);
    }
}
