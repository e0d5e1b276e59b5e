//! Resolves DNS names that stand for several nodes, such as a Kubernetes headless service.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// A slower lookup yields no addresses, and the caller repeats it later.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the addresses of `HOST:PORT`, or none if the lookup fails. Prefers IPv4, so that dual-stack nodes are not
/// counted twice.
pub async fn resolve(name: &str) -> BTreeSet<String> {
    if cfg!(feature = "sim") {
        return BTreeSet::new();
    }
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(name)).await;
    let (four, six): (Vec<_>, Vec<_>) = found.into_iter().flatten().flatten().partition(SocketAddr::is_ipv4);
    if four.is_empty() { six } else { four }.iter().map(ToString::to_string).collect()
}

/// Returns the addresses of `name` if it has several, and otherwise the name itself.
pub async fn expand(name: &str) -> BTreeSet<String> {
    let addresses = resolve(name).await;
    if addresses.len() > 1 { addresses } else { BTreeSet::from([name.to_owned()]) }
}
