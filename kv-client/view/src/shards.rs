//! JSON documents and text for shards: key range, leader, replicas and replication lag.

mod availability;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::ids::{SYSTEM_KEYSPACE, SYSTEM_SHARD};
use kv_proto::keys::{self, Layout};
use kv_proto::pb::admin::v1::{
    CheckShardResponse, Keyspace, KeyspaceKind, Replica, ReplicaLag, ReplicaRole, ReplicaStatus, Shard, ShardListing,
};
use kv_proto::replica_status::is_empty;
use kv_proto::slot::SLOTS;

pub use self::availability::{Outage, ReplicaState, ShardState};
use crate::document::document;
use crate::human;
use crate::text::{self, binary, utf8};

/// Kind of each keyspace by id.
pub type Kinds = BTreeMap<u32, KeyspaceKind>;

/// The most characters shown of a range's bound.
const KEY_SHOWN: usize = 24;

/// Returns the kinds of these keyspaces and of the system keyspace.
pub fn kinds<'a>(keyspaces: impl IntoIterator<Item = &'a Keyspace>) -> Kinds {
    let known = keyspaces.into_iter().map(|keyspace| (keyspace.keyspace_id, keyspace.kind()));
    [(SYSTEM_KEYSPACE.0, KeyspaceKind::Range)].into_iter().chain(known).collect()
}

fn layout(shard: &Shard, kinds: &Kinds) -> Layout {
    match kinds.get(&shard.keyspace_id) {
        Some(KeyspaceKind::Hash) => Layout::Hash,
        Some(KeyspaceKind::Range | KeyspaceKind::Unspecified) | None => Layout::Range,
    }
}

/// The point at which a shard is split. The new shard begins there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitPoint {
    /// A slot of a hash keyspace.
    Slot(u16),
    /// A key of a range keyspace.
    Key(Bytes),
}

#[doc(hidden)]
pub use self::SplitPoint as Cut;

impl SplitPoint {
    /// Decodes a split key. Returns `None` if it is invalid or its keyspace is unknown.
    pub fn of(encoded: &Bytes, kinds: &Kinds) -> Option<Self> {
        let keyspace = u32::from_be_bytes(*encoded.first_chunk()?);
        match kinds.get(&keyspace)? {
            KeyspaceKind::Hash => keys::slot_of(encoded).map(|slot| Self::Slot(slot.get())),
            KeyspaceKind::Range | KeyspaceKind::Unspecified => keys::decode(Layout::Range, encoded).map(Self::Key),
        }
    }
}

/// First and last slot of a shard of a hash keyspace.
fn slots(shard: &Shard) -> (u16, u16) {
    let first = keys::slot_of(&shard.start).map_or(0, |slot| slot.get());
    let last = keys::slot_of(&shard.end).map_or(SLOTS - 1, |slot| slot.get().saturating_sub(1));
    (first, last)
}

/// The user key of a bound; None where the keyspace begins or ends.
fn bound(encoded: &Bytes, keyspace: u32) -> Option<Bytes> {
    let inside = encoded.starts_with(&keyspace.to_be_bytes());
    keys::decode(Layout::Range, encoded).filter(|key| inside && !key.is_empty())
}

/// Describes a shard's key range.
pub fn range(shard: &Shard, kinds: &Kinds) -> String {
    match layout(shard, kinds) {
        Layout::Hash => {
            let (first, last) = slots(shard);
            format!("slots {first}-{last}")
        }
        Layout::Range => {
            let start = bound(&shard.start, shard.keyspace_id);
            let end = bound(&shard.end, shard.keyspace_id);
            let bounds: Vec<String> = start.iter().chain(&end).map(|key| text::show(key)).collect();
            let shown = text::abbreviate(&bounds, KEY_SHOWN);
            match (start.and(shown.first()), end.and(shown.last())) {
                (None, None) => "all keys".to_owned(),
                (Some(start), None) => format!("from {start}"),
                (None, Some(end)) => format!("below {end}"),
                (Some(start), Some(end)) => format!("{start} to below {end}"),
            }
        }
    }
}

/// Returns the replica that reports being the leader. If several do, the highest term wins.
pub fn leader_of(listing: &ShardListing) -> Option<&ReplicaStatus> {
    let leaders = listing.replicas.iter().filter(|status| ReplicaState::reported(status) == ReplicaState::Leader);
    leaders.max_by_key(|status| status.term)
}

