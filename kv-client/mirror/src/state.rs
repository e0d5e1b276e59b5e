//! The replication state of a standby keyspace: its checkpoint, its writer, and whether it is consistent. The state is
//! stored under a reserved key of that keyspace.
//!
//! Invariants: the state is written in the same atomic batch as the changes that it describes.
//!
//! Not here: which process may write it (`writer`).

use bytes::Bytes;
use kv_backup::bookmark::MAGIC;
pub(crate) use kv_backup::bookmark::{KEY, is_reserved};
use kv_client::Timestamp;
use kv_proto::bookmark::StoredState;
pub(crate) use kv_proto::bookmark::UndoLog;
use kv_proto::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX};
use prost::Message;

use crate::feed::Checkpoint;

/// The owner after a process has resigned. The next process need not wait.
pub(crate) const NO_OWNER: u64 = 0;

/// The replication state of a standby keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The keyspace's ID in the primary cluster, which distinguishes it from a recreated keyspace of the same name.
    pub source: u32,
    /// The number of the link under which the state was written. It says nothing about writes under another link or
    /// none.
    pub link: u64,
    /// The random ID of the replicating process.
    pub owner: u64,
    /// The checkpoint from which replication resumes.
    pub place: Checkpoint,
    /// Set during a full comparison: the last compared key in scan order, or empty at the start. Keys up to it are as
    /// of the checkpoint, and later keys are unchanged.
    pub compared: Option<Bytes>,
    /// Whether some changes from after the checkpoint's timestamp have been applied.
    pub is_torn: bool,
    /// The last timestamp at which the whole keyspace was consistent; 0 if it never was.
    pub whole: Timestamp,
}

/// The content of the state's key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DecodedState {
    pub(crate) state: State,
    pub(crate) undo: UndoLog,
    pub(crate) copies_leases: bool,
}

/// The consistency of a standby keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The initial copy is in progress, so keys are missing.
    Copying,
    /// The primary has compacted needed changes, so all keys are being compared. Some keys are older than others.
    Comparing,
    /// The standby applies transactions in parts, because it is far behind or a transaction exceeds one batch.
    CatchingUp,
    /// The standby is a consistent snapshot of the primary.
    Following,
}

impl State {
    /// Returns the current phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        match self {
            Self { compared: Some(_), whole: Timestamp(0), .. } => Phase::Copying,
            Self { compared: Some(_), .. } => Phase::Comparing,
            Self { is_torn: true, .. } => Phase::CatchingUp,
            Self { .. } => Phase::Following,
        }
    }

    /// Returns the state after a complete window that ends at this checkpoint.
    pub(crate) fn at(&self, place: Checkpoint) -> Self {
        let whole = if self.compared.is_none() { place.reached } else { self.whole };
        Self { place, whole, is_torn: false, ..self.clone() }
    }

    /// Returns the state after one piece of a window, which ends at `reached` or in the middle of a commit. A state
    /// that was torn stays torn until the window ends, since it has parts of later commits.
    pub(crate) fn after_piece(&self, reached: Option<Timestamp>, was_torn: bool) -> Self {
        let Some(at) = reached else { return Self { is_torn: true, ..self.clone() } };
        let place = self.place.clone().with_all_up_to(at);
        if was_torn { Self { place, ..self.clone() } } else { self.at(place) }
    }

    /// Returns how many bytes of changes fit into a batch with this state, whichever key `compared` holds by then.
    pub(crate) fn batch_capacity(&self) -> usize {
        BATCH_BYTES_MAX.saturating_sub(self.to_bytes(UndoLog::LARGEST, true).len() + KEY.len() + 2 * KEY_BYTES_MAX)
    }

    pub(crate) fn to_bytes(&self, undo: UndoLog, copies_leases: bool) -> Vec<u8> {
        let Self { source, link, owner, compared, is_torn, .. } = self.clone();
        let place = self.place.to_bytes();
        let whole = self.whole.0;
        let undo = Some(undo);
        [
            MAGIC,
            &StoredState { source, owner, place, compared, is_torn, whole, link, undo, copies_leases }.encode_to_vec(),
        ]
        .concat()
    }

    /// Decodes a stored state. Returns `None` for other bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).map(|decoded| decoded.state)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<DecodedState> {
        let StoredState { source, owner, place, compared, is_torn, whole, link, undo, copies_leases } =
            StoredState::decode(bytes.strip_prefix(MAGIC)?).ok()?;
        let place = Checkpoint::from_bytes(&place)?;
        let whole = Timestamp(whole);
        let state = Self { source, link, owner, place, compared, is_torn, whole };
        Some(DecodedState { state, undo: undo.unwrap_or_default(), copies_leases })
    }
}

