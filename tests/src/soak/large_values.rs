//! Large incompressible values, which the soak overwrites for its whole length. Two hours write some fifty times what
//! the retention keeps, so the disk grows unless the nodes free their blob files.
//!
//! Not here: choosing the requests and keys (grpc).

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

pub(super) const KEYS: u64 = 64;
const VALUE_BYTES: usize = 64 << 10;

/// Returns the value that a request writes to the key with this index. It starts with the request's number.
pub(super) fn value(index: u64, request: u64) -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(request.wrapping_mul(KEYS).wrapping_add(index));
    let mut value = Vec::from(request.to_le_bytes());
    while value.len() < VALUE_BYTES {
        value.extend_from_slice(&random.random::<u128>().to_le_bytes());
    }
    value
}

/// Returns whether `found` is a whole value of the key with this index.
pub(super) fn is_intact(index: u64, found: &[u8]) -> bool {
    found.first_chunk().is_some_and(|request| found == value(index, u64::from_le_bytes(*request)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_value_and_that_of_another_key_are_not_intact() {
        let written = value(1, 7);
        assert!(is_intact(1, &written));
        assert!(!is_intact(2, &written) && !is_intact(1, &written[..VALUE_BYTES / 2]) && !is_intact(1, &[]));
    }
}
