//! Paces the server's side of clients' TLS handshakes, whose signatures each take about a millisecond of CPU.
//!
//! Not here: which handshakes are exempt (`acceptor`).

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::Handle;

use crate::pacer::Pacer;

/// Starts one handshake and continues one per worker thread and scheduler round.
#[derive(Default)]
pub(super) struct HandshakePacing {
    /// One pair per worker thread, so that handshakes can use all of them.
    queues: OnceLock<Vec<HandshakeQueues>>,
    handshakes: AtomicUsize,
}

/// Separate queues, so that new handshakes cannot starve those that have already cost a signature.
struct HandshakeQueues {
    starting: Pacer,
    continuing: Pacer,
}

impl HandshakePacing {
    /// Runs a handshake, and waits before each of its steps. A later step verifies the client's certificate.
    /// `start` is a closure because rustls already signs while it creates the future.
    pub(super) async fn run<F: Future + Unpin>(&self, start: impl FnOnce() -> F) -> F::Output {
        let queues = self.next_queues();
        queues.starting.wait().await;
        queues.continuing.pace(&mut start()).await
    }

    fn next_queues(&self) -> &HandshakeQueues {
        let queues = self.queues.get_or_init(|| {
            let workers = 0..Handle::current().metrics().num_workers();
            workers.map(|_| HandshakeQueues { starting: Pacer::new(1), continuing: Pacer::new(1) }).collect()
        });
        let number = self.handshakes.fetch_add(1, Ordering::Relaxed);
        queues.get(number % queues.len()).expect("a remainder is less than the length")
    }
}
