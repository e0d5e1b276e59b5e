//! Gives the fuzz targets in tests/fuzz access to the element counter.

use kv_proto::limits::MESSAGE_BYTES_MAX;

use super::elements::ElementCounter;

/// Returns whether the counter accepts these bytes, in pieces of this size, as the start of a request of the largest size.
pub fn count_elements(path: &str, start: &[u8], piece_bytes: usize) -> bool {
    ElementCounter::new(path, MESSAGE_BYTES_MAX)
        .is_some_and(|mut counter| start.chunks(piece_bytes).all(|piece| counter.feed(piece).is_ok()))
}