/// Returns whether this is the shard that holds the catalog.
pub fn is_catalog(listing: &ShardListing) -> bool {
    listing.shard.as_ref().is_some_and(|shard| shard.shard_id == SYSTEM_SHARD.0)
}

/// Returns the nodes of a shard's voters according to the catalog.
pub fn voter_nodes(listing: &ShardListing) -> Vec<u64> {
    let replicas = listing.shard.iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.role() == ReplicaRole::Voter).map(|replica| replica.node_id).collect()
}

/// Returns whether one of a shard's replicas is down.
pub fn has_down_replica(listing: &ShardListing) -> bool {
    !listing.replicas.iter().all(is_running)
}

fn is_running(status: &ReplicaStatus) -> bool {
    ReplicaState::reported(status) != ReplicaState::Down
}

/// Returns the size of one copy of a shard. Without a leader, that is its largest replica.
pub fn data_bytes(listing: &ShardListing) -> u64 {
    let largest = || listing.replicas.iter().max_by_key(|replica| replica.data_bytes);
    leader_of(listing).or_else(largest).map_or(0, |replica| replica.data_bytes)
}

/// Returns whether a shard's leader cannot reach a majority that accepts its entries. An assessment also knows of
/// hung disks.
pub fn lacks_quorum(listing: &ShardListing) -> bool {
    ShardState::of(listing, &[]) == ShardState::NoQuorum
}

/// Returns whether a shard's majority includes an empty voter. That voter answers heartbeats, but no write commits until
/// it has its data.
pub fn needs_empty_voter(listing: &ShardListing) -> bool {
    let replicas = listing.shard.iter().flat_map(|shard| &shard.replicas);
    let voters: Vec<&Replica> = replicas.filter(|replica| replica.role() == ReplicaRole::Voter).collect();
    let running = voters.iter().filter(|voter| status_of(listing, voter).is_some()).count();
    let empty = empty_voters(listing).len();
    empty > 0 && running.saturating_sub(empty) * 2 <= voters.len()
}

/// Returns the nodes whose full disks make a shard's leader refuse writes. Older builds report none.
pub fn full_nodes(listing: &ShardListing) -> &[u64] {
    leader_of(listing).map_or(&[], |leader| &leader.full_node_ids)
}

/// Names the [`full_nodes`] of these shards in a remark that follows their state. Empty if there are none.
pub fn full_disks<'a>(listings: impl IntoIterator<Item = &'a ShardListing>) -> String {
    let full: BTreeSet<u64> = listings.into_iter().flat_map(full_nodes).copied().collect();
    if full.is_empty() { String::new() } else { format!(" (full disk on {})", human::nodes(&Vec::from_iter(full))) }
}

/// Returns the nodes of the voters that run, but have not received the shard's data yet. The voters of a shard that is
/// being created have none to receive.
pub fn empty_voters(listing: &ShardListing) -> Vec<u64> {
    let replicas = listing.shard.iter().filter(|shard| !shard.creating).flat_map(|shard| &shard.replicas);
    let empty = replicas.filter(|replica| replica.role() == ReplicaRole::Voter);
    let empty = empty.filter(|replica| status_of(listing, replica).is_some_and(is_empty));
    empty.map(|replica| replica.node_id).collect::<BTreeSet<u64>>().into_iter().collect()
}

/// Returns whether a shard's change of voters is unfinished, according to its leader or else its newest replica. The
/// shard then needs a majority of both its old and its new voters. Older builds never report that.
pub fn is_joint(listing: &ShardListing) -> bool {
    let running = listing.replicas.iter().filter(|status| is_running(status));
    let newest = || running.max_by_key(|status| (status.last_index > 0, status.term, status.last_index));
    leader_of(listing).or_else(newest).is_some_and(|status| status.joint)
}

/// Says why a shard tolerates fewer failures than its voters suggest, if it does.
pub fn weakness(listing: &ShardListing) -> Option<&'static str> {
    let joint = || is_joint(listing).then_some("changing voters");
    (!empty_voters(listing).is_empty()).then_some("empty voters").or_else(joint)
}

/// Returns what a replica's role omits: that it has no data, or that its configuration is joint.
pub fn role_remark(status: &ReplicaStatus) -> &'static str {
    match (is_empty(status), status.joint) {
        (true, _) => ", empty",
        (false, true) => ", changing voters",
        (false, false) => "",
    }
}

