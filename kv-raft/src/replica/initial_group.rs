//! The first log entry of a new Raft group, which names its voters.
//!
//! Every voter writes it before it takes part in an election, so any majority can elect a leader. openraft's `initialize`
//! would make each of them campaign at once, and refuses a replica that has voted.
//!
//! Invariants: all replicas write the same entry, which is the one that `initialize` writes on the first leader.
//!
//! Not here: the groups that splits create (`split`); the order of the campaigns (`elections`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::{NodeId, ReplicaId};
use openraft::EntryPayload;
use openraft::storage::RaftLogStorageExt as _;

use super::StartError;
use crate::log_store::LogStore;
use crate::types::{Entry, LeaderId, LogId, Member, Membership};

/// The members of a new group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialGroup {
    /// The voters and their nodes.
    pub voters: BTreeMap<ReplicaId, NodeId>,
    /// The voter that campaigns first.
    pub first_leader: ReplicaId,
}

impl InitialGroup {
    /// Writes the entry to an empty log, durably.
    pub(super) async fn write_to(&self, log: &mut LogStore) -> Result<(), StartError> {
        let failed = |error: &dyn std::error::Error| StartError::Consensus(error.to_string());
        let members: BTreeMap<_, _> = self.voters.iter().map(|(id, node)| (id.0, Member { node: node.0 })).collect();
        let voters: BTreeSet<_> = members.keys().copied().collect();
        let membership = Membership::new(vec![voters], members).map_err(|error| failed(&error))?;
        let log_id = LogId { leader_id: LeaderId { term: 0, node_id: self.first_leader.0 }, index: 0 };
        let entry = Entry { log_id, payload: EntryPayload::Membership(membership) };
        log.blocking_append([entry]).await.map_err(|error| failed(&error))
    }
}
