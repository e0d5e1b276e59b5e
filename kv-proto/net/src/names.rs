//! DNS lookups: for outgoing connections, and of names that stand for several nodes, such as a Kubernetes headless
//! service.
//!
//! Invariants: a name server that never answers blocks at most `LOOKUPS_PER_HOST_MAX` threads per host name. The
//! system's resolver cannot be cancelled, and storage needs the same pool of threads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;

/// A slower lookup yields no addresses, and the caller repeats it later.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Further lookups of a host wait for one of these. More than one, so that a lost packet does not delay a retry.
const LOOKUPS_PER_HOST_MAX: usize = 16;

/// How glibc, musl and macOS say that the name server has answered, and has no address for a name.
const UNKNOWN_HOST_PHRASES: [&str; 4] = ["not known", "No address", "does not resolve", "no usable address"];

/// The slots of each host, which exist while one of its lookups runs or waits.
static SLOTS: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Returns the addresses of `HOST:PORT`, or none if the lookup fails. Prefers IPv4, so that dual-stack nodes are not
/// counted twice.
pub async fn resolve(name: &str) -> BTreeSet<String> {
    if cfg!(feature = "sim") {
        return BTreeSet::new();
    }
    if let Ok(address) = name.parse::<SocketAddr>() {
        return BTreeSet::from([address.to_string()]);
    }
    let Some((host, port)) = split(name) else { return BTreeSet::new() };
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, look_up(host.to_owned(), port)).await;
    let (four, six): (Vec<_>, Vec<_>) = found.into_iter().flatten().flatten().partition(SocketAddr::is_ipv4);
    if four.is_empty() { six } else { four }.iter().map(ToString::to_string).collect()
}

/// Returns the addresses of `name` if it has several, and otherwise the name itself.
pub async fn expand(name: &str) -> BTreeSet<String> {
    let addresses = resolve(name).await;
    if addresses.len() > 1 { addresses } else { BTreeSet::from([name.to_owned()]) }
}

/// Splits `HOST:PORT`.
#[must_use]
pub fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// Explains why connecting to `HOST:PORT` has timed out, if a lookup of the host is still unanswered.
#[must_use]
pub fn unanswered_lookup(address: &str) -> Option<String> {
    let (host, _) = split(address)?;
    let is_running = SLOTS.lock().unwrap_or_else(PoisonError::into_inner).get(host)?.strong_count() > 0;
    is_running.then(|| format!("the DNS lookup of {host} timed out"))
}

/// Whether the text of a failed lookup says that the name does not exist. The standard library reports no error code.
pub(crate) fn is_unknown_host(text: &str) -> bool {
    text.starts_with("failed to lookup address") && UNKNOWN_HOST_PHRASES.iter().any(|phrase| text.contains(phrase))
}

/// Asks the system's resolver, without a timeout.
pub(crate) async fn look_up(host: String, port: u16) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    let slots = slots(&host);
    run_in_slot(slots, move || (host.as_str(), port).to_socket_addrs()).await?
}

fn slots(host: &str) -> Arc<Semaphore> {
    let mut hosts = SLOTS.lock().unwrap_or_else(PoisonError::into_inner);
    hosts.retain(|_, slots| slots.strong_count() > 0);
    hosts.get(host).and_then(Weak::upgrade).unwrap_or_else(|| {
        let slots = Arc::new(Semaphore::new(LOOKUPS_PER_HOST_MAX));
        hosts.insert(host.to_owned(), Arc::downgrade(&slots));
        slots
    })
}

/// Runs a blocking call, which keeps its slot even if the caller stops waiting.
async fn run_in_slot<T: Send + 'static>(
    slots: Arc<Semaphore>,
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let slot = slots.acquire_owned().await.map_err(io::Error::other)?;
    let run = move || {
        let _slot = slot;
        call()
    };
    tokio::task::spawn_blocking(run).await.map_err(io::Error::other)
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn hanging_lookups_block_few_threads_and_are_reported_as_a_dns_failure() {
        const HOST: &str = "hangs.invalid";
        let gate = Arc::new(tokio::sync::RwLock::new(()));
        let closed = gate.write().await;
        for _ in 0..2 * LOOKUPS_PER_HOST_MAX {
            let gate = Arc::clone(&gate);
            let lookup = tokio::task::unconstrained(run_in_slot(slots(HOST), move || drop(gate.blocking_read())));
            assert!(lookup.now_or_never().is_none());
        }
        assert_eq!(Arc::strong_count(&gate), 1 + LOOKUPS_PER_HOST_MAX);

        assert_eq!(unanswered_lookup("hangs.invalid:7001").unwrap(), "the DNS lookup of hangs.invalid timed out");
        assert_eq!(unanswered_lookup("other.invalid:7001"), None);

        drop(closed);
        while unanswered_lookup("hangs.invalid:7001").is_some() {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn only_an_answer_of_the_name_server_means_that_a_host_is_unknown() {
        let is_unknown = |why: &str| is_unknown_host(&format!("failed to lookup address information: {why}"));
        assert!(is_unknown("Name or service not known"));
        assert!(!is_unknown("Temporary failure in name resolution"));
    }
}
