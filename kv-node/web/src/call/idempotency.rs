//! Chooses the exactly-once session of a REST write: the node's own, or one derived from an `Idempotency-Key`. No I/O.
//!
//! A key has the form CLIENT-SEQUENCE. Free-form keys would need one session each, and 273 per second would fill a
//! shard's session table.
//!
//! Invariants: every node of every version derives the same session from the same key and request. A different request
//! with a reused key is a new write; treated as a retry, it would be acknowledged and lost.

use aws_lc_rs::digest::{Context, SHA256, digest};
use bytes::Bytes;
use kv_client::latest::{Write, WriteSequencer};
use kv_proto::pb::v1::Session;

use crate::problem::{Problem, invalid};

/// How far below a client's highest sequence number a write can be retried. A larger window slows every write.
const WINDOW: u64 = 256;

pub(super) enum WriteSession {
    Own(Write),
    OfKey(Session),
}

impl WriteSession {
    pub(super) fn of_key(key: &str, request: &[&[u8]]) -> Result<Self, Problem> {
        let parts = key
            .trim_matches('"')
            .rsplit_once('-')
            .filter(|(client, sequence)| (1..=64).contains(&client.len()) && sequence.len() <= 10);
        let Some((client, Ok(sequence @ 1..))) = parts.map(|(client, sequence)| (client, sequence.parse::<i32>()))
        else {
            return Err(invalid(
                "Idempotency-Key",
                "must be CLIENT-SEQUENCE, such as 7f3a9c21-1: a random id per process of up to 64 characters, \
                 and a write counter that starts at 1",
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

    /// Takes a new sequence number after a transaction was aborted. Returns false for an idempotency key, which has
    /// only one number: the client's retry would use the first, and its conditions would fail on its own write.
    pub(super) fn renew_sequence(&mut self, sequencer: &WriteSequencer) -> bool {
        let Self::Own(write) = self else { return false };
        *write = sequencer.begin();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_makes_the_same_session_in_every_build_and_a_uuid_makes_none() {
        let session = WriteSession::of_key("\"abc-300\"", &[b"a", b"bc"]).unwrap().session();
        assert_eq!((session.sequence, session.lowest_unfinished), (300 << 32 | 0xba78_16bf, 44 << 32));
        assert_eq!(session.client_id[..2], [0xba, 0x78]);
        for key in ["8e03978e-40d5-43e8-bc93-000000000012", "abc", "abc-0", "-1", ""] {
            assert!(WriteSession::of_key(key, &[]).is_err(), "{key}");
        }
    }

    #[test]
    fn a_write_with_an_idempotency_key_is_never_retried_under_a_second_sequence() {
        let sequencer = WriteSequencer::new();
        assert!(!WriteSession::of_key("abc-1", &[]).unwrap().renew_sequence(&sequencer));
        assert!(WriteSession::Own(sequencer.begin()).renew_sequence(&sequencer));
    }
}
