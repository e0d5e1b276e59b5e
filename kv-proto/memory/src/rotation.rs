//! The rotation of one tenant's clients, each with its first waiter. Every operation takes O(log clients).
//!
//! The *blocker* is the first waiter for which the tenant's limit is at least as strict as its client's. The waiters
//! before it wait only for their own clients, so each is served once it fits. Those behind it wait for it, unless
//! their clients are modest. Of these, the most modest client passes first.
//!
//! Invariant: the blocker does not depend on the free memory. So [`Rotation::next`] finds a waiter exactly when the
//! free memory has reached [`Rotation::threshold`], and a change of the free memory needs no update.
//!
//! Not here: the queue of each client, and the rotation of tenants (`waiters`).

use crate::limits::{Demand, modest_tenant_threshold};
use crate::min_tree::{MinTree, NEVER, Search};

/// A place in a rotation. The lowest goes first.
pub(crate) type Turn = i64;

/// The first waiter of each client of a tenant. Methods take the tenant's holdings from `Holdings::of_tenant`.
#[derive(Debug, Default)]
pub(crate) struct Rotation {
    /// The weights are the client's threshold, [`Demand::tenant_bound_from`], and 0 if the overdraft is needed.
    by_turn: MinTree<Turn, Demand, 3>,
    /// The key starts with [`Demand::modest_threshold`], and the weight is [`Demand::tenant_growth`].
    by_modesty: MinTree<(usize, Turn), Demand, 1>,
}

impl Rotation {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_turn.is_empty()
    }

    /// Adds or replaces the waiter of a turn.
    pub(crate) fn insert(&mut self, turn: Turn, demand: Demand) {
        self.remove(turn);
        let overdraft = if demand.needs_overdraft() { 0 } else { NEVER };
        self.by_turn.insert(turn, demand, [demand.client_threshold(), demand.tenant_bound_from(), overdraft]);
        self.by_modesty.insert((demand.modest_threshold(), turn), demand, [demand.tenant_growth()]);
    }

    pub(crate) fn remove(&mut self, turn: Turn) {
        if let Some(demand) = self.by_turn.remove(turn) {
            self.by_modesty.remove((demand.modest_threshold(), turn));
        }
    }

    /// Returns the least free memory at which a waiter can be served.
    pub(crate) fn threshold(&self, held: Option<usize>) -> usize {
        let Search { found, minima_before: [before_blocker, ..] } = self.find_blocker(held);
        let of_blocker = found.map_or(NEVER, |(_, blocker)| blocker.threshold(held));
        before_blocker.min(of_blocker).min(self.modest_threshold(held))
    }

    /// Returns the waiter to serve with this much free memory.
    pub(crate) fn next(&self, held: Option<usize>, free: usize) -> Option<Demand> {
        let Search { found, minima_before: [before_blocker, ..] } = self.find_blocker(held);
        if before_blocker <= free {
            return self.by_turn.first(|[client_threshold, ..]| client_threshold <= free);
        }
        found.map(|(_, blocker)| blocker).filter(|blocker| blocker.threshold(held) <= free).or_else(|| {
            let most_modest = self.by_modesty.first(|[growth]| modest_tenant_threshold(growth, held) <= free);
            most_modest.filter(|demand| demand.modest_threshold() <= free)
        })
    }

    /// Returns the first waiter that may take the overdraft.
    pub(crate) fn next_for_overdraft(&self) -> Option<Demand> {
        self.by_turn.first(|[.., overdraft]| overdraft == 0)
    }

    /// Returns whether there is a blocker, which a new charge would overtake.
    pub(crate) fn is_blocked(&self, held: Option<usize>) -> bool {
        let [_, tenant_bound_from, _] = self.by_turn.minima();
        tenant_bound_from <= held.unwrap_or(0)
    }

    /// Returns the first waiter and the blocker, which overtake no waiter whatever memory they are given.
    pub(crate) fn foremost(&self, held: Option<usize>) -> impl Iterator<Item = Demand> {
        let blocker = self.find_blocker(held).found.map(|(_, blocker)| blocker);
        self.by_turn.first(|_| true).into_iter().chain(blocker)
    }

    fn find_blocker(&self, held: Option<usize>) -> Search<Turn, Demand, 3> {
        self.by_turn.search(|_, [_, tenant_bound_from, _]| tenant_bound_from <= held.unwrap_or(0))
    }

    /// Returns the least free memory at which some client is modest and within its tenant's limit. Along the keys, the
    /// first threshold rises and the prefix minimum of the second falls, so the best waiter is where they cross.
    fn modest_threshold(&self, held: Option<usize>) -> usize {
        let Search { found, minima_before: [growth] } =
            self.by_modesty.search(|(modest, _), [growth]| modest >= modest_tenant_threshold(growth, held));
        found.map_or(NEVER, |((modest, _), _)| modest).min(modest_tenant_threshold(growth, held))
    }
}
