//! A round: some seconds of one protocol's load, on keys and with a history of its own.
//!
//! A round is judged and its keys are deleted while the next one runs. This bounds the driver's memory and the data
//! set.
//!
//! Not here: pacing (load); the requests (grpc, redis, etcd).

use anyhow::Result;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

/// Outlasts a round and its checks, and ends within the warm-up.
pub(super) const RETENTION_SECONDS: u64 = 120;

pub(super) trait Round: Send + Sync + 'static {
    const PROTOCOL: &'static str;

    /// Sends exactly one request, and records it. Fails if it gets no successful answer.
    fn request(&self, ticket: Ticket) -> impl Future<Output = Result<()>> + Send;

    /// Reads the final state, judges the history and deletes the round's keys, unless a later round does that. All
    /// requests have ended.
    fn finish(self) -> impl Future<Output = Result<()>> + Send;
}

/// The order to send one request, with its random choices.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    /// Counts the protocol's requests.
    pub(super) number: u64,
    /// Selects the kind of request: 0 to 99.
    pub(super) percentile: u8,
    /// Selects the key.
    pub(super) choice: u64,
    pub(super) deadline: Instant,
}

/// A value of 128 bytes that only this number yields.
pub(super) fn value(number: u64) -> String {
    let mut random = StdRng::seed_from_u64(number);
    [(); 4].map(|()| format!("{:032x}", random.random::<u128>())).concat()
}
