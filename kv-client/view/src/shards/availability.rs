//! The only definition of an available shard, and the states of shards and replicas that follow from it.
//!
//! A shard is available if it has a leader that can commit: a majority of its voters answers, has the shard's data and
//! can sync its log. The leader's own flag is not enough, because the leader notices lost voters a second later.
//!
//! Not here: which nodes are sick (`assessment`); the wording of an outage (`doctor`).

use kv_proto::pb::admin::v1::{Replica, ReplicaRole, ReplicaStatus, ShardListing};

use super::{leader_of, needs_empty_voter, status_by_id};

/// Why a shard accepts no writes, and usually serves no linearizable reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// Too few voters answer.
    VotersDown {
        /// The nodes of the other voters.
        missing: Vec<u64>,
        /// How many of them must return.
        needed: usize,
    },
    /// There is no leader, although a majority answers.
    NoLeader {
        /// The number of voters that answer.
        alive: usize,
        /// The number of all voters.
        voters: usize,
    },
    /// The leader, or too many voters, are on these nodes, whose disks hang.
    HungDisks(Vec<u64>),
    /// The leader cannot reach a majority, although a majority answers.
    CutOff {
        /// The leader's node.
        leader: u64,
        /// The number of voters that answer.
        alive: usize,
        /// The number of all voters.
        voters: usize,
    },
    /// The leader has committed nothing since its election, because its majority needs these nodes with full disks.
    NoSpace(Vec<u64>),
    /// The majority includes a voter that has no data yet.
    EmptyVoters,
}

impl Outage {
    /// Returns why a shard is unavailable, if it is. The disks of the nodes in `hung` complete no sync.
    pub fn of(listing: &ShardListing, hung: &[u64]) -> Option<Self> {
        let leader = leader_of(listing);
        let replicas = listing.shard.as_ref().map_or(&[][..], |shard| &shard.replicas);
        // The leader's configuration is newer than the catalog's during a move, and after a forced recovery.
        let configured = leader.map(|leader| &leader.voter_replica_ids).filter(|ids| !ids.is_empty());
        let votes = |replica: &&Replica| {
            configured.map_or(replica.role() == ReplicaRole::Voter, |ids| ids.contains(&replica.replica_id))
        };
        let listed = replicas.iter().filter(votes);
        let voters = configured.map_or_else(|| listed.clone().count(), Vec::len);
        let (running, down): (Vec<&Replica>, Vec<&Replica>) =
            listed.partition(|voter| status_by_id(listing, voter.replica_id).is_some());
        let alive = voters.saturating_sub(down.len());
        // Half of the union of old and new voters may be a majority of both.
        let majority = if leader.is_some_and(|leader| leader.joint) { voters.div_ceil(2) } else { voters / 2 + 1 };
        if voters > 0 && alive < majority {
            return Some(Self::VotersDown { missing: nodes_of(down), needed: majority - alive });
        }
        let Some(leader) = leader else { return Some(Self::NoLeader { alive, voters }) };
        let blocked = nodes_of(running.into_iter().filter(|voter| hung.contains(&voter.node_id)));
        if blocked.contains(&leader.node_id) || (!blocked.is_empty() && alive < majority + blocked.len()) {
            Some(Self::HungDisks(blocked))
        } else if !leader.no_quorum {
            needs_empty_voter(listing).then_some(Self::EmptyVoters)
        } else if leader.full_node_ids.is_empty() {
            Some(Self::CutOff { leader: leader.node_id, alive, voters })
        } else {
            Some(Self::NoSpace(leader.full_node_ids.clone()))
        }
    }
}

fn nodes_of<'a>(replicas: impl IntoIterator<Item = &'a Replica>) -> Vec<u64> {
    let mut nodes: Vec<u64> = replicas.into_iter().map(|replica| replica.node_id).collect();
    nodes.sort_unstable();
    nodes
}

/// The state of a shard, as lists show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    /// It serves all requests.
    Serving,
    /// It is hibernated, and wakes with the next request.
    Asleep,
    /// Full disks make it refuse writes.
    ReadOnly,
    /// It has not elected its first leader.
    Creating,
    /// No replica that answers is its leader.
    NoLeader,
    /// It has a leader, and an [`Outage`].
    NoQuorum,
}

