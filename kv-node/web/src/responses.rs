//! Charges large HTTP responses to the node's memory account until the client has read them.
//!
//! The size of a response is known only once it exists. If the response to a read does not fit, it is dropped, and the
//! read is repeated once the memory is reserved.
//!
//! Invariants: the response to a write is always sent; a [`DeferredBody`] is encoded only once its expected size is
//! reserved.
//!
//! Not here: request bodies (`rest::input`); disconnecting clients that do not read (kv-node-listeners, `http`).

use std::time::Duration;

use axum::body::{HttpBody as _, to_bytes};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use kv_memory::{Charge, Class};
use kv_net::http::UnsentBytes;
use kv_proto::errors::{Outcome, ServiceError};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use crate::call::{Call, DeferredBody, Reservation};
use crate::problem::Problem;

/// Bodies up to this size are not charged and count as connection overhead, so large bodies cannot starve them.
pub(crate) const SMALL_BYTES: usize = 32 << 10;

struct ChargedBytes<C> {
    bytes: Bytes,
    unsent: UnsentBytes,
    _charge: C,
}

impl<C> AsRef<[u8]> for ChargedBytes<C> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<C> Drop for ChargedBytes<C> {
    fn drop(&mut self) {
        self.unsent.remove(self.bytes.len());
    }
}

/// Returns the error for a response that finds no memory.
pub(crate) fn overloaded() -> Problem {
    full("the node's memory for unread HTTP responses")
}

fn full(queue: &str) -> Problem {
    ServiceError::Overloaded { queue: queue.to_owned(), retry_after: Duration::from_secs(1) }.into()
}

/// Charges the `bytes` that a read has collected so far from several calls. If they do not fit, the read must return
/// the error, and [`read`] repeats it with `retry_bytes`.
pub(crate) fn collect(call: &Call, bytes: usize, retry_bytes: usize) -> Result<(), Problem> {
    if bytes <= SMALL_BYTES {
        return Ok(());
    }
    let mut reservation = call.reservation();
    let charge = reservation.charge.get_or_insert_with(|| call.charge(Class::HttpResponses));
    if bytes <= charge.bytes() || charge.try_overdraw(bytes) {
        return Ok(());
    }
    reservation.charge = None;
    reservation.needed_bytes = Some(retry_bytes);
    Err(overloaded())
}

/// Runs a read, and repeats it until its response fits or the request's deadline has passed.
pub(crate) async fn read<'a>(
    call: &Call,
    run: impl Fn() -> BoxFuture<'a, Result<Response, Problem>>,
) -> Result<Response, Problem> {
    loop {
        let mut response = run().await.into_response();
        let deferred = response.extensions_mut().remove::<DeferredBody>();
        let size = deferred.as_ref().map(|body| body.bytes).or_else(|| large_size(&response));
        let Reservation { charge: reserved, needed_bytes, .. } = std::mem::take(&mut *call.reservation());
        let Some(mut bytes) = needed_bytes.or(size) else { return Ok(response) };
        let mut charge = reserved.unwrap_or_else(|| call.charge(Class::HttpResponses));
        // An earlier attempt may have found that the body is larger than expected.
        let mut fits = needed_bytes.is_none() && charge.try_overdraw(bytes.max(charge.bytes()));
        if let Some(body) = deferred.filter(|_| fits) {
            let encoded = encode_by_deadline(call, call.owner().tenant, body.bytes, move || (body.encode)()).await?;
            bytes = encoded.len();
            *response.body_mut() = encoded.into();
            // The error of an estimate is not worth a second encoding.
            fits = bytes - bytes / 4 <= charge.bytes() || charge.try_overdraw(bytes);
            if !fits {
                // Waiters that kept their expected sizes could fill the account and block each other.
                charge.set(0);
            }
        }
        if fits {
            charge.set(bytes);
            return Ok(attach_to_response(call, response, charge).await);
        }
        drop(response);
        timeout_at(call.deadline, charge.resize(bytes)).await.map_err(|_| overloaded())?;
        *call.reservation() = Reservation { charge: Some(charge), needed_bytes: None, is_repeated: true };
    }
}

