//! Channels for callers that make one attempt at one particular node, as nodes do among themselves. To them, an open
//! circuit would make a restarted node seem down.
//!
//! Invariants: a node whose last connection attempt timed out fails the caller at once; attempts are at least
//! [`WAIT_MIN`] apart.
//!
//! Not here: requests that can retry or go to another node, which never wait for a probe (`pool`).

use std::time::Duration;

use tokio::time::Instant;
use tonic::transport::Channel;

use super::{LinkState, NodeConnection};
use crate::connection::circuit::{Admission, WAIT_MAX, WAIT_MIN};
use crate::connection::error::ConnectionError;

/// Callers wait for a probe until it has run for this long.
const PROBE_WAIT_MAX: Duration = Duration::from_millis(500);

impl NodeConnection {
    /// Like [`Self::channel`], but first replaces a connection that has ended, was refused, or presented an earlier
    /// certificate.
    ///
    /// # Errors
    /// Why the node cannot be reached.
    pub async fn fresh_channel(&self, deadline: Instant) -> Result<Channel, ConnectionError> {
        self.retire_outdated_link();
        let open = match self.channel(deadline).await {
            Err(open @ ConnectionError::CircuitOpen { .. }) => open,
            other => return other,
        };
        let probe = {
            let mut state = self.0.state.lock();
            if state.attempt_failed.is_some() && !state.refuses {
                return Err(open);
            }
            let is_due = state.attempt_failed.is_none_or(|at| at.elapsed() >= WAIT_MIN);
            // A refusal is cheap, so the backoff is skipped.
            if is_due && state.circuit.admit(Instant::now() + WAIT_MAX) == Admission::Probe {
                state.link = LinkState::Connecting(self.0.connect(None, state.connect_timeout));
            }
            match &state.link {
                LinkState::Up(link) => return Ok(link.channel()),
                LinkState::Connecting(probe) => probe.clone(),
                LinkState::Down => return Err(open),
            }
        };
        let until = deadline.min(probe.since + PROBE_WAIT_MAX);
        self.connected(probe, until).await.map(|link| link.channel()).map_err(|_| open)
    }

    /// Stops using a connection from before the last renewal of the certificate; its calls continue. A node that no
    /// longer trusts the old certificate would close the connection at the next call.
    fn retire_outdated_link(&self) {
        let renewals = self.0.options.tls.renewals();
        let mut state = self.0.state.lock();
        if matches!(state.link, LinkState::Up(_)) && std::mem::replace(&mut state.renewals, renewals) != renewals {
            state.link = LinkState::Down;
        }
    }
}
