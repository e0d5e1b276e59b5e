//! Decompresses the LZF strings in RDB files.
//!
//! A control byte below 32 is the length of a literal run, minus one. Any other starts a back-reference. Its top three
//! bits are the length minus two, where 7 means that the next byte is added. Its low five bits and one more byte are
//! the distance minus one.

use bytes::Buf as _;

/// Control bytes below this start a literal run.
const REPETITIONS: u8 = 32;
/// The highest possible compression ratio: three bytes expand to at most 264.
const RATIO_MAX: usize = 88;

/// Returns the decompressed bytes, or `None` if the input is malformed or does not expand to `length`.
pub(super) fn unpack(mut packed: &[u8], length: usize) -> Option<Vec<u8>> {
    // A corrupt length must not cause a huge allocation.
    if length > packed.len().saturating_mul(RATIO_MAX) {
        return None;
    }
    let mut out = Vec::with_capacity(length);
    while let Ok(first) = packed.try_get_u8() {
        if first < REPETITIONS {
            let (run, rest) = packed.split_at_checked(usize::from(first) + 1)?;
            out.extend_from_slice(run);
            packed = rest;
        } else {
            let more = if first >> 5 == 7 { packed.try_get_u8().ok()? } else { 0 };
            let count = usize::from(first >> 5) + usize::from(more) + 2;
            let back = (usize::from(first & 31) << 8) + usize::from(packed.try_get_u8().ok()?) + 1;
            repeat(&mut out, back, count)?;
        }
        if out.len() > length {
            return None;
        }
    }
    (out.len() == length).then_some(out)
}

/// Copies a back-reference, which may overlap its own output, as in a run of equal bytes.
fn repeat(out: &mut Vec<u8>, back: usize, count: usize) -> Option<()> {
    let begin = out.len().checked_sub(back)?;
    let end = out.len() + count;
    while out.len() < end {
        out.extend_from_within(begin..out.len().min(begin + end - out.len()));
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_literal_run_and_an_overlapping_back_reference_are_decoded() {
        // "ab", then 5 bytes from 2 back.
        assert_eq!(unpack(&[1, b'a', b'b', 3 << 5, 1], 7).as_deref(), Some(&b"abababa"[..]));
        // "x", then 7 + 4 + 2 bytes from 1 back.
        assert_eq!(unpack(&[0, b'x', 7 << 5, 4, 0], 14), Some(vec![b'x'; 14]));
    }

    #[test]
    fn malformed_input_is_refused() {
        assert_eq!(unpack(&[1, b'a'], 2), None, "a run longer than the rest");
        assert_eq!(unpack(&[0, b'a', 1 << 5, 1], 4), None, "a repetition from before the beginning");
        assert_eq!(unpack(&[0, b'a'], 2), None, "a length that is not reached");
        assert_eq!(unpack(&[0, b'a'], usize::MAX), None, "a length that no string has");
    }
}
