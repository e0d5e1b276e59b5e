//! The rule for newcomers: a tenant's only read or response may exceed the limits and the shared memory by a margin,
//! if another tenant holds memory of its class. The limits apply to each class, so one tenant that is busy in many
//! classes leaves almost nothing.
//!
//! Not here: the ordinary limits (`limits`).

use crate::class::Class;
use crate::limits::{Demand, Holdings};
use crate::min_tree::{MinTree, NEVER};
use crate::rotation::{Rotation, Turn};

/// The margin is 1/N of the shared memory.
const MARGIN_DIVISOR: usize = 5;

/// The rule for one class, and the tenants that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Newcomers {
    shared: usize,
    /// 0 in a class without the rule.
    margin: usize,
    /// One waiter of each tenant. The second weight is its growth, and so is the first if the waiter holds nothing.
    waiting: MinTree<Turn, Demand, 2>,
}

impl Newcomers {
    pub(crate) fn new(class: Class, shared: usize) -> Self {
        let has_rule = matches!(
            class,
            Class::HttpResponses | Class::Responses | Class::ForwardedResponses | Class::RemoteReads | Class::Reads
        );
        Self { shared, margin: if has_rule { shared / MARGIN_DIVISOR } else { 0 }, waiting: MinTree::default() }
    }

    /// Returns whether a charge fits by this rule, while all classes have `borrowed` this much of the shared memory.
    pub(crate) fn admits(&self, demand: &Demand, holdings: &Holdings, borrowed: usize) -> bool {
        self.is_eligible(demand, holdings)
            && holdings.tenant_count() > usize::from(demand.resize.covered > 0)
            && demand.growth() <= self.room(borrowed)
    }

    /// Returns the first waiter that the rule [admits](Self::admits).
    pub(crate) fn next(&self, holdings: &Holdings, borrowed: usize) -> Option<Demand> {
        let room = self.room(borrowed);
        match holdings.tenant_count() {
            0 => None,
            // A waiter that holds memory belongs to that one tenant.
            1 => self.waiting.first(|[growth_from_nothing, _]| growth_from_nothing <= room),
            _ => self.waiting.first(|[_, growth]| growth <= room),
        }
    }

    /// Chooses the waiter of the tenant that has this turn.
    pub(crate) fn insert(&mut self, turn: Turn, clients: &Rotation, held: Option<usize>, holdings: &Holdings) {
        let eligible = clients.foremost(held).filter(|demand| self.is_eligible(demand, holdings));
        if let Some(demand) = eligible.min_by_key(Demand::growth) {
            let growth_from_nothing = if demand.resize.covered == 0 { demand.growth() } else { NEVER };
            self.waiting.insert(turn, demand, [growth_from_nothing, demand.growth()]);
        }
    }

    pub(crate) fn remove(&mut self, turn: Turn) {
        self.waiting.remove(turn);
    }

    fn is_eligible(&self, Demand { resize, .. }: &Demand, holdings: &Holdings) -> bool {
        resize.bytes <= self.margin && holdings.of_tenant(resize.owner.tenant) == Some(resize.covered)
    }

    fn room(&self, borrowed: usize) -> usize {
        (self.shared + self.margin).saturating_sub(borrowed)
    }
}
