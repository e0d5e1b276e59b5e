//! Both ends of the stream on which a node forwards its job batches to one peer (docs/adr/0133).
//!
//! Invariants: each batch is evaluated on its own and answered when it completes, so a slow shard delays no other
//! beyond [`HOLD_MAX`]; the chunks of different replies alternate; the end of the stream cancels all its batches.
//!
//! Not here: retries (`submit::deliver`); the evaluation (`service`, `execute`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use kv_memory::Charge;
use kv_node_base::panics;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::pb::redis::v1::redis_peer_service_client::RedisPeerServiceClient;
use kv_proto::pb::redis::v1::{EvaluateRequest, EvaluateStreamRequest, EvaluateStreamResponse};
use kv_raft::grouping::Grouping;
use kv_raft::panics::{Scope, contain_future};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::peer_streams::{Arrival, Inbox, Requests};

/// The largest request on the stream, and the size of a reply's chunks. The stream's buffers keep this size.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// The longest time for which batches or their replies wait for others of their group. Only saturated nodes come near it,
/// because a group also ends after twice the time of its fastest batch.
pub(super) const HOLD_MAX: Duration = Duration::from_millis(100);

/// Capacity of the queue to the transport.
pub(super) const CHUNKS_UNSENT: usize = 16;

/// The reply to one batch, while its chunks arrive.
#[derive(Default)]
pub(super) struct ReplyInbox {
    encoded: Vec<u8>,
    ended: Option<Result<(), ServiceError>>,
}

impl Inbox for ReplyInbox {
    type Request = EvaluateStreamRequest;
    type Response = EvaluateStreamResponse;
    /// An encoded `EvaluateResponse`.
    type Item = Result<Bytes, ServiceError>;

    fn call(
        channel: Channel,
        requests: Requests<EvaluateStreamRequest>,
    ) -> BoxFuture<'static, Result<Streaming<EvaluateStreamResponse>, Status>> {
        let mut client = RedisPeerServiceClient::new(channel);
        Box::pin(async move { Ok(client.evaluate_stream(requests).await?.into_inner()) })
    }

    fn id(chunk: &EvaluateStreamResponse) -> u64 {
        chunk.id
    }

    fn cancellation(id: u64) -> EvaluateStreamRequest {
        EvaluateStreamRequest { id, ..EvaluateStreamRequest::default() }
    }

    fn push(&mut self, chunk: EvaluateStreamResponse, _is_awaited: bool) -> Arrival {
        self.encoded.extend_from_slice(&chunk.data);
        if chunk.has_more {
            return Arrival::Continues;
        }
        self.ended = Some(chunk.failure.map_or(Ok(()), |failure| Err(ServiceError::from_failure(failure))));
        Arrival::Last
    }

    fn pop(&mut self) -> Option<Self::Item> {
        Some(self.ended.take()?.map(|()| std::mem::take(&mut self.encoded).into()))
    }
}

/// An encoded `EvaluateResponse` with its memory, or the error that replaces it.
pub(super) type EncodedReply = Result<(Bytes, Charge), ServiceError>;

/// Serves the calls of a stream until it ends. Returns the error with which it has ended.
pub(super) async fn serve(
    mut calls: impl Stream<Item = Result<EvaluateStreamRequest, Status>> + Unpin,
    chunks: mpsc::Sender<EvaluateStreamResponse>,
    evaluate: impl Fn(EvaluateRequest) -> BoxFuture<'static, EncodedReply>,
) -> Option<Status> {
    // A task for each batch lets the batches of one peer use several CPUs. The sender's memory bounds their number.
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::new();
    let grouping = Arc::new(Grouping::new(HOLD_MAX, Duration::ZERO));
    loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => {
                if let Ok(id) = ended {
                    running.remove(&id);
                }
            }
            call = calls.next() => match call {
                Some(Ok(EvaluateStreamRequest { id, request: Some(request), is_grouped })) => {
                    let evaluation = in_group(evaluate(request), is_grouped.then(|| Arc::clone(&grouping)));
                    running.insert(id, tasks.spawn(reply(id, evaluation, chunks.clone())));
                }
                Some(Ok(EvaluateStreamRequest { id, request: None, .. })) => running.remove(&id).iter().for_each(|task| task.abort()),
                Some(Err(status)) => return Some(status),
                None => return None,
            },
        }
    }
}

