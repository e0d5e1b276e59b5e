//! Network fault injection: every connection to a node passes through a TCP proxy that knows which process opened it.
//!
//! A node advertises its proxy's address, so other nodes and clients reach it through the proxy. The proxy looks up the
//! origin of each connection in /proc, so partitions can apply to one pair and one direction without privileges.
//!
//! Invariants: as TCP guarantees, the bytes of one connection may be delayed or withheld, but are never lost, changed
//! or reordered. Only a whole connection can be lost. Messages on different connections may overtake each other.
//!
//! Not here: the schedule of faults (nemesis).

mod proxy;
mod owner;
pub mod traffic;
pub mod rules;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;

use self::owner::Owners;
use self::proxy::Proxy;
use self::rules::Rules;
use self::traffic::Traffic;

/// The proxies of one cluster and the rules they obey.
#[derive(Debug)]
pub struct Network {
    owners: Arc<Owners>,
    rules: Rules,
    traffic: Traffic,
    proxies: Vec<Proxy>,
}

impl Network {
    /// Creates a network for the nodes whose directories are in `directory`.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self {
            owners: Arc::new(Owners::new(directory)),
            rules: Rules::default(),
            traffic: Traffic::default(),
            proxies: vec![],
        }
    }

    /// Starts a proxy for node `number`, which listens at `target`. Returns the address that the node must advertise.
    pub async fn add(&mut self, number: usize, target: &str) -> Result<String> {
        let proxy =
            Proxy::start(number, target.to_owned(), self.owners.clone(), self.rules.clone(), self.traffic.clone())
                .await?;
        let address = proxy.address().to_owned();
        self.proxies.push(proxy);
        Ok(address)
    }

    /// The byte counts of the links.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// The active faults.
    #[must_use]
    pub fn rules(&self) -> &Rules {
        &self.rules
    }
}
