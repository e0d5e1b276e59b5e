//! The session of a write: the node's own, or the one that an `Idempotency-Key` names. Pure.
//!
//! A key is CLIENT-SEQUENCE. Free-form keys would each take a session, and 273 of them a second fill a shard's table for everybody.
//!
//! Invariants: every node, of every build, makes the same session of the same key and request. Another request under a key that was used
//! is another write: taken for a repeat, it would be acknowledged and lost.

use aws_lc_rs::digest::{Context, SHA256, digest};
use bytes::Bytes;
use kv_client::latest::{Lane, Write};
use kv_proto::pb::v1::Session;

use crate::problem::{Problem, invalid};

/// So many sequences below a client's highest can be sent again. Each costs its shard a little with every write.
const WINDOW: u64 = 256;

pub(super) enum Numbers {
    Own(Write),
    OfKey(Session),
}

impl Numbers {
    pub(super) fn of_key(key: &str, request: &[&[u8]]) -> Result<Self, Problem> {
        let parts = key
            .trim_matches('"')
            .rsplit_once('-')
            .filter(|(client, sequence)| (1..=64).contains(&client.len()) && sequence.len() <= 10);
        let Some((client, Ok(sequence @ 1..))) = parts.map(|(client, sequence)| (client, sequence.parse::<i32>()))
        else {
            return Err(invalid(
                "Idempotency-Key",
                "is not CLIENT-SEQUENCE, as in 7f3a9c21-1: up to 64 characters that a process draws once, and a count of its writes from 1",
            ));
        };
        let mut hash = Context::new(&SHA256);
        request.iter().for_each(|part| hash.update(part));
        let hash = u64::from(u32::from_be_bytes(*hash.finish().as_ref().first_chunk().expect("a digest has 32 bytes")));
        let sequence = u64::from(sequence.unsigned_abs());
        Ok(Self::OfKey(Session {
            client_id: Bytes::copy_from_slice(digest(&SHA256, client.as_bytes()).as_ref()).slice(..16),
            sequence: sequence << 32 | hash,
            lowest_unfinished: sequence.saturating_sub(WINDOW) << 32,
        }))
    }

    pub(super) fn session(&self) -> Session {
        match self {
            Self::Own(write) => write.session(),
            Self::OfKey(session) => session.clone(),
        }
    }

    /// After a transaction was given up for good under its number; false if there is no other. A key has only one: a repeat would ask
    /// under the first, and be refused by what a later one wrote.
    pub(super) fn begin_anew(&mut self, lane: &Lane) -> bool {
        let Self::Own(write) = self else { return false };
        *write = lane.begin();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_makes_the_same_session_in_every_build_and_a_uuid_makes_none() {
        let session = Numbers::of_key("\"abc-300\"", &[b"a", b"bc"]).unwrap().session();
        assert_eq!((session.sequence, session.lowest_unfinished), (300 << 32 | 0xba78_16bf, 44 << 32));
        assert_eq!(session.client_id[..2], [0xba, 0x78]);
        for key in ["8e03978e-40d5-43e8-bc93-000000000012", "abc", "abc-0", "-1", ""] {
            assert!(Numbers::of_key(key, &[]).is_err(), "{key}");
        }
    }

    #[test]
    fn a_write_with_a_key_is_never_tried_under_a_second_number() {
        let lane = Lane::new();
        assert!(!Numbers::of_key("abc-1", &[]).unwrap().begin_anew(&lane));
        assert!(Numbers::Own(lane.begin()).begin_anew(&lane));
    }
}
