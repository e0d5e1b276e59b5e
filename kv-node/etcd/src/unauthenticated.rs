//! The calls whose messages are read although the client has no valid credentials.
//!
//! Invariants: such a call reaches no keyspace, and reads at most [`UNAUTHENTICATED_BYTES_MAX`].
//!
//! Not here: checking passwords and tokens (kv-node, `listen::etcd`).

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use kv_proto::encoded::decode;
use kv_proto::pb::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_proto::pb::etcd::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use prost::Message;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::framing::{Body, MessageReader, frame, until_stopped};
use crate::watch::CLOSING_TIME;

/// The limit on the whole body of a call. It exceeds any name with its password, and the bounds of any watch.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;

/// How long the message of a unary call may take to arrive.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

fn limited(body: Body, too_large: Error) -> MessageReader {
    let mut bytes = 0;
    let count = move |piece: Bytes| {
        bytes += piece.len();
        ready(if bytes > UNAUTHENTICATED_BYTES_MAX { Err(too_large.clone()) } else { Ok(piece) })
    };
    MessageReader::new(body.and_then(count).boxed())
}

/// Reads the request of a unary call.
pub async fn request<M: Message + Default>(body: Body) -> Result<M, Error> {
    let message = timeout(MESSAGE_TIMEOUT, limited(body, Error::TooLarge).single()).await;
    Ok(decode(message.map_err(|_| Error::TimedOut)??)?)
}

/// Returns the body of a unary call's response.
pub fn response(message: &impl Message) -> Body {
    stream::iter([Ok(frame(message))]).boxed()
}

/// Refuses every watch of a stream, and leaves the stream open, as etcd does. jetcd gets a new token after such a
/// refusal, but not after the failure of a stream.
pub fn refuse_watches(body: Body, header: ResponseHeader, error: Error, stop: &CancellationToken) -> Body {
    let refusal = frame(&WatchResponse {
        header: Some(header),
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: error.cancel_reason(),
        ..WatchResponse::default()
    });
    let respond = move |message: Bytes| {
        let creates = |request: WatchRequest| matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
        ready(decode(message).map(|request| creates(request).then(|| refusal.clone())).map_err(Error::from))
    };
    let delay = |error: Error| sleep(CLOSING_TIME).map(|()| Err(error));
    let refusals = limited(body, error).messages().try_filter_map(respond).or_else(delay);
    until_stopped(refusals.chain(stream::pending()).boxed(), stop)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::etcd::etcdserverpb::{AuthenticateRequest, WatchCreateRequest};

    use super::*;
    use crate::framing::prefix;

    #[tokio::test(start_paused = true)]
    async fn a_login_message_is_bounded_in_size_and_time() {
        let start = || stream::iter([Ok(prefix(1 << 20, 0).into())]);
        let stalled = start().chain(stream::pending()).boxed();
        assert_eq!(request::<AuthenticateRequest>(stalled).await, Err(Error::TimedOut));
        let endless = start().chain(stream::repeat(Ok(Bytes::from_static(&[0; 100])))).boxed();
        assert_eq!(request::<AuthenticateRequest>(endless).await, Err(Error::TooLarge));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_refused_watches_ends_at_the_limit_or_at_shutdown() {
        let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest::default()));
        let create = frame(&WatchRequest { request_union });
        for (sent, refused, end) in
            [(2, 2, Error::Stopped), (usize::MAX, UNAUTHENTICATED_BYTES_MAX / create.len(), Error::NoUser)]
        {
            let stop = CancellationToken::new();
            let requests = stream::repeat(Ok(create.clone())).take(sent).boxed();
            let mut responses = refuse_watches(requests, ResponseHeader::default(), Error::NoUser, &stop);
            for _ in 0..refused {
                assert!(responses.next().await.unwrap().unwrap().ends_with(Error::NoUser.text().as_bytes()));
            }
            if end == Error::Stopped {
                stop.cancel();
            }
            let began = tokio::time::Instant::now();
            assert_eq!(responses.next().await, Some(Err(end.clone())));
            assert_eq!(began.elapsed() >= CLOSING_TIME, end == Error::NoUser);
        }
    }
}
