//! Checks a bank whose balances start at 0 and must stay within [`BOUNDS`].
//!
//! Each transfer also writes a receipt. The versions of the receipts give the order of the applied transfers, including
//! those of unknown outcome, so the checker replays them and compares every response and the final balances.

use std::ops::RangeInclusive;

use super::Timed;

/// The permitted balances.
pub const BOUNDS: RangeInclusive<i64> = -10..=10;

/// The client's knowledge of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// Applied, with the new balances of the payer and the payee.
    Applied([i64; 2]),
    /// Refused by a bound.
    Refused {
        /// The account whose bound was violated.
        account: usize,
        /// Its reported balance.
        balance: i64,
    },
    /// Failed with an error that rules out any effect.
    NotApplied,
    /// Failed with an unknown outcome.
    Unknown,
}

/// A transfer between two different accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The payer and the payee, each with the change of its balance.
    pub legs: [(usize, i64); 2],
    /// The result that the client got.
    pub response: Response,
    /// The version of its receipt at the end of the run.
    pub receipt: Option<u64>,
}

/// Returns the violations in a bank's history, given the final balance of each account.
#[must_use]
pub fn judge(history: &[Timed<Transfer>], balances: &[i64]) -> Vec<String> {
    let mut found = Vec::new();
    for one in history.iter().filter(|one| one.observed.response != Response::Unknown) {
        if matches!(one.observed.response, Response::Applied(_)) != one.observed.receipt.is_some() {
            found.push(format!("{one:?} has a response that contradicts its receipt"));
        }
    }
    for (account, last) in balances.iter().enumerate() {
        judge_account(history, account, *last, &mut found);
    }
    found
}

fn judge_account(history: &[Timed<Transfer>], account: usize, last: i64, found: &mut Vec<String>) {
    let mut legs = Vec::new();
    for one in history {
        let own = one.observed.legs.into_iter().enumerate().filter(|(_, (named, _))| *named == account);
        legs.extend(own.map(|(side, (_, delta))| (one, side, delta)));
    }
    legs.sort_by_key(|(one, ..)| one.observed.receipt);
    // Each balance, with the longest interval in which the account may have had it.
    let mut states = Vec::new();
    let mut balance = 0;
    let mut since = 0;
    for (one, side, delta) in legs.iter().filter(|(one, ..)| one.observed.receipt.is_some()) {
        states.push(Timed { invoke: since, complete: one.complete, observed: balance });
        balance += delta;
        since = one.invoke.max(since);
        if one.complete < since {
            found.push(format!("{one:?} is ordered after a transfer that began later than it ended"));
        }
        if !BOUNDS.contains(&balance) {
            found.push(format!("{one:?} took account {account} past its bound, to {balance}"));
        }
        if matches!(one.observed.response, Response::Applied(new) if new.get(*side) != Some(&balance)) {
            found.push(format!("{one:?} should have returned {balance} for account {account}"));
        }
    }
    states.push(Timed { invoke: since, complete: u64::MAX, observed: balance });
    if balance != last {
        found.push(format!("account {account} ends at {last}, but its transfers add up to {balance}"));
    }
    let mut until = u64::MAX;
    for state in states.iter_mut().rev() {
        until = until.min(state.complete);
        state.complete = until;
    }
    for (one, _, delta) in legs {
        let Response::Refused { account: named, balance } = one.observed.response else { continue };
        let mut concurrent = states.iter().filter(|state| state.invoke <= one.complete && one.invoke <= state.complete);
        if named == account
            && (BOUNDS.contains(&(balance + delta)) || !concurrent.any(|state| state.observed == balance))
        {
            found.push(format!("{one:?} is an unjustified refusal"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Response::{Applied, NotApplied, Refused, Unknown};
    use super::*;
    use crate::objects::{UNKNOWN, history};

    fn pay(amount: i64, response: Response, receipt: Option<u64>) -> Transfer {
        Transfer { legs: [(0, -amount), (1, amount)], response, receipt }
    }

    #[test]
    fn a_refusal_needs_a_balance_that_the_account_had_during_the_request() {
        let refused_at = |time, amount| {
            let refusal = (time, time + 1, pay(amount, Refused { account: 0, balance: -8 }, None));
            let calls = [(10, UNKNOWN, pay(8, Unknown, Some(1))), (20, 30, pay(-8, Applied([0, 0]), Some(2))), refusal];
            judge(&history(&calls), &[0, 0]).concat()
        };
        assert_eq!([refused_at(11, 3), refused_at(25, 3)], ["", ""]);
        for (time, amount) in [(1, 3), (31, 3), (11, 2)] {
            assert!(refused_at(time, amount).contains("unjustified"), "{amount} at {time}");
        }
    }

    #[test]
    fn lost_duplicated_partial_and_excessive_transfers_are_caught() {
        for (transfer, balances, expected) in [
            (pay(2, Applied([-2, 2]), None), [0, 0], "contradicts"),
            (pay(2, NotApplied, Some(1)), [-2, 2], "contradicts"),
            (pay(2, Unknown, Some(1)), [-4, 4], "ends at -4"),
            (pay(2, Unknown, Some(1)), [-2, 0], "ends at 0"),
            (pay(2, Applied([-2, 4]), Some(1)), [-2, 2], "should have returned 2"),
            (pay(11, Unknown, Some(1)), [-11, 11], "past its bound"),
        ] {
            assert!(judge(&history(&[(1, 2, transfer)]), &balances).concat().contains(expected), "{transfer:?}");
        }
    }
}
