//! Keeps apart the responses that etcd's Go client cannot handle in quick succession.
//!
//! The client closes a watch in a goroutine. Until that goroutine has ended,
//! - the end of the stream or of its last other watch deadlocks the client, if the watch was refused;
//! - a refusal can deadlock it, and a progress notification for all watches makes it panic, if the server has canceled
//!   the watch.
//!
//! A loss of access causes these sequences, because it ends watches and streams here, but not in etcd. A compaction or
//! the loss of the leader can still coincide with a refusal, as in etcd.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The time that the client gets to close a watch.
pub(crate) const CLOSING_TIME: Duration = Duration::from_secs(1);

/// The kinds of messages that must wait, or make others wait.
#[derive(Clone, Copy)]
pub(super) enum Paced {
    Refusal,
    /// The cancellation of a watch whose user has lost access.
    Revocation,
    /// A progress notification for all watches.
    Broadcast,
    /// The error that ends the stream.
    Failure,
}

/// When a stream last sent a refusal, and a revocation.
#[derive(Default)]
pub(super) struct Pacing {
    refused: Option<Instant>,
    revoked: Option<Instant>,
}

impl Pacing {
    /// Waits until the stream may send the message, which it must then send at once.
    pub(super) async fn admit(&mut self, message: Paced) {
        let closing_since = match message {
            Paced::Refusal | Paced::Broadcast => self.revoked,
            Paced::Revocation | Paced::Failure => self.refused,
        };
        if let Some(since) = closing_since.filter(|since| since.elapsed() < CLOSING_TIME) {
            Box::pin(sleep_until(since + CLOSING_TIME)).await;
        }
        match message {
            Paced::Refusal => self.refused = Some(Instant::now()),
            Paced::Revocation => self.revoked = Some(Instant::now()),
            Paced::Broadcast | Paced::Failure => {}
        }
    }
}