#[cfg(test)]
mod tests {
    use kv_backup::standby::StandbyState;
    use kv_client::latest::data;

    use super::*;

    /// As a place is stored.
    #[derive(Clone, PartialEq, Message)]
    struct StoredPlace {
        #[prost(uint64, tag = "1")]
        reached: u64,
        #[prost(bytes = "vec", tag = "2")]
        position: Vec<u8>,
    }

    #[test]
    fn a_copy_is_complete_once_all_keys_were_compared_and_keeps_its_consistent_timestamp() {
        let place = |at| Checkpoint::default().with_all_up_to(Timestamp(at));
        let copying = State { compared: Some(Bytes::new()), ..State::default() };
        assert_eq!((copying.phase(), copying.at(place(5)).whole), (Phase::Copying, Timestamp(0)));
        let following = State { compared: None, ..copying }.at(place(7));
        assert_eq!((following.phase(), following.whole), (Phase::Following, Timestamp(7)));
        let torn = State { is_torn: true, ..following.clone() };
        assert_eq!((torn.phase(), torn.at(place(9)).phase()), (Phase::CatchingUp, Phase::Following));
        let again = State { compared: Some("k".into()), ..following };
        assert_eq!((again.phase(), again.at(place(9)).whole), (Phase::Comparing, Timestamp(7)));
    }

    #[test]
    fn a_torn_copy_keeps_its_consistent_timestamp_until_it_has_caught_up() {
        let whole = State::default().at(Checkpoint::default().with_all_up_to(Timestamp(5)));
        let torn = State { is_torn: true, ..whole.clone() };
        let shown = |state: &State| (state.phase(), state.place.reached.0, state.whole.0);
        let after_piece = torn.after_piece(Some(Timestamp(7)), true);
        assert_eq!(shown(&after_piece), (Phase::CatchingUp, 7, 5));
        assert_eq!(
            shown(&after_piece.at(after_piece.place.clone().with_all_up_to(Timestamp(9)))),
            (Phase::Following, 9, 9)
        );
        // A commit that is larger than a batch tears only itself.
        let within = whole.after_piece(None, false);
        assert_eq!(shown(&within), (Phase::CatchingUp, 5, 5));
        assert_eq!(shown(&within.after_piece(Some(Timestamp(7)), false)), (Phase::Following, 7, 7));
    }

    #[test]
    fn a_state_round_trips() {
        let position = data::WatchPosition { start: "a".into(), end: "b".into(), place: 6 };
        let position = data::WatchStarted { positions: vec![position], after_timestamp: 0 }.encode_to_vec();
        let place = Checkpoint::from_bytes(&StoredPlace { reached: 5, position }.encode_to_vec()).unwrap();
        assert_eq!(Checkpoint::from_bytes(&place.to_bytes()), Some(place.clone()));
        let state = State {
            source: 1,
            link: 2,
            owner: 3,
            place,
            compared: Some("k".into()),
            is_torn: true,
            whole: Timestamp(4),
        };
        let undo = UndoLog { segments: 5, bytes: 6, is_complete: true };
        assert_eq!(
            State::decode(&state.to_bytes(undo, true)),
            Some(DecodedState { state: state.clone(), undo, copies_leases: true })
        );
        let first = State { compared: Some(Bytes::new()), ..state.clone() };
        assert_eq!(State::from_bytes(&first.to_bytes(undo, false)), Some(first), "nothing was compared yet");
        let all = State { compared: None, ..state };
        assert_eq!(State::from_bytes(&all.to_bytes(undo, false)), Some(all), "all was");
    }

    #[test]
    fn a_backup_reads_the_same_phase_from_a_stored_state() {
        let following = State { whole: Timestamp(4), ..State::default() };
        let comparing = State { compared: Some(Bytes::new()), ..following.clone() };
        for (state, phase, expected) in [
            (State { whole: Timestamp(0), ..comparing.clone() }, Phase::Copying, StandbyState::Copying),
            (State { is_torn: true, ..following.clone() }, Phase::CatchingUp, StandbyState::CatchingUp),
            (comparing, Phase::Comparing, StandbyState::Comparing),
            (following, Phase::Following, StandbyState::Following),
        ] {
            let read = StandbyState::from_bookmark(&state.to_bytes(UndoLog::LARGEST, true));
            assert_eq!((state.phase(), read), (phase, Some(expected)));
        }
    }

    #[test]
    fn other_bytes_are_refused_as_a_state() {
        assert_eq!(State::from_bytes(b"x"), None);
        assert_eq!(State::from_bytes(b""), None);
    }
}
