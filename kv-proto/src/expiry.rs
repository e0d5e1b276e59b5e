//! The absolute expiry time of an entry, for tools that copy entries.

use crate::pb::v1::KeyValue;

impl KeyValue {
    /// When the entry expires, in milliseconds since 1970; None if it has no TTL.
    ///
    /// This is the stored time wherever the node reports one. Only otherwise is it computed from the remaining TTL and
    /// `now_ms`, which adds the request's latency and the offset between both clocks.
    #[must_use]
    pub fn expiry_time_ms(&self, now_ms: u64) -> Option<u64> {
        if self.expires_ms == 0 { self.ttl_ms.map(|ttl| now_ms.saturating_add(ttl)) } else { Some(self.expires_ms) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_expiry_time_wins_over_the_remaining_ttl() {
        let time = |ttl_ms, expires_ms| KeyValue { ttl_ms, expires_ms, ..KeyValue::default() }.expiry_time_ms(1007);
        assert_eq!([time(Some(500), 1500), time(Some(500), 0), time(None, 0)], [Some(1500), Some(1507), None]);
    }
}
