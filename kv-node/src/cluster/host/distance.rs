//! Whether nodes are too far apart for their election timeouts. Pure.
//!
//! A vote that takes longer than `election_timeout_min` comes too late, so beyond that nobody is elected. And a leader writes
//! while a majority answered what it asked within `election_timeout_max`: what it asks next sets out when the answer before
//! is there, so with more than half of that between them it falls silent again and again.
//!
//! Not here: measuring the way (kv-raft, transport).

use std::time::Duration;

use crate::config::Config;

/// Election timeouts that suit a way are so many times as long as the way there and back.
const ROUND_TRIPS: u32 = 3;

/// Timeouts are advised in steps of so many milliseconds.
const STEP_MS: u128 = 100;

/// Why so long a way to a node and back is too much for these settings, and which suit it; None if it is not.
#[must_use]
pub fn too_far(config: &Config, round_trip: Duration) -> Option<String> {
    let (min, max) = (config.election_timeout_min, config.election_timeout_max);
    let problem = if round_trip >= min {
        format!("no leader can be elected across it, since votes must come within election_timeout_min ({min:?})")
    } else if round_trip * 2 + config.heartbeat_interval > max {
        format!("leaders are out of touch between heartbeats, and writes wait, with election_timeout_max at {max:?}")
    } else {
        return None;
    };
    let millis = (round_trip * ROUND_TRIPS).max(min).as_millis().next_multiple_of(STEP_MS);
    let longest = (millis + millis / 4).next_multiple_of(STEP_MS);
    Some(format!(
        "{problem}: set election_timeout_min to {millis}ms and election_timeout_max to {longest}ms on all nodes, one after \
         the other"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(round_trip_ms: u64) -> Option<String> {
        too_far(&Config::default(), Duration::from_millis(round_trip_ms))
    }

    #[test]
    fn two_regions_are_no_distance_and_two_continents_are_told_which_settings_suit_them() {
        assert_eq!([1, 80, 150, 175].map(at), [const { None }; 4]);
        let far = at(240).unwrap();
        assert!(far.starts_with("leaders are out of touch"), "{far}");
        assert!(far.contains("election_timeout_min to 800ms and election_timeout_max to 1000ms"), "{far}");
        let too_far = at(350).unwrap();
        assert!(too_far.starts_with("no leader can be elected"), "{too_far}");
    }

    #[test]
    fn what_is_advised_suits() {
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
