//! The active network faults, by link.
//!
//! Invariants: overlapping faults combine, and each ends independently. A link is healthy when all its faults have
//! ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// The node with this number.
    Node(usize),
    /// Every process that is not a node.
    Clients,
}

/// The faults of one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// No data is delivered.
    pub blocked: bool,
    /// The connections that the sender opens carry no data in either direction, as behind a stateful firewall. Those
    /// that the receiver opens are unaffected.
    pub dropped: bool,
    /// New connections are closed immediately.
    pub refused: bool,
    /// The minimum delay of all data.
    pub delay: Duration,
    /// The maximum random delay in addition to `delay`.
    pub jitter: Duration,
    /// The rate limit of each connection; 0 means no limit.
    pub bytes_per_second: u64,
    /// The rate limit of all connections together; 0 means no limit.
    pub link_bytes_per_second: u64,
}

/// Counts the faults that hit open connections to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disruptions {
    /// How often the connections were closed.
    pub resets: u64,
    /// How often the connections were frozen.
    pub freezes: u64,
}

/// A sender, a receiver, and the rule for that direction.
pub type Link = (Party, Party, Rule);

#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    faults: BTreeMap<u64, Vec<Link>>,
    disruptions: BTreeMap<usize, Disruptions>,
    /// How often the connections that the first party opened to the second were closed.
    link_resets: BTreeMap<(Party, Party), u64>,
    last: u64,
}

impl Table {
    /// The combined rule of all active faults for one direction.
    pub(super) fn rule(&self, from: Party, to: Party) -> Rule {
        let links = self.faults.values().flatten().filter(|(one, other, _)| (*one, *other) == (from, to));
        links.fold(Rule::default(), |all, (_, _, rule)| all.and(*rule))
    }

    /// The disruptions of the connections that `from` opens to a node.
    pub(super) fn disruptions(&self, from: Party, node: usize) -> Disruptions {
        let mut disruptions = self.disruptions.get(&node).copied().unwrap_or_default();
        disruptions.resets += self.link_resets.get(&(from, Party::Node(node))).copied().unwrap_or_default();
        disruptions
    }
}

impl Rule {
    /// A rule that blocks all data.
    #[must_use]
    pub fn blocked() -> Self {
        Self { blocked: true, ..Self::default() }
    }

    /// A rule that silences the connections that the sender opens.
    #[must_use]
    pub fn dropped() -> Self {
        Self { dropped: true, ..Self::default() }
    }

    /// A rule that closes new connections.
    #[must_use]
    pub fn refused() -> Self {
        Self { refused: true, ..Self::default() }
    }

    fn and(self, other: Self) -> Self {
        let slower = |one: u64, two: u64| match (one, two) {
            (0, limit) | (limit, 0) => limit,
            (one, two) => one.min(two),
        };
        Self {
            blocked: self.blocked || other.blocked,
            dropped: self.dropped || other.dropped,
            refused: self.refused || other.refused,
            delay: self.delay.max(other.delay),
            jitter: self.jitter.max(other.jitter),
            bytes_per_second: slower(self.bytes_per_second, other.bytes_per_second),
            link_bytes_per_second: slower(self.link_bytes_per_second, other.link_bytes_per_second),
        }
    }
}

/// Returns the links on which a rule applies to the traffic from all other nodes to node `number`.
#[must_use]
pub fn inbound(number: usize, nodes: usize, rule: Rule) -> Vec<Link> {
    (1..=nodes).filter(|other| *other != number).map(|other| (Party::Node(other), Party::Node(number), rule)).collect()
}

/// Like [`inbound`], for the traffic from node `number` to all other nodes.
#[must_use]
pub fn outbound(number: usize, nodes: usize, rule: Rule) -> Vec<Link> {
    inbound(number, nodes, rule).into_iter().map(|(other, node, rule)| (node, other, rule)).collect()
}

/// The rules of a network; clones share them.
#[derive(Clone, Debug)]
pub struct Rules(Arc<watch::Sender<Table>>);

impl Default for Rules {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(Table::default())))
    }
}

impl Rules {
    /// Starts a fault, and returns its id for [`Rules::end`].
    pub fn begin(&self, links: Vec<Link>) -> u64 {
        let mut id = 0;
        self.0.send_modify(|table| {
            table.last += 1;
            id = table.last;
            table.faults.insert(id, links);
        });
        id
    }

    /// Starts a false reset: closes the connections between a node and the others in both directions, and applies the
    /// rule to new ones. Returns the id for [`Rules::end`].
    pub fn sever(&self, node: usize, others: &[Party], rule: Rule) -> u64 {
        let node = Party::Node(node);
        let directions = || others.iter().flat_map(|other| [(node, *other), (*other, node)]);
        let id = self.begin(directions().map(|(from, to)| (from, to, rule)).collect());
        self.0.send_modify(|table| directions().for_each(|link| *table.link_resets.entry(link).or_default() += 1));
        id
    }

    /// Ends a fault.
    pub fn end(&self, fault: u64) {
        self.0.send_modify(|table| {
            table.faults.remove(&fault);
        });
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.0.send_modify(|table| table.faults.clear());
    }

    /// Closes all open connections to a node.
    pub fn reset(&self, node: usize) {
        self.0.send_modify(|table| table.disruptions.entry(node).or_default().resets += 1);
    }

    /// Freezes all open connections to a node, as if their other end had vanished without closing them.
    pub fn freeze(&self, node: usize) {
        self.0.send_modify(|table| table.disruptions.entry(node).or_default().freezes += 1);
    }

    pub(super) fn watch(&self) -> watch::Receiver<Table> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_add_up_and_end_one_by_one() {
        let (one, two) = (Party::Node(1), Party::Node(2));
        let rules = Rules::default();
        let slow = Rule { delay: Duration::from_millis(5), bytes_per_second: 7, ..Rule::default() };
        let first = rules.begin(vec![(one, two, Rule::blocked())]);
        let second = rules.begin(vec![(one, two, slow), (two, one, slow)]);
        let watch = rules.watch();
        assert_eq!(watch.borrow().rule(one, two), Rule { blocked: true, ..slow });
        assert_eq!(watch.borrow().rule(two, one), slow);
        rules.end(first);
        assert_eq!(watch.borrow().rule(one, two), slow);
        rules.end(second);
        assert_eq!(watch.borrow().rule(one, two), Rule::default());
    }
}
