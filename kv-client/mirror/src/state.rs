//! How far a keyspace has come that follows one of another cluster, as it stands in that keyspace itself.
//!
//! Invariants: it is written in one batch with the changes that it tells of.
//!
//! Not here: who may write it (chain).

use bytes::Bytes;
pub(crate) use kv_backup::bookmark::KEY;
use kv_backup::bookmark::MAGIC;
use kv_client::Timestamp;
use kv_proto::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX};
use prost::Message;

use crate::feed::Place;

/// The owner of a state whose process was stopped: the next one need not wait for it.
pub(crate) const NOBODY: u64 = 0;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The keyspace's id in its own cluster: another one of the same name is another one.
    pub source: u32,
    /// The number of the link that it is written under: what others wrote under another one, or without any, it does not know of.
    pub link: u64,
    /// The process that writes it, a number drawn at random.
    pub owner: u64,
    /// What is there, and where the changes go on.
    pub place: Place,
    /// While all keys are compared with the source's: those up to this one are as of the place, and the others as they were before. In the order
    /// of a scan; empty: none yet.
    pub compared: Option<Bytes>,
    /// Parts are there of what was committed after the place's moment.
    pub is_torn: bool,
    /// The last moment that the whole keyspace was shown at; 0: none yet.
    pub whole: Timestamp,
}

/// What the keyspace shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Its first copy is being made: keys are missing.
    Copying,
    /// It is being compared with the source, which did not know any more what had changed: some keys are older than others.
    Comparing,
    /// So much is to be caught up with that transactions come in pieces.
    CatchingUp,
    /// The source, as it was at one moment.
    Following,
}

#[derive(Clone, PartialEq, Message)]
struct Stored {
    #[prost(uint32, tag = "1")]
    source: u32,
    #[prost(fixed64, tag = "2")]
    owner: u64,
    #[prost(bytes = "vec", tag = "3")]
    place: Vec<u8>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    compared: Option<Bytes>,
    #[prost(bool, tag = "5")]
    is_torn: bool,
    #[prost(uint64, tag = "6")]
    whole: u64,
    #[prost(uint64, tag = "7")]
    link: u64,
}

impl State {
    /// What the keyspace shows now.
    #[must_use]
    pub fn phase(&self) -> Phase {
        match self {
            Self { compared: Some(_), whole: Timestamp(0), .. } => Phase::Copying,
            Self { compared: Some(_), .. } => Phase::Comparing,
            Self { is_torn: true, .. } => Phase::CatchingUp,
            Self { .. } => Phase::Following,
        }
    }

    /// The same once the keyspace shows all that the source had at a place's moment.
    pub(crate) fn at(&self, place: Place) -> Self {
        let whole = if self.compared.is_none() { place.reached } else { self.whole };
        Self { place, whole, is_torn: false, ..self.clone() }
    }

    /// The same once more of what is being brought is there: all up to a moment, or a part of what came later. What was torn before stays so until
    /// all is there: it has parts of moments that are still to come.
    pub(crate) fn nearer(&self, reached: Option<Timestamp>, was_torn: bool) -> Self {
        let Some(at) = reached else { return Self { is_torn: true, ..self.clone() } };
        let place = self.place.clone().with_all_up_to(at);
        if was_torn { Self { place, ..self.clone() } } else { self.at(place) }
    }

    /// Bytes of changes that fit into a batch beside it, whichever key it names then.
    pub(crate) fn room(&self) -> usize {
        BATCH_BYTES_MAX.saturating_sub(self.to_bytes().len() + KEY.len() + 2 * KEY_BYTES_MAX)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let Self { source, link, owner, compared, is_torn, .. } = self.clone();
        let place = self.place.to_bytes();
        let whole = self.whole.0;
        [MAGIC, &Stored { source, owner, place, compared, is_torn, whole, link }.encode_to_vec()].concat()
    }

    /// None for what is none.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let Stored { source, owner, place, compared, is_torn, whole, link } =
            Stored::decode(bytes.strip_prefix(MAGIC)?).ok()?;
        let place = Place::from_bytes(&place)?;
        let whole = Timestamp(whole);
        Some(Self { source, link, owner, place, compared, is_torn, whole })
    }
}

#[cfg(test)]
mod tests {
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
    fn a_copy_is_whole_once_all_keys_were_compared_and_stays_known_as_such() {
        let place = |at| Place::default().with_all_up_to(Timestamp(at));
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
    fn what_has_parts_of_later_moments_shows_none_until_these_are_there() {
        let whole = State::default().at(Place::default().with_all_up_to(Timestamp(5)));
        let torn = State { is_torn: true, ..whole.clone() };
        let shown = |state: &State| (state.phase(), state.place.reached.0, state.whole.0);
        let nearer = torn.nearer(Some(Timestamp(7)), true);
        assert_eq!(shown(&nearer), (Phase::CatchingUp, 7, 5));
        assert_eq!(shown(&nearer.at(nearer.place.clone().with_all_up_to(Timestamp(9)))), (Phase::Following, 9, 9));
        // A commit that is larger than a batch tears only itself.
        let within = whole.nearer(None, false);
        assert_eq!(shown(&within), (Phase::CatchingUp, 5, 5));
        assert_eq!(shown(&within.nearer(Some(Timestamp(7)), false)), (Phase::Following, 7, 7));
    }

    #[test]
    fn a_state_is_stored_and_read() {
        let position = data::WatchPosition { start: "a".into(), end: "b".into(), place: 6 };
        let position = data::WatchStarted { positions: vec![position] }.encode_to_vec();
        let place = Place::from_bytes(&StoredPlace { reached: 5, position }.encode_to_vec()).unwrap();
        assert_eq!(Place::from_bytes(&place.to_bytes()), Some(place.clone()));
        let state = State {
            source: 1,
            link: 2,
            owner: 3,
            place,
            compared: Some("k".into()),
            is_torn: true,
            whole: Timestamp(4),
        };
        assert_eq!(State::from_bytes(&state.to_bytes()), Some(state.clone()));
        let first = State { compared: Some(Bytes::new()), ..state.clone() };
        assert_eq!(State::from_bytes(&first.to_bytes()), Some(first), "nothing was compared yet");
        let all = State { compared: None, ..state };
        assert_eq!(State::from_bytes(&all.to_bytes()), Some(all), "all was");
    }

    #[test]
    fn other_bytes_are_no_state() {
        assert_eq!(State::from_bytes(b"x"), None);
        assert_eq!(State::from_bytes(b""), None);
    }
}
