//! Decides whether a cross-shard batch may be reported as refused by the bound of an add.
//!
//! Votes are cast at different times. After a participant has checked its conditions, an older transaction can abort this
//! one, make a condition false, and spend the balance before another participant evaluates the add. The duplicate of a
//! transfer would then be reported as an overdraft.
//!
//! Invariants: a bound is reported only if the other participants with conditions still held their locks after all votes.
//!
//! Not here: combining the votes (`requests::parts`); sending the steps (`protocol`).

use futures::future::join_all;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::{ParticipateResponse, TransactionState};

use crate::requests::parts::{TransactionPart, Verdict, combine_votes};

type Vote = Result<ParticipateResponse, ServiceError>;

/// Combines the votes of `parts`. Before it reports a bound, it asks for the current state of participants with `inquire`.
pub(super) async fn confirmed_verdict<F: Future<Output = Vote>>(
    parts: &[(ShardId, TransactionPart)],
    votes: Vec<Vote>,
    inquire: impl Fn(ShardId) -> F,
) -> Verdict {
    let refuses = |vote: &Vote| vote.as_ref().is_ok_and(|vote| vote.refused_add.is_some());
    if !votes.iter().any(refuses) {
        return combine_votes(votes);
    }
    let guards = parts.iter().zip(&votes).filter(|((_, part), vote)| !part.conditions.is_empty() && !refuses(vote));
    let guards: Vec<ShardId> = guards.map(|((shard, _), _)| *shard).collect();
    let verdict = combine_votes(votes);
    if !matches!(verdict, Verdict::AddRefused(_)) {
        return verdict;
    }
    let states = join_all(guards.into_iter().map(inquire)).await;
    let is_prepared = |state: &Vote| state.as_ref().is_ok_and(|state| state.state() == TransactionState::Prepared);
    if states.iter().all(is_prepared) { verdict } else { Verdict::Aborted }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use kv_node_state::router::no_shard;
    use kv_proto::pb::v1::TransactionState::{Aborted, Forgotten, Prepared, Refused};

    use super::*;

    const RECEIPT: ShardId = ShardId(2);

    fn vote(state: TransactionState) -> ParticipateResponse {
        ParticipateResponse { state: state.into(), ..Default::default() }
    }

    /// Returns the verdict on a transfer whose payer has no money left. The shard of its receipt voted `first` on the
    /// condition that the receipt is absent, and later reports `now`.
    async fn verdict(first: TransactionState, now: Option<Vote>) -> Verdict {
        let receipt = TransactionPart { conditions: vec![Default::default()], ..Default::default() };
        let parts = [(RECEIPT, receipt), (ShardId(3), Default::default()), (ShardId(4), Default::default())];
        let payer = ParticipateResponse { refused_add: Some(Box::default()), ..vote(Refused) };
        let inquire = |shard| ready(now.clone().filter(|_| shard == RECEIPT).expect("the inquiry is needless"));
        confirmed_verdict(&parts, vec![Ok(vote(first)), Ok(payer), Ok(vote(Prepared))], inquire).await
    }

    #[tokio::test]
    async fn a_duplicate_that_its_original_aborted_between_two_votes_is_no_overdraft() {
        for now in [Ok(vote(Aborted)), Ok(vote(Forgotten)), Err(no_shard())] {
            assert_eq!(verdict(Prepared, Some(now)).await, Verdict::Aborted);
        }
        assert_eq!(verdict(Aborted, None).await, Verdict::Aborted);
        assert!(matches!(verdict(Refused, None).await, Verdict::Refused { .. }));
    }

    #[tokio::test]
    async fn a_bound_is_reported_while_the_conditions_are_still_locked() {
        assert!(matches!(verdict(Prepared, Some(Ok(vote(Prepared)))).await, Verdict::AddRefused(_)));
    }
}
