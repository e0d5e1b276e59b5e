//! Checks whether the network round-trip time to a peer is too long for the Raft election timeouts. No I/O.
//!
//! A leader accepts writes only while a majority has acknowledged a message sent within the last
//! `election_timeout_max`. It sends the next message after the previous response, so with a round trip above half of
//! that timeout, writes stall repeatedly.
//!
//! Not here: measuring the round-trip time (`kv_raft::transport`).

use std::time::Duration;

use kv_node_base::config::Config;

/// The recommended election timeout as a multiple of the round-trip time.
const ROUND_TRIPS: u32 = 3;

/// Recommended timeouts are rounded up to a multiple of this.
const STEP_MS: u128 = 100;

/// Returns the problem and the recommended timeouts if the round-trip time is too long for this configuration.
#[must_use]
pub fn too_far(config: &Config, round_trip: Duration) -> Option<String> {
    let min = config.election_timeout_min;
    let max = config.election_timeout_max;
    if round_trip * 2 + config.heartbeat_interval <= max {
        return None;
    }
    let millis = (round_trip * ROUND_TRIPS).max(min).as_millis().next_multiple_of(STEP_MS);
    let longest = (millis + millis / 4).next_multiple_of(STEP_MS);
    Some(format!(
        "leaders lose their quorum between heartbeats, and writes wait, with election_timeout_max at {max:?}: set \
         election_timeout_min to {millis}ms and election_timeout_max to {longest}ms on all nodes, one after the other, \
         unless large writes only congest the link for a while"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(round_trip_ms: u64) -> Option<String> {
        too_far(&Config::default(), Duration::from_millis(round_trip_ms))
    }

    #[test]
    fn only_an_intercontinental_round_trip_causes_advice_on_election_timeouts() {
        assert_eq!([1, 80, 150, 175].map(at), [const { None }; 4]);
        let far = at(240).unwrap();
        assert!(far.starts_with("leaders lose their quorum"), "{far}");
        assert!(far.contains("election_timeout_min to 800ms and election_timeout_max to 1000ms"), "{far}");
    }

    #[test]
    fn the_advised_timeouts_are_sufficient_for_the_round_trip() {
        for ms in (1..2000).step_by(7) {
            let Some(advice) = at(ms) else { continue };
            let mut advised = advice.rsplit("election_timeout_").map(|part| part.split_once(" to ").unwrap().1);
            let millis = |text: &str| text.split_once("ms").unwrap().0.parse().unwrap();
            let (max, min) = (millis(advised.next().unwrap()), millis(advised.next().unwrap()));
            let config = Config {
                election_timeout_min: Duration::from_millis(min),
                election_timeout_max: Duration::from_millis(max),
                ..Config::default()
            };
            assert_eq!(too_far(&config, Duration::from_millis(ms)), None, "{advice}");
        }
    }
}
