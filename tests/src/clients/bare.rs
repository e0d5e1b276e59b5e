//! gRPC over a bare HTTP/2 connection, for behaviour that client libraries do not allow, such as never opening the
//! flow-control window or sending an expired deadline. It also reads a server's initial SETTINGS frame.
//!
//! Not here: well-behaved gRPC clients (raw).

use std::collections::BTreeMap;
use std::future::Future;

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use kv_proto::errors::ServiceError;
use kv_tier::HANG_TIMEOUT;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, Request, Response};

/// An HTTP/2 connection whose receive windows grow only when the test releases capacity.
pub struct Http2Connection {
    requests: SendRequest<Bytes>,
    _connection: JoinSet<()>,
}

impl Http2Connection {
    /// Connects with an initial stream window of `window` bytes.
    pub async fn connect(address: &str, window: u32) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
        stream.set_nodelay(true)?;
        let builder = h2::client::Builder::new().initial_window_size(window).to_owned();
        let (requests, connection) = or_timeout(builder.handshake(stream)).await??;
        let mut tasks = JoinSet::new();
        // The streams report any error of the connection.
        tasks.spawn(async { _ = connection.await });
        Ok(Self { requests, _connection: tasks })
    }

    /// Sends a message to a method, such as `kv.v1.KvService/Get`, and returns the response with its body unread.
    pub async fn call(
        &mut self,
        method: &str,
        grpc_timeout: Option<&str>,
        message: &impl Message,
    ) -> Result<Response<RecvStream>> {
        let mut request = Request::post(format!("http://kv/{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some(timeout) = grpc_timeout {
            request = request.header("grpc-timeout", timeout);
        }
        let body = framed(&message.encode_to_vec())?;
        let mut ready = or_timeout(self.requests.clone().ready()).await??;
        let (response, mut stream) = ready.send_request(request.body(())?, false)?;
        // A node that replies with headers only, as it does after an expired deadline, may already have closed the
        // stream. The response reports that error.
        _ = stream.send_data(body.freeze(), true);
        Ok(or_timeout(response).await??)
    }

    /// Sends an encoded message without waiting for the response. The request stream stays open unless `is_last`.
    pub async fn send(
        &self,
        method: &str,
        encoded: &[u8],
        is_last: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let request = Request::post(format!("http://kv/{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let mut ready = or_timeout(self.requests.clone().ready()).await??;
        let (response, mut stream) = ready.send_request(request.body(())?, false)?;
        // The response reports that the node has already closed the stream.
        _ = stream.send_data(framed(encoded)?.freeze(), is_last);
        Ok((response, stream))
    }

    /// Sends all but the last byte of a message. The call stays open while its stream is kept.
    pub async fn begin_message(
        &mut self,
        method: &str,
        user_agent: &str,
        message: &impl Message,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let request = Request::post(format!("http://kv/{method}"))
            .header("content-type", "application/grpc")
            .header("user-agent", user_agent);
        let mut body = framed(&message.encode_to_vec())?;
        body.truncate(body.len() - 1);
        let mut ready = or_timeout(self.requests.clone().ready()).await??;
        let (response, mut stream) = ready.send_request(request.body(())?, false)?;
        stream.send_data(body.freeze(), false)?;
        Ok((response, stream))
    }
}

/// Adds the gRPC prefix to an encoded message.
fn framed(encoded: &[u8]) -> Result<BytesMut> {
    let mut body = BytesMut::with_capacity(5 + encoded.len());
    body.put_u8(0);
    body.put_u32(u32::try_from(encoded.len())?);
    body.extend_from_slice(encoded);
    Ok(body)
}

/// The HTTP/2 setting for the initial flow-control window of a stream, in bytes (RFC 9113).
pub const INITIAL_WINDOW_SIZE: u16 = 4;
/// The HTTP/2 setting for the largest frame payload, in bytes.
pub const MAX_FRAME_SIZE: u16 = 5;

/// Returns the SETTINGS frame that a server sends on a new connection.
pub async fn settings(address: &str) -> Result<BTreeMap<u16, u32>> {
    const SETTINGS: u8 = 4;
    let mut stream = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
    or_timeout(stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")).await??;
    or_timeout(stream.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0])).await??;
    let mut head = [0; 9];
    or_timeout(stream.read_exact(&mut head)).await??;
    let [high, middle, low, kind, ..] = head;
    ensure!(kind == SETTINGS, "the server's first frame has type {kind}");
    let mut settings = vec![0; usize::try_from(u32::from_be_bytes([0, high, middle, low]))?];
    or_timeout(stream.read_exact(&mut settings)).await??;
    Ok(settings
        .as_chunks::<6>()
        .0
        .iter()
        .map(|setting| &setting[..])
        .map(|mut setting| (setting.get_u16(), setting.get_u32()))
        .collect())
}

/// Reads a response to its end, and returns the call's status.
pub async fn ended(response: Response<RecvStream>) -> Result<Result<(), ServiceError>> {
    if let Some(refused) = status(response.headers()) {
        return Ok(Err(refused));
    }
    let mut body = response.into_body();
    while let Some(data) = or_timeout(body.data()).await? {
        body.flow_control().release_capacity(data?.len())?;
    }
    let trailers = or_timeout(body.trailers()).await??.context("the response has no trailers")?;
    Ok(status(&trailers).map_or(Ok(()), Err))
}

/// The error in the gRPC status headers, if there is one.
#[must_use]
pub fn status(headers: &HeaderMap) -> Option<ServiceError> {
    let status = Status::from_header_map(headers)?;
    (status.code() != tonic::Code::Ok).then(|| ServiceError::from_status(&status))
}

async fn or_timeout<F: Future>(step: F) -> Result<F::Output> {
    timeout(HANG_TIMEOUT, step).await.context("a step of a bare call hangs")
}