impl ShardState {
    /// Returns a shard's state. `hung` is as for [`Outage::of`].
    pub fn of(listing: &ShardListing, hung: &[u64]) -> Self {
        match leader_of(listing) {
            Some(_) if Outage::of(listing, hung).is_some() => Self::NoQuorum,
            Some(leader) if !leader.full_node_ids.is_empty() => Self::ReadOnly,
            Some(leader) if leader.hibernated => Self::Asleep,
            Some(_) => Self::Serving,
            None if listing.shard.as_ref().is_some_and(|shard| shard.creating) => Self::Creating,
            None => Self::NoLeader,
        }
    }

    /// Returns whether the shard has a leader with a quorum.
    pub fn is_available(self) -> bool {
        matches!(self, Self::Serving | Self::Asleep | Self::ReadOnly)
    }

    /// Returns the name in tables and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Asleep => "asleep",
            Self::ReadOnly => "read-only",
            Self::Creating => "creating",
            Self::NoLeader => "no leader",
            Self::NoQuorum => "no quorum",
        }
    }
}

/// The Raft role of a replica, or its absence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// It leads its shard.
    Leader,
    /// It votes, and follows a leader.
    Follower,
    /// It asks for votes.
    Candidate,
    /// It does not vote.
    Learner,
    /// Its node does not answer, or does not run it.
    Down,
}

impl ReplicaState {
    /// Returns the state that a replica reports. A deposed leader still reports that it leads.
    pub fn reported(status: &ReplicaStatus) -> Self {
        let others = [Self::Leader, Self::Candidate, Self::Learner, Self::Down];
        others.into_iter().find(|state| state.name() == status.role).unwrap_or(Self::Follower)
    }

    /// Returns a replica's state. Only the leader of the highest term counts as the leader.
    pub fn of(listing: &ShardListing, replica: &Replica) -> Self {
        let leads = leader_of(listing).is_some_and(|leader| leader.replica_id == replica.replica_id);
        let reported = status_by_id(listing, replica.replica_id).map_or(Self::Down, Self::reported);
        if reported == Self::Leader && !leads { Self::Follower } else { reported }
    }

    /// Returns the name in tables, in JSON and on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Down => "down",
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Shard;

    use super::*;

    /// A shard with the catalog's voters 1 to 3 and the learner 4, which node 1 leads with these voters.
    fn shard(configured: &[u64], down: &[u64]) -> ShardListing {
        let role = |id| if id == 4 { ReplicaRole::Learner } else { ReplicaRole::Voter };
        let replicas = (1..=4).map(|id| Replica { replica_id: id, node_id: id, role: role(id).into() }).collect();
        let status = |id| ReplicaStatus {
            replica_id: id,
            node_id: id,
            role: if id == 1 { "leader" } else { "follower" }.into(),
            voter_replica_ids: configured.to_vec(),
            joint: configured.len() == 4,
            ..ReplicaStatus::default()
        };
        let statuses = (1..=4).filter(|id| !down.contains(id)).map(status).collect();
        ShardListing { shard: Some(Shard { replicas, ..Shard::default() }), replicas: statuses, keyspace: "a".into() }
    }

    #[test]
    fn the_voters_are_those_of_the_leaders_configuration() {
        let lost = Outage::VotersDown { missing: vec![2, 3], needed: 1 };
        assert_eq!(Outage::of(&shard(&[1, 2, 3], &[2, 3]), &[]), Some(lost), "a learner does not count");
        assert_eq!(Outage::of(&shard(&[1, 2, 3], &[3, 4]), &[]), None, "nor does its loss");
        assert_eq!(Outage::of(&shard(&[1], &[2, 3, 4]), &[]), None, "after a forced recovery");
        assert_eq!(Outage::of(&shard(&[1, 2, 4], &[2, 3]), &[]), None, "after a move");
        assert_eq!(Outage::of(&shard(&[1, 2, 3, 4], &[3, 4]), &[]), None, "during a move");
    }
}