/// Completes an evaluation together with the others of its group, so that their replies share a message.
async fn in_group(evaluation: BoxFuture<'static, EncodedReply>, grouping: Option<Arc<Grouping>>) -> EncodedReply {
    let Some(grouping) = grouping else { return evaluation.await };
    let member = grouping.join(1, true);
    let evaluated = evaluation.await;
    drop(member);
    grouping.turn().await;
    evaluated
}

/// Sends the reply to a call, and returns the call's id.
async fn reply(
    id: u64,
    evaluation: impl Future<Output = EncodedReply>,
    chunks: mpsc::Sender<EvaluateStreamResponse>,
) -> u64 {
    let evaluated = contain_future(Scope::Request, evaluation).await;
    let (mut encoded, _charge, mut failure) = match evaluated.unwrap_or_else(|panicked| Err(panics::error(panicked))) {
        Ok((encoded, charge)) => (encoded, Some(charge), None),
        Err(error) => (Bytes::new(), None, Some(Explained::from(error).to_failure())),
    };
    loop {
        let data = encoded.split_to(encoded.len().min(CHUNK_BYTES));
        let has_more = !encoded.is_empty();
        if chunks.send(EvaluateStreamResponse { id, data, has_more, failure: failure.take() }).await.is_err()
            || !has_more
        {
            return id;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kv_memory::{Account, Class, Owner};
    use kv_node_base::refusals::refused;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    const NEVER: u64 = u64::MAX;

    /// Runs a test beside a server that replies with `shard_id` bytes. It refuses 0, and never completes [`NEVER`].
    async fn with_server(
        test: impl AsyncFnOnce(&Account, mpsc::Sender<EvaluateStreamRequest>, mpsc::Receiver<EvaluateStreamResponse>),
    ) {
        let account = Account::new(1 << 30);
        let evaluate = |request: EvaluateRequest| {
            let mut charge = account.charge(Class::ForwardedResponses, Owner::default());
            charge.set(1);
            async move {
                match request.shard_id {
                    0 => Err(refused("empty")),
                    NEVER => std::future::pending().await,
                    bytes => Ok((vec![7; bytes as usize].into(), charge)),
                }
            }
            .boxed()
        };
        let (calls, received) = mpsc::channel(8);
        let (sent, chunks) = mpsc::channel(1);
        tokio::join!(serve(ReceiverStream::new(received).map(Ok), sent, evaluate), test(&account, calls, chunks));
    }

    fn call(id: u64, shard_id: u64) -> EvaluateStreamRequest {
        let request = Some(EvaluateRequest { shard_id, ..EvaluateRequest::default() });
        EvaluateStreamRequest { id, request, is_grouped: false }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_batch_delays_the_replies_of_its_group_only_briefly() {
        with_server(async |_, calls, mut chunks| {
            let began = tokio::time::Instant::now();
            for (id, bytes) in [(1, NEVER), (2, NEVER), (3, 5)] {
                calls.send(EvaluateStreamRequest { is_grouped: true, ..call(id, bytes) }).await.unwrap();
            }
            assert_eq!(chunks.recv().await.map(|chunk| chunk.id), Some(3));
            assert!(began.elapsed() <= HOLD_MAX);
        })
        .await;
    }

    #[tokio::test]
    async fn neither_a_stalled_batch_nor_a_large_reply_delays_the_others() {
        with_server(async |_, calls, mut chunks| {
            for (id, bytes) in [(1, NEVER), (2, 10 * CHUNK_BYTES as u64), (3, 5), (4, 0)] {
                calls.send(call(id, bytes)).await.unwrap();
            }
            let mut inboxes = BTreeMap::<u64, ReplyInbox>::new();
            let mut replies = Vec::new();
            while replies.len() < 3 {
                let chunk = chunks.recv().await.unwrap();
                let inbox = inboxes.entry(chunk.id).or_default();
                inbox.push(chunk, true);
                replies.extend(inbox.pop().map(|reply| reply.map(|encoded| encoded.len())));
            }
            assert_eq!(replies, [Ok(5), Err(refused("empty")), Ok(10 * CHUNK_BYTES)]);
        })
        .await;
    }

    #[tokio::test]
    async fn a_cancellation_drops_only_its_batch() {
        with_server(async |account, calls, mut chunks| {
            for call in [call(1, NEVER), call(2, NEVER), ReplyInbox::cancellation(1), call(3, 1)] {
                calls.send(call).await.unwrap();
            }
            assert_eq!(chunks.recv().await.map(|chunk| chunk.id), Some(3));
            assert_eq!(account.used(Class::ForwardedResponses), 1);
        })
        .await;
    }
}