/// Returns a replica's status unless it is down.
pub fn status_of<'a>(listing: &'a ShardListing, replica: &Replica) -> Option<&'a ReplicaStatus> {
    status_by_id(listing, replica.replica_id)
}

/// Like [`status_of`], for a replica's ID.
pub(crate) fn status_by_id(listing: &ShardListing, replica_id: u64) -> Option<&ReplicaStatus> {
    listing.replicas.iter().find(|status| status.replica_id == replica_id && is_running(status))
}

/// The role a replica has, or is to have: `leader`, `follower`, `candidate`, `learner`, `down`.
pub fn role(listing: &ShardListing, replica: &Replica) -> &'static str {
    ReplicaState::of(listing, replica).name()
}

/// Returns a follower's lag in log entries. A new leader counts its whole log until the follower accepts an append,
/// which one with a full disk does not. The follower's own log is used meanwhile.
pub(crate) fn follower_lag(listing: &ShardListing, follower: &ReplicaLag) -> u64 {
    let unmatched = status_by_id(listing, follower.replica_id).filter(|_| follower.matched_index == 0);
    follower.lag.saturating_sub(unmatched.map_or(0, |status| status.last_index))
}

fn known_lag(listing: &ShardListing, follower: &ReplicaLag) -> Option<u64> {
    (follower.matched_index > 0 || status_by_id(listing, follower.replica_id).is_some())
        .then(|| follower_lag(listing, follower))
}

/// Returns a replica's lag in log entries; `None` for the leader, without a leader, or if the lag is unknown.
pub fn lag_of(listing: &ShardListing, replica_id: u64) -> Option<u64> {
    known_lag(listing, leader_of(listing)?.followers.iter().find(|follower| follower.replica_id == replica_id)?)
}

/// Returns the largest lag in log entries, including replicas that are down; `None` without a leader or if a lag is
/// unknown.
pub fn worst_lag(listing: &ShardListing) -> Option<u64> {
    leader_of(listing)?.followers.iter().try_fold(0, |worst, follower| Some(known_lag(listing, follower)?.max(worst)))
}

/// Returns the name of a shard's state. An assessment also knows of hung disks.
pub fn state(listing: &ShardListing) -> &'static str {
    ShardState::of(listing, &[]).name()
}

fn nodes_of(shard: &Shard, replicas: &[u64]) -> Vec<u64> {
    let named = shard.replicas.iter().filter(|replica| replicas.contains(&replica.replica_id));
    named.map(|replica| replica.node_id).collect()
}

