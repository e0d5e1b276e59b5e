//! Random deliveries of retried writes, on the model of the golden scripts.

use std::collections::BTreeMap;

use kv_proto::ids::{ClientId, Sequence};
use kv_proto::timestamp::Timestamp;

use super::Model;
use crate::command::{Command, Condition, Expected, Operation, Reply, SessionTag};
use crate::state_machine::decide::{Decision, Edit};

proptest::proptest! {
    /// Every write is "this key does not exist, so write it"; another client deletes keys now and then. Whatever the
    /// network delays and repeats, a write has one outcome.
    #[test]
    fn a_write_is_applied_at_most_once_and_never_after_it_was_refused(
        deliveries in proptest::collection::vec((1u64..9, 0u8..4, proptest::bool::ANY, 0u64..100_000_000), 1..80),
    ) {
        let mut model = Model::default();
        let mut answers: BTreeMap<u64, Vec<Reply>> = BTreeMap::new();
        for (sequence, key, is_deletion, stamp) in deliveries {
            // A stamp may lie anywhere within a day: leaders' clocks leap.
            model.time = Timestamp::from_millis(stamp);
            // The key goes with the sequence, as a write sent again says the same.
            let key = if is_deletion { [key] } else { [(sequence % 4) as u8] };
            let conditions = vec![Condition { key: &key, expected: Expected::Exists(false) }];
            let tag = SessionTag { client: ClientId(1), sequence: Sequence(sequence), lowest_unfinished: Sequence(1) };
            let command = if is_deletion {
                Command { session: None, conditions: Vec::new(), operations: vec![Operation::Delete { key: &key }] }
            } else {
                Command { session: Some(tag), conditions, operations: vec![Operation::Put { key: &key, value: b"v" }] }
            };
            let mut probe = Model { sessions: model.sessions.clone(), keys: model.keys.clone(), ..Model::default() };
            (probe.time, probe.last_commit) = (model.time, model.last_commit);
            let (_, Decision { reply, edits }) = probe.decide(&command, None);
            let puts = edits.iter().any(|edit| matches!(edit, Edit::Put { .. }));
            model.apply(&command);
            if is_deletion {
                continue;
            }
            let earlier = answers.entry(sequence).or_default();
            if puts {
                proptest::prop_assert!(earlier.is_empty(), "applied after {earlier:?}");
            }
            if let Reply::Written { .. } = &reply {
                proptest::prop_assert!(earlier.iter().all(|answer| *answer == reply), "{reply:?} after {earlier:?}");
            }
            earlier.push(reply);
        }
    }
}