/// Encodes about `bytes` in the node's work queue.
pub(crate) async fn encode<T: Send + 'static>(
    call: &Call,
    tenant: u32,
    bytes: usize,
    encoder: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    let (sender, encoded) = oneshot::channel();
    call.shared.node.encode(tenant, bytes, Box::new(move || drop(sender.send(encoder())))).await;
    encoded.await.map_err(|_| {
        let why = "encoding the response panicked, or the node is stopping".to_owned();
        ServiceError::Internal { why, outcome: Outcome::NotApplied }.into()
    })
}

/// Like [`encode`], but fails at the request's deadline.
pub(crate) async fn encode_by_deadline<T: Send + 'static>(
    call: &Call,
    tenant: u32,
    bytes: usize,
    encoder: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    let encoded = timeout_at(call.deadline, encode(call, tenant, bytes, encoder)).await;
    encoded.map_err(|_| full("the node's queue of large responses to encode"))?
}

/// Charges the response to a write, even if it does not fit.
pub(crate) async fn written(call: &Call, response: Response) -> Response {
    let Some(bytes) = large_size(&response) else { return response };
    let mut charge = call.charge(Class::HttpResponses);
    if !charge.try_overdraw(bytes) {
        charge.set(bytes);
    }
    attach_to_response(call, response, charge).await
}

/// Charges a part of a body until it has been sent, or fails without waiting.
pub(crate) fn hold(call: &Call, bytes: Bytes) -> Result<Bytes, Problem> {
    if bytes.len() <= SMALL_BYTES {
        return Ok(bytes);
    }
    let mut charge = call.charge(Class::HttpResponses);
    if charge.try_overdraw(bytes.len()) { Ok(attach(call, bytes, charge)) } else { Err(overloaded()) }
}

/// Returns the size of a body that needs a charge. A stream charges its parts instead.
fn large_size(response: &Response) -> Option<usize> {
    response.body().size_hint().exact().map(|bytes| bytes as usize).filter(|bytes| *bytes > SMALL_BYTES)
}

async fn attach_to_response(call: &Call, response: Response, charge: Charge) -> Response {
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.expect("a body of known length is in memory");
    Response::from_parts(head, attach(call, bytes, charge).into())
}