document! {
    /// A shard. Fields that come from the leader are null while there is none.
    ShardView(listing: &ShardListing, kinds: &Kinds)
    where shard = listing.shard.clone().unwrap_or_default(), leader = leader_of(listing); {
        shard: u64 = shard.shard_id,
        keyspace: String = listing.keyspace.clone(),
        keyspace_id: u32 = shard.keyspace_id,
        /// Rises with every change of range or replicas.
        epoch: u64 = shard.epoch,
        range: RangeView = RangeView::of(&shard, layout(&shard, kinds)),
        leader_node: Option<u64> = leader.map(|leader| leader.node_id),
        no_quorum: bool = lacks_quorum(listing),
        /// serving, asleep (hibernated), creating, read-only, no leader or no quorum.
        state: &'static str = state(listing),
        /// The nodes whose full disks make the shard refuse writes.
        full_nodes: Vec<u64> = full_nodes(listing).to_vec(),
        /// The sick nodes that hold a replica.
        sick_nodes: Vec<u64> = Vec::new(),
        /// The nodes whose voters have not received the shard's data yet.
        empty_nodes: Vec<u64> = empty_voters(listing),
        /// Whether a change of voters is unfinished, so that the shard needs a majority of the old and of the new voters.
        joint: bool = is_joint(listing),
        term: Option<u64> = leader.map(|leader| leader.term),
        hibernated: bool = leader.is_some_and(|leader| leader.hibernated),
        creating: bool = shard.creating,
        /// The largest lag of any replica, in log entries.
        lag: Option<u64> =
            leader.map(|leader| leader.followers.iter().map(|lag| follower_lag(listing, lag)).max().unwrap_or(0)),
        data_bytes: Option<u64> = leader.map(|leader| leader.data_bytes),
        replicas: Vec<ReplicaView> = shard.replicas.iter().map(|replica| ReplicaView::of(listing, replica)).collect(),
    }

    /// A shard's slots in a hash keyspace, or its bounds in a range keyspace. An empty bound means unbounded.
    RangeView(shard: &Shard, layout: Layout)
    where
        slots = (layout == Layout::Hash).then(|| slots(shard)),
        key = |encoded| slots.is_none().then(|| bound(encoded, shard.keyspace_id).unwrap_or_default());
    {}.optional {
        first_slot: u16 = slots.map(|(first, _)| first),
        last_slot: u16 = slots.map(|(_, last)| last),
        start: String = key(&shard.start).as_deref().and_then(utf8),
        start_base64: String = key(&shard.start).as_deref().and_then(binary),
        end: String = key(&shard.end).as_deref().and_then(utf8),
        end_base64: String = key(&shard.end).as_deref().and_then(binary),
    }

    /// A replica of a shard. Fields that the replica reports are null while it is down.
    ReplicaView(listing: &ShardListing, replica: &Replica) where status = status_of(listing, replica); {
        node: u64 = replica.node_id,
        replica: u64 = replica.replica_id,
        voter: bool = replica.role() == ReplicaRole::Voter,
        /// leader, follower, candidate, learner or down.
        role: String = role(listing, replica).to_owned(),
        no_quorum: Option<bool> = status.map(|status| status.no_quorum),
        term: Option<u64> = status.map(|status| status.term),
        last_index: Option<u64> = status.map(|status| status.last_index),
        committed_index: Option<u64> = status.map(|status| status.committed_index),
        applied_index: Option<u64> = status.map(|status| status.applied_index),
        durable_index: Option<u64> = status.map(|status| status.durable_index),
        purged_index: Option<u64> = status.map(|status| status.purged_index),
        data_bytes: Option<u64> = status.map(|status| status.data_bytes),
        lag: Option<u64> = leader_of(listing)
            .and_then(|leader| leader.followers.iter().find(|lag| lag.replica_id == replica.replica_id))
            .map(|lag| follower_lag(listing, lag)),
        hibernated: Option<bool> = status.map(|status| status.hibernated),
        /// Whether the replica has received no data yet.
        empty: Option<bool> = status.map(is_empty),
        quarantined: Option<bool> = status.map(|status| status.quarantined),
        /// The log index of the replica's last consistency check.
        checked: Option<u64> = status.map(|status| status.checked_index),
    }

    /// The result of a consistency check of a shard's replicas.
    CheckView(shard: &Shard, found: &CheckShardResponse) {
        shard: u64 = shard.shard_id,
        index: u64 = found.index,
        equal_nodes: Vec<u64> = nodes_of(shard, &found.equal_replica_ids),
        wrong_nodes: Vec<u64> = nodes_of(shard, &found.wrong_replica_ids),
        missing_nodes: Vec<u64> = nodes_of(shard, &found.missing_replica_ids),
        undecided_nodes: Vec<u64> = nodes_of(shard, &found.undecided_replica_ids),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_has_accepted_no_append_lags_by_the_entries_that_its_log_lacks() {
        let followers = vec![ReplicaLag { replica_id: 2, matched_index: 0, lag: 98, lag_bytes: 0 }];
        let leader = ReplicaStatus { replica_id: 1, role: "leader".into(), followers, ..Default::default() };
        let full = ReplicaStatus { replica_id: 2, role: "follower".into(), last_index: 96, ..Default::default() };
        let listing = ShardListing { replicas: vec![leader, full], ..Default::default() };
        assert_eq!((lag_of(&listing, 2), ShardView::of(&listing, &Kinds::new()).lag), (Some(2), Some(2)));
    }

    #[test]
    fn the_lag_of_a_dead_replica_that_the_leader_never_heard_is_unknown() {
        let lags = |role: &str, matched_index| {
            let followers = vec![ReplicaLag { replica_id: 2, matched_index, lag: 28 - matched_index, lag_bytes: 0 }];
            let leader = ReplicaStatus { replica_id: 1, role: "leader".into(), followers, ..Default::default() };
            let other = ReplicaStatus { replica_id: 2, role: role.into(), ..Default::default() };
            let listing = ShardListing { replicas: vec![leader, other], ..Default::default() };
            (lag_of(&listing, 2), worst_lag(&listing), ShardView::of(&listing, &Kinds::new()).lag)
        };
        assert_eq!(lags("down", 0), (None, None, Some(28)));
        assert_eq!(lags("down", 20), (Some(8), Some(8), Some(8)));
        assert_eq!(lags("learner", 0), (Some(28), Some(28), Some(28)));
    }
}
