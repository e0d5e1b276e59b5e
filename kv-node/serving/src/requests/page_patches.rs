//! Logs the changed pages of large Redis values as differences from their stored versions (docs/adr/0090).
//!
//! Invariants: a batch has the same effect with and without patches.
//!
//! Not here: encoding and applying a patch (kv-raft, `delta` and `state_machine::patches`).

use kv_proto::keys::SLOT_PREFIX_BYTES;
use kv_proto::redis_rows::Sort;
use kv_raft::command::{Expected, Operation, Versioned};
use kv_raft::delta;

use super::Changes;

/// How a batch logs the pages that it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageEncoding {
    /// As patches where possible.
    Patches,
    /// As puts, which no concurrent write can outdate.
    Whole,
}

/// Returns the key and the value if the operation writes a page.
fn written_page<'k>(operation: &Operation<'k>) -> Option<(&'k [u8], &'k [u8])> {
    let Operation::Put { key, value } = *operation else { return None };
    Sort::Page.matches(key.get(SLOT_PREFIX_BYTES..)?).then_some((key, value))
}

/// Returns whether a batch of a hash keyspace writes pages under a condition on a version, as an execution round does.
/// Pages change only together with their head, so a write that outdates a patch fails such a round anyway.
pub(super) fn is_patchable((conditions, operations): &Changes<'_>) -> bool {
    conditions.iter().any(|condition| matches!(condition.expected, Expected::WrittenAt(_)))
        && operations.iter().any(|operation| written_page(operation).is_some())
}

/// Replaces the put of each page with a patch, if `base_of` returns a similar version. `deltas` holds their bytes.
pub(super) fn replace_puts<'k>(
    operations: &mut [Operation<'k>],
    base_of: impl Fn(&[u8]) -> Option<Versioned>,
    deltas: &'k mut Vec<u8>,
) {
    let mut patches = Vec::new();
    for operation in operations {
        let start = deltas.len();
        if let Some((key, value)) = written_page(operation)
            && let Some(base) = base_of(key)
            && let Some(value_bytes) = delta::encode(&base.value, value, deltas)
        {
            *operation = Operation::Patch { key, base: base.commit, value_bytes, delta: &[] };
            patches.push((operation, start..deltas.len()));
        }
    }
    // The buffer can be borrowed only now that it no longer grows.
    for (operation, range) in patches {
        if let Operation::Patch { delta, .. } = operation {
            *delta = deltas.get(range).expect("the delta was appended there");
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::KeyspaceId;
    use kv_proto::keys::{self, Layout};
    use kv_proto::slot::Slot;
    use kv_proto::timestamp::Timestamp;
    use kv_raft::command::{Condition, Lifetime};

    use super::*;

    #[test]
    fn only_pages_with_a_similar_base_in_a_conditional_batch_become_patches() {
        let encode = |key: &[u8]| keys::encode(KeyspaceId(1), Layout::Hash, key);
        let [page, cold_page] = [b"1", b"2"].map(|number| encode(&Sort::Page.key(Slot::of(b"k"), &[number])));
        let head = encode(b"k");
        let puts = [(&page, &[1; 512]), (&page, &[2; 512]), (&cold_page, &[1; 512]), (&head, &[1; 512])];
        let puts = puts.map(|(key, value)| Operation::Put { key, value });
        let condition = Condition { key: &head, expected: Expected::WrittenAt(Timestamp(7)) };
        assert!(is_patchable(&(vec![condition], puts.into())));
        assert!(!is_patchable(&(vec![], puts.into())) && !is_patchable(&(vec![condition], vec![puts[3]])));

        let base = Versioned {
            commit: Timestamp(5),
            value: vec![1; 512].into(),
            ends: Lifetime::Never,
            revisions: kv_raft::command::KeyRevisions::NONE,
        };
        let (mut operations, mut deltas) = (puts, Vec::new());
        replace_puts(&mut operations, |key| (key != cold_page).then(|| base.clone()), &mut deltas);
        let patch = Operation::Patch { key: &page, base: Timestamp(5), value_bytes: 512, delta: &[0, 0, 0, 2, 0, 0] };
        assert_eq!(operations, [patch, puts[1], puts[2], puts[3]]);
    }
}
