//! Ties a watch position to the cluster and keyspace generation that issued it. Pure.
//!
//! A shard's position is only a timestamp, so another cluster would accept it and omit the differences between the two.
//! Each position therefore has a **marker**: an extra part whose range lies behind all keyspaces, and whose start is
//!
//! ```text
//! ff ff ff ff | generation (8 bytes, big endian) | cluster ID
//! ```
//!
//! Clients of every release store and return all parts of a position, so they carry the marker without knowing of it.
//! Its `place` field is the highest timestamp, so that it never holds back a client that waits for all parts to reach a
//! time.
//!
//! A cross-shard transaction's position is later than its commit timestamp, so a watch that starts after a timestamp
//! must also filter by that timestamp when it resumes. Its marker stores the timestamp in the otherwise empty end of
//! the range:
//!
//! ```text
//! ff (12 times) | timestamp (8 bytes, big endian)
//! ```
//!
//! Invariant: an unmarked position is accepted in the keyspace that issued it, unless its generation has
//! changed since.
//!
//! Not here: when a generation changes (`catalog/lineage`).

use bytes::Bytes;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::ids::KeyspaceId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::keyspace_range;
use kv_proto::pb::admin::v1::Keyspace;
use kv_proto::pb::v1::WatchPosition;
use kv_proto::timestamp::Timestamp;

const PREFIX: [u8; 4] = u32::MAX.to_be_bytes();

/// Sorts after the start of every marker.
const END_PREFIX: [u8; 12] = [u8::MAX; 12];

/// The position of a shard without commits. A watcher at this position holds no state that could be wrong.
pub(super) const FIRST_POSITION: Timestamp = Timestamp(1);

const OTHER_CLUSTER: &str = "the position is from another cluster";
const OTHER_KEYSPACE: &str = "is the position of a watch of other keys, in another keyspace or a deleted one of this name, \
                              as after a restore: start a new watch or reset the consumer, then read the keys";
const OTHER_GENERATION: &str = "a shard was recovered by force or the cluster's disks were restored, so changes that the \
                                watch reported may be lost";
const TOO_OLD: &str = "the position is older than this keyspace's creation, restore, promotion or recovery";

/// The marker of positions that this cluster issues in this generation. `committed_after` is 0 unless the watch started
/// after a timestamp.
pub(super) fn encode(cluster_id: &str, generation: u64, committed_after: Timestamp) -> WatchPosition {
    let start = [&PREFIX[..], &generation.to_be_bytes(), cluster_id.as_bytes()].concat();
    let end = match committed_after.0 {
        0 => Bytes::new(),
        timestamp => [&END_PREFIX[..], &timestamp.to_be_bytes()].concat().into(),
    };
    WatchPosition { start: start.into(), end, place: Timestamp::MAX.0 }
}

/// The timestamp after which the watch of this position started, if it had one.
pub(super) fn committed_after(position: &[WatchPosition]) -> Option<Timestamp> {
    let timestamp = position.iter().find_map(|part| part.end.strip_prefix(&END_PREFIX)?.first_chunk())?;
    Some(Timestamp(u64::from_be_bytes(*timestamp)))
}

/// The cluster ID and generation, if the part is a marker.
fn decode(part: &WatchPosition) -> Option<(&[u8], u64)> {
    let (generation, cluster_id) = part.start.strip_prefix(&PREFIX)?.split_first_chunk()?;
    Some((cluster_id, u64::from_be_bytes(*generation)))
}

/// Checks that a watch of this keyspace can resume after a position, and returns the position without its marker.
pub(super) fn accept(
    position: Vec<WatchPosition>,
    cluster_id: &str,
    keyspace: &Keyspace,
) -> Result<Vec<WatchPosition>, Explained> {
    let (markers, parts): (Vec<_>, Vec<_>) = position.into_iter().partition(|part| decode(part).is_some());
    if markers.iter().filter_map(decode).any(|(issuer, _)| issuer != cluster_id.as_bytes()) {
        return Err(refusal(OTHER_CLUSTER, keyspace));
    }
    if parts.iter().filter_map(keyspace_of).any(|id| id.0 != keyspace.keyspace_id) {
        // After `POSITION_COLLECTED`, an archiver or replicator would continue with the new keyspace under the deleted
        // one's ID.
        return Err(ServiceError::invalid("start.after", OTHER_KEYSPACE).into());
    }
    markers.iter().filter_map(decode).try_for_each(|(_, issued)| check_generation(issued, keyspace))?;
    if markers.is_empty() {
        parts.iter().try_for_each(|part| check_unmarked(Timestamp(part.place), keyspace))?;
    }
    if parts.is_empty() && !markers.is_empty() {
        return Err(ServiceError::invalid("start.after", "names no keys: send all parts of the position").into());
    }
    Ok(parts)
}

/// Fails if a timestamp of unknown origin may come from an earlier keyspace, cluster or generation.
pub(super) fn check_unmarked(timestamp: Timestamp, keyspace: &Keyspace) -> Result<(), Explained> {
    let is_too_old = FIRST_POSITION < timestamp && timestamp < unmarked_since(keyspace);
    if is_too_old { Err(refusal(TOO_OLD, keyspace)) } else { Ok(()) }
}

/// Fails if the keyspace is no longer in the generation that a watch or position has.
pub(super) fn check_generation(issued: u64, keyspace: &Keyspace) -> Result<(), Explained> {
    if issued == keyspace.identity().generation { Ok(()) } else { Err(refusal(OTHER_GENERATION, keyspace)) }
}

