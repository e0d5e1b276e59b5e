//! One HTTP exchange, from the connection to the last byte of the response.
//!
//! Invariant: an exchange ends when no data moves for its stall timeout, in either direction, and never because it is
//! long.

use std::convert::Infallible;
use std::error::Error;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioExecutor;
use object_store::client::HttpRequest;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::codegen::http::header::PROXY_AUTHORIZATION;
use tonic::codegen::http::uri::Scheme;
use tonic::codegen::http::{Request, Response, Uri};

use super::dialer::Dialer;
use super::failure::{Failure, Kind};
use crate::s3_settings::Proxies;

/// The progress of an upload is seen in steps of this size.
const UPLOAD_CHUNK_BYTES: usize = 64 << 10;

/// Socket buffers hide the progress of up to this much of an upload. They get the time to drain at
/// [`DRAIN_BYTES_PER_SECOND`].
const BUFFERED_BYTES_MAX: usize = 4 << 20;
const DRAIN_BYTES_PER_SECOND: usize = 32 << 10;

/// Limits what a `Content-Length` can make the client allocate in advance.
const PREALLOCATED_BYTES_MAX: usize = 32 << 20;

/// As in Go's tools, these hosts are never proxied: a proxy would connect to its own machine.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

/// An HTTP client with a pool of connections.
pub(super) struct Http {
    client: Client<HttpsConnector<Dialer>, Upload>,
    proxies: Arc<Matcher>,
}

impl Http {
    pub(super) fn new(tls: &Arc<ClientConfig>, Proxies { http, https, exempt, .. }: Proxies) -> Self {
        let proxies =
            Arc::new(Matcher::builder().http(http).https(https).no(format!("{exempt},{LOOPBACK}")).build_lossy());
        let dialer = Dialer { tls: Arc::clone(tls), proxies: Arc::clone(&proxies) };
        let connector: HttpsConnector<Dialer> = HttpsConnector::from((dialer, Arc::clone(tls)));
        Self { client: Client::builder(TokioExecutor::new()).build(connector), proxies }
    }

    /// The proxy that forwards a plain HTTP request, and that may respond in place of the server.
    pub(super) fn forwarding_proxy(&self, server: &Uri) -> Option<Intercept> {
        self.proxies.intercept(server).filter(|_| server.scheme() == Some(&Scheme::HTTP))
    }

    /// Sends a request whose body is one `Bytes`, and reads the whole response.
    pub(super) async fn send(&self, request: HttpRequest, stall_timeout: Duration) -> Result<Response<Bytes>, Failure> {
        let request = self.for_proxy(request.map(|body| body.as_bytes().cloned().unwrap_or_default()));
        let response = upload(request, stall_timeout, |request| self.client.request(request)).await?;
        let (parts, body) = response.into_parts();
        Ok(Response::from_parts(parts, download(body, stall_timeout).await?))
    }

    /// Sends a request and returns the status of the response, without reading its body.
    pub(super) async fn status(&self, request: Request<Bytes>, stall_timeout: Duration) -> Result<u16, Failure> {
        let response = upload(self.for_proxy(request), stall_timeout, |request| self.client.request(request)).await?;
        Ok(response.status().as_u16())
    }

    fn for_proxy(&self, mut request: Request<Bytes>) -> Request<Bytes> {
        if let Some(authorization) = self.forwarding_proxy(request.uri()).and_then(|proxy| proxy.basic_auth().cloned())
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, authorization);
        }
        request
    }
}

/// Waits for the head of the response for as long as the request's body advances.
async fn upload<T, E, F>(
    request: Request<Bytes>,
    stall_timeout: Duration,
    send: impl FnOnce(Request<Upload>) -> F,
) -> Result<T, Failure>
where
    E: Error + 'static,
    F: Future<Output = Result<T, E>>,
{
    let drain_seconds = request.body().len().min(BUFFERED_BYTES_MAX) / DRAIN_BYTES_PER_SECOND;
    let limit = stall_timeout + Duration::from_secs(drain_seconds as u64);
    let advanced_at = Arc::new(Mutex::new(Instant::now()));
    let mut response = pin!(send(request.map(|remaining| Upload { remaining, advanced_at: Arc::clone(&advanced_at) })));
    loop {
        let deadline = *advanced_at.lock() + limit;
        if deadline <= Instant::now() {
            return Err(Failure { kind: Kind::Stalled, message: format!("no response for {} s", limit.as_secs()) });
        }
        if let Ok(response) = timeout_at(deadline, &mut response).await {
            return response.map_err(|error| Failure::of_transport(&error));
        }
    }
}

async fn download<B>(mut body: B, stall_timeout: Duration) -> Result<Bytes, Failure>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Error + 'static,
{
    let expected = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    let mut received = Vec::with_capacity(expected.min(PREALLOCATED_BYTES_MAX));
    loop {
        let Ok(frame) = timeout(stall_timeout, body.frame()).await else {
            let message =
                format!("the response stalled for {} s after {} bytes", stall_timeout.as_secs(), received.len());
            return Err(Failure { kind: Kind::Stalled, message });
        };
        let Some(frame) = frame else { return Ok(received.into()) };
        if let Some(data) = frame.map_err(|error| Failure::of_transport(&error))?.data_ref() {
            received.extend_from_slice(data);
        }
    }
}

/// A request body that records when the connection last took a part of it.
struct Upload {
    remaining: Bytes,
    advanced_at: Arc<Mutex<Instant>>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        *self.advanced_at.lock() = Instant::now();
        let length = self.remaining.len().min(UPLOAD_CHUNK_BYTES);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.remaining.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::{StreamExt as _, stream};
    use http_body_util::StreamBody;
    use tokio::time::sleep;

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(30);
    const PAUSE: Duration = Duration::from_secs(20);

    /// Uploads 100 chunks to a slow server that hangs after it has read `accepted` of them.
    async fn upload_slowly(accepted: usize) -> Result<usize, Failure> {
        let server = |request: Request<Upload>| async move {
            let mut body = request.into_body();
            let mut chunks = 0;
            while body.frame().await.is_some() {
                chunks += 1;
                if chunks == accepted {
                    pending::<()>().await;
                }
                sleep(PAUSE).await;
            }
            Ok::<_, Infallible>(chunks)
        };
        upload(Request::new(vec![0; 100 * UPLOAD_CHUNK_BYTES].into()), STALL_TIMEOUT, server).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_upload_completes_and_a_stalled_upload_ends() {
        assert_eq!(upload_slowly(usize::MAX).await.unwrap(), 100);
        for accepted in [1, 50, 100] {
            assert_eq!(upload_slowly(accepted).await.unwrap_err().kind, Kind::Stalled);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_download_completes_and_a_stalled_download_ends() {
        let slow = || {
            stream::iter(0..100).then(|_| async {
                sleep(PAUSE).await;
                Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"x")))
            })
        };
        assert_eq!(download(StreamBody::new(Box::pin(slow())), STALL_TIMEOUT).await.unwrap().len(), 100);
        let stalled = StreamBody::new(Box::pin(slow().chain(stream::pending())));
        let failure = download(stalled, STALL_TIMEOUT).await.unwrap_err();
        assert!(failure.kind == Kind::Stalled && failure.message.contains("after 100 bytes"), "{failure}");
    }
}
