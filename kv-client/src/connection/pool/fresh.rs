//! Channels for callers that make one attempt at one particular node, as nodes do among themselves. To them, an open
//! circuit would make a restarted node seem down.
//!
//! Invariants: a node whose last connection attempt timed out fails the caller at once; attempts are at least
//! [`WAIT_MIN`] apart.
//!
//! Not here: requests that can retry or go to another node, which never wait for a probe (`pool`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use tonic::transport::Channel;

use super::{Connected, LinkState, NodeConnection};
use crate::connection::circuit::{Admission, WAIT_MAX, WAIT_MIN};
use crate::connection::error::ConnectionError;
use crate::connection::pipeline::Link;

/// Callers wait for a probe until it has run for this long.
const PROBE_WAIT_MAX: Duration = Duration::from_millis(500);

/// Distinguishes a connection from the earlier and later ones to the same node.
#[derive(Clone, Debug)]
#[doc(hidden)] // Public for kv-node.
pub struct ConnectionId(Weak<Link>);

impl PartialEq for ConnectionId {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl NodeConnection {
    /// Like [`Self::channel`], but first replaces a connection that has ended, was refused, or presented an earlier
    /// certificate.
    ///
    /// # Errors
    /// Why the node cannot be reached.
    pub async fn fresh_channel(&self, deadline: Instant) -> Result<Channel, ConnectionError> {
        Ok(self.fresh_link(deadline).await?.channel())
    }

    /// Like [`Self::fresh_channel`], for a caller that keeps a stream on the channel, and replaces it with the connection.
    ///
    /// # Errors
    /// Why the node cannot be reached.
    #[doc(hidden)] // Public for kv-node.
    pub async fn identified_channel(&self, deadline: Instant) -> Result<(Channel, ConnectionId), ConnectionError> {
        let link = self.fresh_link(deadline).await?;
        Ok((link.channel(), ConnectionId(Arc::downgrade(&link))))
    }

    pub(super) async fn fresh_link(&self, deadline: Instant) -> Connected {
        self.retire_outdated_link();
        match self.link(deadline).await {
            // Boxed, so that this rare path does not enlarge the future of every call.
            Err(open @ ConnectionError::CircuitOpen { .. }) => Box::pin(self.probe_now(open, deadline)).await,
            other => other,
        }
    }

    /// Waits for a probe of a node whose circuit is `open`.
    async fn probe_now(&self, open: ConnectionError, deadline: Instant) -> Connected {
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
                LinkState::Up(link) => return Ok(Arc::clone(link)),
                LinkState::Connecting(probe) => probe.clone(),
                LinkState::Down => return Err(open),
            }
        };
        let until = deadline.min(probe.since + PROBE_WAIT_MAX);
        self.connected(probe, until).await.map_err(|_| open)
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
