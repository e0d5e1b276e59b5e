//! Decides how to resolve an abandoned transaction, from its participants' answers to an inquiry. Does no I/O.
//!
//! Invariants: no part is aborted while the primary shard may hold a commit for it, because another participant may
//! have applied its part and forgotten it; a part that was prepared after the commit is never applied.
//!
//! Not here: sending the steps (`protocol`); the votes on a prepare (`requests::parts`).

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{ParticipateResponse, TransactionState};
use kv_raft::transaction::Commit;

use crate::requests::parts::{Verdict, combine_votes};

/// The steps that resolve a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Aborts all parts at once. The primary shard has not committed the transaction, and never will.
    Abort,
    /// Proposes a decision to the primary shard, whose answer the other parts follow.
    Propose {
        /// `None` proposes an abort.
        commit: Option<Commit>,
        /// The indexes of the parts to discard. A retry has prepared them in shards that had forgotten the commit.
        repeated: Vec<usize>,
    },
}

impl Recovery {
    /// Decides from the answers of all parts, the primary's first.
    pub(super) fn of(answers: Vec<Result<ParticipateResponse, ServiceError>>) -> Result<Self, ServiceError> {
        let is_aborted_at_primary =
            matches!(answers.first(), Some(Ok(primary)) if primary.state() == TransactionState::Aborted);
        let prepared_at = |answer: &Result<ParticipateResponse, ServiceError>| {
            let prepared = answer.as_ref().ok().filter(|answer| answer.state() == TransactionState::Prepared);
            prepared.map(|answer| answer.commit_timestamp)
        };
        let prepared: Vec<Option<u64>> = answers.iter().map(prepared_at).collect();
        match combine_votes(answers) {
            Verdict::Committed { commit, .. } | Verdict::PartlyForgotten(commit) => {
                let repeated = prepared.iter().enumerate().filter(|(_, at)| **at > Some(commit.at.0));
                Ok(Self::Propose { commit: Some(commit), repeated: repeated.map(|(index, _)| index).collect() })
            }
            Verdict::Undecided { error, .. } => Err(error),
            Verdict::Aborted if is_aborted_at_primary => Ok(Self::Abort),
            Verdict::Refused { .. } | Verdict::AddRefused(_) | Verdict::Aborted | Verdict::Forgotten => {
                Ok(Self::Propose { commit: None, repeated: Vec::new() })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_node_state::router::no_shard;
    use kv_proto::pb::v1::TransactionState::{Aborted, Committed, Forgotten, Prepared};
    use kv_proto::timestamp::Timestamp;

    use super::*;

    /// `None` stands for a shard that does not answer.
    fn recovery<const N: usize>(answers: [Option<(TransactionState, u64)>; N]) -> Result<Recovery, ServiceError> {
        let answer = |(state, commit_timestamp): (TransactionState, u64)| ParticipateResponse {
            state: state.into(),
            commit_timestamp,
            ..Default::default()
        };
        Recovery::of(answers.into_iter().map(|one| one.map(answer).ok_or_else(no_shard)).collect())
    }

    fn commit(at: u64, repeated: &[usize]) -> Recovery {
        Recovery::Propose { commit: Some(Commit { at: Timestamp(at), otherwise: false }), repeated: repeated.to_vec() }
    }

    #[test]
    fn only_the_primary_aborts_a_part_that_another_shard_does_not_remember() {
        let abort_at_primary = Recovery::Propose { commit: None, repeated: Vec::new() };
        for other in [Aborted, Forgotten] {
            assert_eq!(recovery([None, Some((other, 0)), Some((Prepared, 5))]), Ok(abort_at_primary.clone()));
            assert_eq!(recovery([Some((Committed, 7)), Some((other, 0)), Some((Prepared, 5))]), Ok(commit(7, &[])));
        }
        assert_eq!(recovery([Some((Aborted, 0)), None, Some((Prepared, 5))]), Ok(Recovery::Abort));
        assert_eq!(recovery([None, Some((Prepared, 5))]), Err(no_shard()));
    }

    #[test]
    fn a_part_that_was_prepared_after_the_commit_is_not_applied_again() {
        assert_eq!(recovery([Some((Prepared, 5)), Some((Prepared, 7))]), Ok(commit(7, &[])));
        assert_eq!(recovery([Some((Committed, 7)), Some((Prepared, 9)), Some((Prepared, 7))]), Ok(commit(7, &[1])));
        assert_eq!(recovery([Some((Prepared, 9)), Some((Committed, 7))]), Ok(commit(7, &[0])));
    }
}
