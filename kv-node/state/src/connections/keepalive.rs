//! Chooses keepalive intervals, so that the cost of probing idle connections does not grow with their number.
//!
//! The first connections get the configured interval. Beyond them, the interval grows with the square of the number of
//! connections that are already open. The sum of 1/n² converges, so all further connections together are pinged no more
//! often than the first ones. TCP keepalive, which runs in the kernel, still finds dead hosts within minutes.
//!
//! Not here: sending HTTP/2 pings (hyper).

use std::time::Duration;

use kv_node_base::config::Config;

/// The number of connections that get the configured interval.
const UNSCALED_CONNECTIONS: u64 = 512;

/// Keeps timers far from overflow.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The keepalive settings of a node.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// The configured idle time before a probe.
    pub interval: Duration,
    /// How long a probe may stay unanswered.
    pub timeout: Duration,
}

impl Keepalive {
    /// Reads the settings.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        Self { interval: config.keepalive_interval, timeout: config.keepalive_timeout }
    }

    /// Returns the HTTP/2 ping interval of a connection that joins `open` others.
    #[must_use]
    pub fn ping_interval(self, open: u64) -> Duration {
        self.scaled(open, PING_INTERVAL_MAX)
    }

    /// Enables TCP keepalive on a connection that joins `open` others.
    #[cfg(not(feature = "sim"))]
    pub fn enable_tcp(self, socket: &kv_net::listen::TcpStream, open: u64) {
        /// Short enough to keep a connection in the tables of NAT gateways.
        const TCP_INTERVAL_MAX: Duration = Duration::from_secs(120);

        let idle = self.scaled(open, TCP_INTERVAL_MAX);
        let probes = socket2::TcpKeepalive::new().with_time(idle).with_interval(self.timeout);
        // After a failure, a dead connection only stays open longer.
        let _ = socket2::SockRef::from(socket).set_tcp_keepalive(&probes);
    }

    fn scaled(self, open: u64, max: Duration) -> Duration {
        let factor = open.saturating_pow(2).div_ceil(UNSCALED_CONNECTIONS.pow(2));
        self.interval.saturating_mul(u32::try_from(factor).unwrap_or(u32::MAX)).min(max).max(self.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_million_connections_get_at_most_twice_the_pings_of_the_first_ones() {
        let keepalive = Keepalive::new(&Config::default());
        assert!((0..=UNSCALED_CONNECTIONS).all(|open| keepalive.ping_interval(open) == keepalive.interval));
        let rate = |count: u64| (0..count).map(|open| keepalive.ping_interval(open).as_secs_f64().recip()).sum::<f64>();
        assert!(rate(1_000_000) <= 2.0 * rate(UNSCALED_CONNECTIONS));
        assert_eq!(keepalive.ping_interval(u64::MAX), PING_INTERVAL_MAX);
    }
}
