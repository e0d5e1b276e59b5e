//! Delta encoding: describes a value as parts of an earlier value (its base) and new bytes.
//!
//! A delta is a sequence of instructions. Each has three numbers of 2 bytes, little endian: an offset in the base, the
//! number of bytes to copy from there, and the number of literal bytes, which follow.
//!
//! ```text
//! base   The quick brown fox
//! delta  (0, 4, 4) slow  (9, 10, 0)
//! value  The slow brown fox
//! ```
//!
//! Invariants: [`apply`] is a part of the log format, whereas [`encode`] may change.
//!
//! Not here: finding the base of a patch (`state_machine::patches`).

use bytes::{Buf as _, BufMut as _};

/// Values are compared in blocks of this size, which takes one vector instruction each.
const BLOCK_BYTES: usize = 16;

/// Appends the delta from `base` to `value`, and returns the length of `value`. Appends nothing, and returns `None`, if
/// the delta would save less than half, `value` is empty, or either input has 64 KiB or more.
///
/// A block is sought only at the same distance from the start or from the end. That finds any number of changes in place
/// around one insertion or removal, in a single pass.
pub fn encode(base: &[u8], value: &[u8], out: &mut Vec<u8>) -> Option<u16> {
    let value_bytes = u16::try_from(base.len()).and(u16::try_from(value.len())).ok().filter(|bytes| *bytes > 0)?;
    // Returns the offset and the length of the part of the base that matches the value from `at` on.
    let find = |at: usize| {
        let matching = |offset: usize| {
            let bytes = equal_prefix_bytes(base.get(offset..)?, value.get(at..)?);
            (bytes > 0).then_some((offset, bytes))
        };
        matching(at).or_else(|| matching(base.len().checked_sub(value.len() - at)?))
    };
    let start = out.len();
    let mut at = 0;
    let mut next = find(0);
    while at < value.len() {
        let (offset, copied) = next.take().unwrap_or_default();
        at += copied;
        let literal_start = at;
        while at < value.len() {
            next = find(at);
            if next.is_some() {
                break;
            }
            at = value.len().min(at + BLOCK_BYTES);
        }
        for number in [offset, copied, at - literal_start] {
            out.put_u16_le(number as u16);
        }
        out.extend_from_slice(value.get(literal_start..at).expect("both offsets are within the value"));
    }
    if out.len() - start > value.len() / 2 {
        out.truncate(start);
        return None;
    }
    Some(value_bytes)
}

/// Returns the size of the whole blocks with which both slices begin.
fn equal_prefix_bytes(one: &[u8], other: &[u8]) -> usize {
    let blocks = one.as_chunks::<BLOCK_BYTES>().0.iter().zip(other.as_chunks::<BLOCK_BYTES>().0);
    blocks.take_while(|(one, other)| one == other).count() * BLOCK_BYTES
}

/// Rebuilds a value. Returns `None` unless the delta fits the base and yields exactly `value_bytes`.
pub(crate) fn apply(base: &[u8], mut delta: &[u8], value_bytes: u16) -> Option<Vec<u8>> {
    let value_bytes = usize::from(value_bytes);
    let mut value = Vec::with_capacity(value_bytes);
    while !delta.is_empty() && value.len() <= value_bytes {
        let mut number = || delta.try_get_u16_le().ok().map(usize::from);
        let offset = number()?;
        let copied = number()?;
        let literal_bytes = number()?;
        value.extend_from_slice(base.get(offset..offset + copied)?);
        value.extend_from_slice(delta.split_off(..literal_bytes)?);
    }
    (value.len() == value_bytes).then_some(value)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const BASE: &[u8] = b"The quick brown fox";
    const DELTA: &[u8] = b"\0\0\x04\0\x04\0slow\x09\0\x0a\0\0\0";

    #[test]
    fn a_delta_keeps_its_stored_format() {
        assert_eq!(apply(BASE, DELTA, 18).unwrap(), b"The slow brown fox");
    }

    #[test]
    fn a_delta_must_be_complete_and_fit_its_base_and_length() {
        assert!((0..DELTA.len()).all(|end| apply(BASE, &DELTA[..end], 18).is_none()));
        assert_eq!([apply(&BASE[1..], DELTA, 18), apply(BASE, DELTA, 8), apply(BASE, DELTA, 19)], [None, None, None]);
    }

    #[test]
    fn unrelated_oversized_and_empty_values_get_no_delta() {
        let mut out = vec![7];
        let large = vec![1; 1 << 16];
        for (base, value) in [(&[0; 999][..], &large[..999]), (&large, &large[1..]), (&large[1..], &large), (BASE, &[])]
        {
            assert_eq!((encode(base, value, &mut out), out.as_slice()), (None, &[7][..]));
        }
        assert_eq!(encode(&large[1..], &large[1..], &mut out), Some(u16::MAX));
    }

    proptest! {
        #[test]
        fn a_splice_and_changes_in_place_cost_a_few_blocks_each(
            base in vec(any::<u8>(), 1000..3000),
            (at, removed, inserted) in (0..900_usize, 0..100_usize, vec(any::<u8>(), 0..100)),
            changed in vec(any::<Index>(), 0..5),
        ) {
            let mut value = [&base[..at], &inserted, &base[at + removed..]].concat();
            changed.iter().for_each(|index| *index.get_mut(&mut value) ^= 1);
            let mut delta = Vec::new();
            let value_bytes = encode(&base, &value, &mut delta).unwrap();
            prop_assert!(delta.len() <= inserted.len() + (changed.len() + 2) * 2 * BLOCK_BYTES);
            prop_assert_eq!(apply(&base, &delta, value_bytes), Some(value));
        }

        #[test]
        fn repetitive_values_are_rebuilt_exactly(runs in [vec((0..2_u8, 0..90_usize), 0..9), vec((0..2_u8, 0..90_usize), 0..9)]) {
            let [base, value] = runs.map(|runs| runs.into_iter().flat_map(|(byte, count)| vec![byte; count]).collect::<Vec<_>>());
            let mut delta = Vec::new();
            if let Some(value_bytes) = encode(&base, &value, &mut delta) {
                prop_assert_eq!(apply(&base, &delta, value_bytes), Some(value));
            }
        }
    }
}
