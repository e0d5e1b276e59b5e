//! Heartbeats from the coordinator of a staged transaction to the leaders of its shards. Such a transaction holds its
//! locks for seconds, and without heartbeats a leader would presume it abandoned and abort it.
//!
//! Invariants: heartbeats are kept only in memory, and affect only when recovery starts, never its outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kv_proto::ids::ClientId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{ParticipateResponse, TransactionStep};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::reference::TransactionRef;
use crate::requests::{self, validate};
use crate::serve::Server;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// A staged transaction without a heartbeat for this long is presumed abandoned.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// The time of each staged transaction's last heartbeat, by its client id.
#[derive(Default)]
pub(super) struct Heartbeats(Mutex<BTreeMap<ClientId, Instant>>);

impl Heartbeats {
    fn record(&self, client: ClientId) {
        let mut received = self.0.lock();
        received.retain(|_, at| at.elapsed() < HEARTBEAT_TIMEOUT);
        received.insert(client, Instant::now());
    }

    /// Returns how long a transaction may hold its locks in total. It has held them for `waited` so far.
    pub(super) fn grace(&self, client: ClientId, waited: Duration) -> Duration {
        let silence = self.0.lock().get(&client).map_or(waited, Instant::elapsed);
        waited.saturating_sub(silence) + HEARTBEAT_TIMEOUT
    }
}

pub(super) fn is_heartbeat(request: &Request) -> bool {
    matches!(request, Request::Participate(part) if part.step() == TransactionStep::Heartbeat)
}

impl Server {
    /// Records a heartbeat and returns its response. Returns `None` for any other request.
    pub(in crate::serve) fn accept_heartbeat(&self, request: &Request) -> Option<Response> {
        if !is_heartbeat(request) {
            return None;
        }
        self.coordinator.heartbeats.record(validate::session_tag(requests::header(request))?.client);
        Some(Response::Participate(ParticipateResponse::default()))
    }

    /// Runs `work` while sending heartbeats to all shards of the transaction.
    pub(super) async fn with_heartbeats<T>(&self, transaction: &TransactionRef, work: impl Future<Output = T>) -> T {
        let mut shards = transaction.participants.clone();
        shards.dedup();
        let heartbeats = join_all(shards.into_iter().map(|shard| async move {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                let heartbeat = transaction.step(shard, TransactionStep::Heartbeat);
                // After a failure, the next heartbeat looks for the leader again.
                let _ = self.participate(heartbeat, Instant::now() + HEARTBEAT_TIMEOUT / 2).await;
            }
        }));
        let mut work = std::pin::pin!(work);
        tokio::select! {
            result = &mut work => result,
            _ = heartbeats => work.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transaction_is_overdue_only_after_its_heartbeats_stop() {
        let heartbeats = Heartbeats::default();
        let is_overdue = |waited| waited >= heartbeats.grace(ClientId(7), waited);
        assert!(!is_overdue(HEARTBEAT_INTERVAL) && is_overdue(HEARTBEAT_TIMEOUT));
        heartbeats.record(ClientId(7));
        assert!(!is_overdue(10 * HEARTBEAT_TIMEOUT));
        sleep(HEARTBEAT_TIMEOUT).await;
        assert!(is_overdue(11 * HEARTBEAT_TIMEOUT));
    }
}
