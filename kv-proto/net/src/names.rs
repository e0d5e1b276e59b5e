//! Names that stand for several nodes, as those of a headless service do.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// A name server that takes longer is asked again in the next round.
const WITHIN: Duration = Duration::from_secs(2);

/// The addresses of HOST:PORT; none if it has none now. Only those of IPv4 if there are any, or each node would count twice.
pub async fn resolve(name: &str) -> BTreeSet<String> {
    if cfg!(kv_sim) {
        return BTreeSet::new();
    }
    let found = tokio::time::timeout(WITHIN, tokio::net::lookup_host(name)).await;
    let (four, six): (Vec<_>, Vec<_>) = found.into_iter().flatten().flatten().partition(SocketAddr::is_ipv4);
    if four.is_empty() { six } else { four }.iter().map(ToString::to_string).collect()
}

/// The addresses of a name that has several; any other stays as it is.
pub async fn expand(name: &str) -> BTreeSet<String> {
    let addresses = resolve(name).await;
    if addresses.len() > 1 { addresses } else { BTreeSet::from([name.to_owned()]) }
}
