//! Tracks clients that connect without credentials, so that an operator can require authentication without unexpectedly
//! locking any out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum number of addresses that are reported.
const ADDRESSES_MAX: usize = 64;

/// How long an address is remembered after its last request.
const RETENTION: Duration = Duration::from_secs(600);

/// The IP addresses of recent anonymous clients.
#[derive(Clone, Default)]
pub struct AnonymousClients(Arc<AddressTable>);

#[derive(Default)]
struct AddressTable {
    called: Mutex<BTreeMap<IpAddr, Instant>>,
    /// Number of open streams per address. A stream can carry requests indefinitely.
    streams: Mutex<BTreeMap<IpAddr, usize>>,
}

/// Counts an anonymous stream as open until dropped.
pub struct AnonymousStream {
    seen: Arc<AddressTable>,
    address: IpAddr,
}

impl Drop for AnonymousStream {
    fn drop(&mut self) {
        let mut streams = self.seen.streams.lock();
        if let Some(count) = streams.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                streams.remove(&self.address);
            }
        }
    }
}

impl AnonymousClients {
    /// Records an anonymous request.
    pub fn note(&self, address: IpAddr) {
        let mut called = self.0.called.lock();
        if called.len() < ADDRESSES_MAX || called.contains_key(&address) {
            called.insert(address, Instant::now());
        }
    }

    /// Records an anonymous stream for the lifetime of the returned guard.
    #[must_use]
    pub fn open(&self, address: IpAddr) -> AnonymousStream {
        *self.0.streams.lock().entry(address).or_default() += 1;
        AnonymousStream { seen: Arc::clone(&self.0), address }
    }

    /// Returns the addresses that sent a request recently or have a stream open.
    #[must_use]
    pub fn recent(&self) -> Vec<IpAddr> {
        let mut called = self.0.called.lock();
        called.retain(|_, at| at.elapsed() < RETENTION);
        let all: BTreeSet<IpAddr> = called.keys().chain(self.0.streams.lock().keys()).copied().collect();
        all.into_iter().take(ADDRESSES_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_anonymous_client_is_listed_while_it_has_an_open_stream() {
        let (anonymous_clients, address) = (AnonymousClients::default(), IpAddr::from([10, 0, 0, 1]));
        let streams = [anonymous_clients.open(address), anonymous_clients.open(address)];
        assert_eq!(anonymous_clients.recent(), [address]);
        drop(streams);
        assert_eq!(anonymous_clients.recent(), [] as [IpAddr; 0]);
        anonymous_clients.note(address);
        assert_eq!(anonymous_clients.recent(), [address]);
    }
}
