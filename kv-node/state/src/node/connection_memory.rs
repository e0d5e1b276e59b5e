//! Makes room in the memory budget for the connections beyond their share of it.
//!
//! A connection takes from 2 KiB to over 48 KiB, mostly inside hyper and h2, where no account can count it. So the node
//! measures instead: while its resident memory exceeds the budget, the caches lend the difference. If the whole loan is
//! not enough, or the connections are far beyond their share, the allocator stops caching freed pages. That also shrinks
//! new connections, because the unused parts of their buffers then lie on pages that are not resident.
//!
//! The memory account lends nothing: it would refuse the requests of those very connections.
//!
//! Invariants: the loan never exceeds what the connections may need beyond their share, so a node with few connections
//! keeps its caches even during a large request; a node within its budget lends nothing more.
//!
//! Not here: the share of connections (`config::connections`); measuring the resident memory (`free_memory`).

use super::shared::NodeShared;

/// The caches lend this much of their size. The rest keeps indexes, filters and the entries that followers need next.
const CACHE_PERCENT_MAX: u64 = 75;

/// The loan is repaid once the node is 1/N below its budget. The gap keeps the caches from oscillating.
const REPAYMENT_DIVISOR: u64 = 8;

/// Connections that may exceed their share by 1/N of the budget would use up the margin around the budget.
const CROWD_DIVISOR: u64 = 4;

/// What a node has given up for its connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Loan {
    bytes: u64,
    /// The allocator returns freed pages at once, at the cost of page faults.
    purges_eagerly: bool,
}

impl Loan {
    /// Returns the loan after a measurement of the resident memory. `excess` is what the connections may need beyond their
    /// share, and `lendable` what the lenders have.
    fn adjusted(self, resident: u64, budget: u64, excess: u64, lendable: u64) -> Self {
        let bytes_max = excess.min(lendable);
        let shortage = resident.saturating_sub(budget);
        let surplus = (budget - budget / REPAYMENT_DIVISOR).saturating_sub(resident);
        let is_insufficient = shortage > 0 && self.bytes >= bytes_max;
        // A burst of connections outruns the loan, and their buffers stay on the pages that they were given.
        let is_crowded = excess >= budget / CROWD_DIVISOR && resident > budget / 2;
        Self {
            bytes: (self.bytes + shortage).saturating_sub(surplus).min(bytes_max),
            purges_eagerly: is_crowded || (bytes_max > 0 && surplus == 0 && (self.purges_eagerly || is_insufficient)),
        }
    }
}

/// The caches and the allocator of a node. Dropping this repays their loan.
pub(super) struct Lenders<'a> {
    shared: &'a NodeShared,
    loan: Loan,
    /// The most that the caches can lend together.
    bytes_max: u64,
    /// The part of `bytes_max` that is lent. Each lender gives this percentage of its own maximum.
    percent: u64,
}

impl<'a> Lenders<'a> {
    pub(super) fn new(shared: &'a NodeShared) -> Self {
        let shares = shared.config.memory();
        let bytes_max = (shares.data_cache.saturating_add(shares.log) / 100 * CACHE_PERCENT_MAX).max(1);
        Self { shared, loan: Loan::default(), bytes_max, percent: 0 }
    }

    /// Lends or repays after a measurement of the resident memory. Blocking.
    pub(super) fn adjust(&mut self, resident: u64) {
        let config = &self.shared.config;
        let connections = self.shared.connection_limiter.get().map_or(0, |limiter| limiter.clients());
        let excess = config.connection_excess_bytes(connections);
        self.set(self.loan.adjusted(resident, config.memory_budget(), excess, self.bytes_max));
    }

    fn set(&mut self, loan: Loan) {
        if loan.purges_eagerly != self.loan.purges_eagerly {
            kv_raft::keep_free_memory(!loan.purges_eagerly);
        }
        self.loan = loan;
        self.shared.lent_cache_bytes.set(loan.bytes.try_into().unwrap_or(i64::MAX));
        let percent = loan.bytes.saturating_mul(100) / self.bytes_max;
        if std::mem::replace(&mut self.percent, percent) == percent {
            return;
        }
        let kept_percent = (100 - percent * CACHE_PERCENT_MAX / 100) as u8;
        let engines = self.shared.host.context();
        engines.log().limit_cache(kept_percent);
        engines.data().limit_caches(kept_percent);
    }
}

impl Drop for Lenders<'_> {
    fn drop(&mut self) {
        self.set(Loan::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: u64 = 256;

    /// Returns the loan after each pair of the resident memory and the connections' excess. The lenders have 40.
    fn loans<const N: usize>(measurements: [(u64, u64); N]) -> [(u64, bool); N] {
        let mut loan = Loan::default();
        measurements.map(|(resident, excess)| {
            loan = loan.adjusted(resident, BUDGET, excess, 40);
            (loan.bytes, loan.purges_eagerly)
        })
    }

    #[test]
    fn nothing_is_lent_within_the_budget_or_for_few_connections() {
        assert_eq!(loans([(BUDGET, 40), (1000, 0), (1000, 0)]), [(0, false); 3]);
    }

    #[test]
    fn a_shortage_is_lent_and_is_repaid_only_well_below_the_budget() {
        let lent = loans([266, 261, 250, 224, 220, 100].map(|resident| (resident, 40))).map(|(bytes, _)| bytes);
        assert_eq!(lent, [10, 15, 15, 15, 11, 0]);
    }

    #[test]
    fn freed_pages_are_returned_at_once_only_after_the_whole_loan_was_not_enough() {
        assert_eq!(loans([(400, 40), (250, 40)]), [(40, false); 2]);
        let insufficient = loans([(400, 40), (260, 40), (230, 40), (220, 40)]);
        assert_eq!(insufficient, [(40, false), (40, true), (40, true), (36, false)]);
    }

    #[test]
    fn freed_pages_are_returned_at_once_before_a_crowd_of_connections_exceeds_the_budget() {
        assert_eq!(loans([(128, 64), (129, 63), (129, 64), (129, 0)]).map(|loan| loan.1), [false, false, true, false]);
    }

    #[test]
    fn the_loan_ends_when_the_connections_close() {
        assert_eq!(loans([(400, 40), (400, 40), (400, 0)]), [(40, false), (40, true), (0, false)]);
    }
}