/// Keeps a charge until a part of a body has been sent.
pub(crate) fn attach(call: &Call, bytes: Bytes, charge: impl Send + 'static) -> Bytes {
    let unsent = call.head.extensions.get::<UnsentBytes>().cloned().unwrap_or_default();
    unsent.add(bytes.len());
    Bytes::from_owner(ChargedBytes { bytes, unsent, _charge: charge })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::http::StatusCode;
    use futures::stream::BoxStream;
    use futures::{FutureExt as _, future, poll};
    use kv_memory::Account;
    use kv_net::http::RepeatedRead;
    use kv_proto::pb::v1::GetRequest;
    use tokio::time::Instant;
    use tonic::{Request, Status};

    use super::*;
    use crate::call::{Node, Shared, decode};

    /// Larger than the account, so that it needs the overdraft.
    const LARGE_BYTES: usize = 2 << 20;

    /// Every get waits for memory in vain. Its error says whether it was repeated.
    struct FullNode;

    #[tonic::async_trait]
    impl Node for FullNode {
        async fn call(&self, _: &'static str, request: Request<Bytes>) -> Result<Bytes, Status> {
            let queue = format!("memory for {:?}", request.extensions().get::<RepeatedRead>());
            let header = decode::<GetRequest>(request.into_inner()).unwrap().header.unwrap();
            tokio::time::sleep(Duration::from_millis(header.timeout_ms.into())).await;
            Err(ServiceError::Overloaded { queue, retry_after: Duration::ZERO }.into())
        }

        async fn stream(
            &self,
            path: &'static str,
            _: Request<Bytes>,
        ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
            Err(Status::unimplemented(path))
        }

        fn answers_to(&self, _: &str) -> bool {
            true
        }
    }

    pub(crate) fn call() -> Call {
        let shared = Shared::new(Arc::new(FullNode), Account::new(1 << 20));
        Call::new(Arc::new(shared), axum::http::Request::new(()).into_parts().0)
    }

    fn large() -> Response {
        vec![0; LARGE_BYTES].into_response()
    }

    #[test]
    fn unread_responses_block_large_ones_until_they_are_released() {
        let call = call();
        let large = Bytes::from(vec![0; LARGE_BYTES]);
        let unread = hold(&call, large.clone()).unwrap();
        assert!(hold(&call, large.clone()).is_err() && hold(&call, "small".into()).is_ok());
        drop(unread);
        assert!(hold(&call, large).is_ok());
    }

    #[tokio::test]
    async fn a_read_that_does_not_fit_is_repeated_in_its_turn() {
        let call = call();
        let runs = AtomicUsize::new(0);
        let run = || {
            assert_eq!(call.reservation().is_repeated, runs.fetch_add(1, Ordering::Relaxed) > 0);
            future::ok(large()).boxed()
        };
        let unread = written(&call, large()).await;
        let mut waiting = pin!(read(&call, run));
        assert!(poll!(&mut waiting).is_pending());
        drop(unread);
        let response = waiting.await.unwrap();
        assert_eq!((runs.load(Ordering::Relaxed), call.shared.memory.used(Class::HttpResponses)), (2, LARGE_BYTES));
        drop(response);
        assert_eq!(call.shared.memory.used(Class::HttpResponses), 0);
    }

    #[tokio::test]
    async fn a_read_that_cannot_charge_its_values_runs_again_with_more_memory() {
        let call = call();
        let used = || call.shared.memory.used(Class::HttpResponses);
        let unread = written(&call, large()).await;
        let run = || {
            let collected = collect(&call, LARGE_BYTES, 2 * LARGE_BYTES);
            assert_eq!(used(), if collected.is_ok() { 2 * LARGE_BYTES } else { LARGE_BYTES });
            future::ready(collected.map(|()| large())).boxed()
        };
        let mut waiting = pin!(read(&call, run));
        assert!(poll!(&mut waiting).is_pending());
        drop(unread);
        let response = waiting.await.unwrap();
        assert_eq!((large_size(&response), used()), (Some(LARGE_BYTES), LARGE_BYTES));
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_for_the_nodes_memory_beyond_its_first_attempt() {
        let call = call();
        let refused = call.read("default", |header| GetRequest { header, ..GetRequest::default() }).await;
        let refused = refused.unwrap_err();
        assert!(refused.0.detail.contains("RepeatedRead"), "{refused:?}");
        assert_eq!(refused.into_response().status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(Instant::now(), call.deadline);
    }

    /// Reads a deferred body of [`LARGE_BYTES`] behind an unread response. Returns how often the body was encoded.
    async fn count_encodings(expected_bytes: usize) -> usize {
        let call = call();
        let encodings = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&encodings);
        let encode = Arc::new(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            Bytes::from(vec![0; LARGE_BYTES])
        });
        let body = DeferredBody { bytes: expected_bytes, encode };
        let unread = written(&call, large()).await;
        let mut waiting = pin!(read(&call, || future::ok(axum::Extension(body.clone()).into_response()).boxed()));
        assert!(poll!(&mut waiting).is_pending());
        assert_eq!(Arc::strong_count(&body.encode), 1, "a waiting read holds no entries");
        assert_eq!(call.shared.memory.used(Class::HttpResponses), LARGE_BYTES);
        drop(unread);
        let response = waiting.await.unwrap();
        assert_eq!(large_size(&response), Some(LARGE_BYTES));
        assert_eq!(call.shared.memory.used(Class::HttpResponses), LARGE_BYTES);
        encodings.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn a_deferred_body_is_not_encoded_until_it_has_memory() {
        assert_eq!(count_encodings(2 * LARGE_BYTES).await, 1);
    }

    #[tokio::test]
    async fn a_deferred_body_that_is_larger_than_expected_waits_for_its_real_size() {
        assert_eq!(count_encodings(2 * SMALL_BYTES).await, 2);
    }

    #[tokio::test]
    async fn without_room_a_read_fails_at_its_deadline_and_a_write_is_answered() {
        let call = Call { deadline: Instant::now(), ..call() };
        let _unread = [written(&call, large()).await, written(&call, large()).await];
        assert_eq!(call.shared.memory.used(Class::HttpResponses), 2 * LARGE_BYTES);
        let refusal = read(&call, || future::ok(large()).boxed()).await.unwrap_err();
        assert_eq!(refusal.status(), StatusCode::TOO_MANY_REQUESTS);
    }
}