/// Fails for a client of the cluster that this keyspace has replaced.
///
/// Earlier clients retry `CLUSTER_MISMATCH` without end, since their own cluster may still be at another address. They
/// treat this error as final.
pub(super) fn check_predecessor(client_cluster_id: &str, keyspace: &Keyspace) -> Result<(), Explained> {
    let predecessor = keyspace.lineage.as_ref().map_or("", |lineage| &lineage.predecessor_cluster_id);
    if predecessor.is_empty() || predecessor != client_cluster_id {
        return Ok(());
    }
    Err(refusal("this cluster has replaced the client's cluster, so connect a new client first", keyspace))
}

/// None if the part does not lie within one keyspace.
fn keyspace_of(part: &WatchPosition) -> Option<KeyspaceId> {
    let id = KeyspaceId(u32::from_be_bytes(*part.start.first_chunk()?));
    keyspace_range(id).covers(&KeyRange::new(part.start.clone(), part.end.clone())?).then_some(id)
}

fn unmarked_since(keyspace: &Keyspace) -> Timestamp {
    Timestamp::from_millis(keyspace.lineage.as_ref().map_or(0, |lineage| lineage.unmarked_since_ms))
}

fn refusal(cause: &str, keyspace: &Keyspace) -> Explained {
    ServiceError::PositionCollected { since: unmarked_since(keyspace).0 }.because(cause)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::KeyspaceLineage;
    use kv_proto::positions::{Positions, position};

    use super::*;

    fn keyspace() -> Keyspace {
        let predecessor_cluster_id = "old".into();
        let lineage =
            KeyspaceLineage { generation: 7, unmarked_since_ms: 100, predecessor_cluster_id, first_generation: None };
        Keyspace { keyspace_id: 2, lineage: Some(lineage), ..Keyspace::default() }
    }

    fn marker(cluster_id: &str, generation: u64) -> WatchPosition {
        encode(cluster_id, generation, Timestamp(0))
    }

    fn part(keyspace_id: u32, place: Timestamp) -> WatchPosition {
        position(&keyspace_range(KeyspaceId(keyspace_id)), place)
    }

    fn cause(position: Vec<WatchPosition>) -> String {
        let refused = accept(position, "here", &keyspace()).unwrap_err();
        assert_eq!(refused.error.reason(), "POSITION_COLLECTED");
        refused.cause
    }

    #[test]
    fn a_marked_position_is_valid_only_in_its_cluster_keyspace_and_generation() {
        let old = part(2, Timestamp::from_millis(50));
        assert_eq!(accept(vec![old.clone(), marker("here", 7)], "here", &keyspace()), Ok(vec![old]));
        let recent = |keyspace_id| part(keyspace_id, Timestamp::from_millis(500));
        assert_eq!(cause(vec![recent(3), marker("there", 7)]), OTHER_CLUSTER);
        assert_eq!(cause(vec![recent(2), marker("there", 7)]), OTHER_CLUSTER);
        assert_eq!(cause(vec![recent(2), marker("here", 6)]), OTHER_GENERATION);
        assert_eq!(cause(vec![recent(2), marker("here", 8)]), OTHER_GENERATION);
    }

    #[test]
    fn an_unmarked_position_is_refused_only_if_it_predates_the_keyspace() {
        assert_eq!(cause(vec![part(2, Timestamp::from_millis(99))]), TOO_OLD);
        for place in [Timestamp(0), FIRST_POSITION, Timestamp::from_millis(100)] {
            assert_eq!(accept(vec![part(2, place)], "here", &keyspace()), Ok(vec![part(2, place)]));
        }
        let upgraded = Keyspace { lineage: None, ..keyspace() };
        assert!(accept(vec![part(2, Timestamp::from_millis(1))], "here", &upgraded).is_ok());
        assert_eq!(accept(Vec::new(), "here", &keyspace()), Ok(Vec::new()));
    }

    #[test]
    fn a_position_of_another_keyspace_of_this_cluster_is_invalid() {
        let other = part(3, Timestamp::from_millis(50));
        for position in [vec![other.clone()], vec![other, marker("here", 6)]] {
            let refused = accept(position, "here", &keyspace()).unwrap_err();
            assert_eq!(refused.error, ServiceError::invalid("start.after", OTHER_KEYSPACE));
        }
    }

    #[test]
    fn a_marker_alone_does_not_start_a_watch_at_the_present() {
        let refused = accept(vec![marker("here", 7)], "here", &keyspace()).unwrap_err();
        assert_eq!(refused.error.reason(), "INVALID_REQUEST");
    }

    #[test]
    fn a_client_that_knows_no_markers_keeps_one() {
        let mut positions = Positions::from_pb(&[part(2, Timestamp(5)), marker("here", 7)]).unwrap();
        positions.reach(&keyspace_range(KeyspaceId(2)), Timestamp(9));
        assert_eq!(positions.to_pb(), [part(2, Timestamp(9)), marker("here", 7)]);
    }

    #[test]
    fn only_clients_of_the_predecessor_get_a_final_error() {
        assert!(check_predecessor("old", &keyspace()).is_err());
        assert!(check_predecessor("unrelated", &keyspace()).is_ok());
        assert!(check_predecessor("", &Keyspace::default()).is_ok());
    }

    #[test]
    fn a_client_returns_the_start_timestamp_with_its_position() {
        let mut positions = Positions::from_pb(&[part(2, Timestamp(5)), encode("here", 7, Timestamp(5))]).unwrap();
        positions.reach(&keyspace_range(KeyspaceId(2)), Timestamp(9));
        assert_eq!(committed_after(&positions.to_pb()), Some(Timestamp(5)));
        assert_eq!(accept(positions.to_pb(), "here", &keyspace()), Ok(vec![part(2, Timestamp(9))]));
        assert_eq!(committed_after(&[part(2, Timestamp(5)), marker("here", 7)]), None);
    }
}
