//! Sends the request of a load over a new connection, and then either reads the response or never does.
//!
//! Not here: the requests (`loads`); the number of callers, and the limits (`readers`).

use std::future::pending;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use h2::SendStream;
use h2::client::ResponseFuture;
use kv_tests::clients::bare::{self, Http2Connection};
use kv_tests::clients::schema::{Method, Schema};
use kv_tests::http::paused_socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use super::loads::{Load, Protocol, Returns, gateway_path};

/// The flow-control window of a gRPC caller that reads.
const WINDOW_BYTES: u32 = 1 << 20;
const PAUSED_BUFFER_BYTES: u32 = 4096;

/// The ports of the node under load, and the values of the placeholders in requests.
pub(super) struct Target {
    pub(super) grpc: String,
    pub(super) etcd: String,
    pub(super) http: String,
    pub(super) redis: String,
    pub(super) schemas: [Schema; 2],
    /// Replaces `LARGE`.
    pub(super) large_value: String,
    /// Replaces `START`: a timestamp of the keyspace `files` from before its large values.
    pub(super) start_timestamp: u64,
    /// Replaces `#`.
    pub(super) next_number: AtomicU64,
}

/// A request that has been sent.
enum Call {
    Grpc { response: ResponseFuture, _requests: SendStream<Bytes>, _connection: Http2Connection },
    Tcp(TcpStream),
}

impl Target {
    /// Sends a request and reads its response, or the first large value of a stream. Returns the number of bytes.
    pub(super) async fn read(&self, load: Load) -> Result<usize> {
        let number = self.prepare(load).await?;
        self.receive(load, self.send(load, number, false).await?).await
    }

    /// Sends a request, and stays connected without reading. Returns only if it cannot send.
    pub(super) async fn pause(&self, load: Load) -> Result<()> {
        let number = self.prepare(load).await?;
        let _call = self.send(load, number, true).await?;
        pending().await
    }

    /// Chooses the caller's number, and writes the value that its request needs.
    async fn prepare(&self, load: Load) -> Result<u64> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        if let Some(preparation) = load.preparation() {
            self.receive(preparation, self.send(preparation, number, false).await?).await?;
        }
        Ok(number)
    }

    fn method(&self, name: &str) -> Result<Method<'_>> {
        let mut methods = self.schemas.iter().flat_map(Schema::client_methods);
        methods.find(|method| method.full_name() == name).with_context(|| format!("no method {name}"))
    }

    async fn send(&self, load: Load, number: u64, is_paused: bool) -> Result<Call> {
        let mut request = load.request.replace('#', &number.to_string());
        if load.protocol == Protocol::Grpc {
            request = request.split(' ').map(expand_header).collect();
        }
        let request = request.replace("START", &self.start_timestamp.to_string()).replace("LARGE", &self.large_value);
        let (address, bytes) = match load.protocol {
            Protocol::Grpc | Protocol::Etcd => {
                let address = if load.protocol == Protocol::Grpc { &self.grpc } else { &self.etcd };
                let method = self.method(load.method)?;
                let connection = Http2Connection::connect(address, if is_paused { 0 } else { WINDOW_BYTES }).await?;
                let message = method.encode(&request)?;
                let (response, requests) = connection.send(load.method, &message, !method.has_request_stream()).await?;
                return Ok(Call::Grpc { response, _requests: requests, _connection: connection });
            }
            Protocol::Gateway => {
                let path = gateway_path(load.method).context("the gateway has no route")?;
                let body = self.method(load.method)?.encode_json(&request)?;
                (&self.etcd, http_request(&format!("POST {path}"), &self.etcd, &body))
            }
            Protocol::Http => {
                let (line, body) = request.split_at(request.find('{').unwrap_or(request.len()));
                (&self.http, http_request(line.trim_end(), &self.http, body))
            }
            Protocol::Redis => {
                let mut bytes = BytesMut::new();
                // QUIT marks the end of the replies, as `Connection: close` does in HTTP.
                let quit = (!is_paused && load.returns != Returns::Stream).then_some("QUIT");
                for command in request.split("; ").chain(quit) {
                    kv_resp::encode_command(&Vec::from_iter(command.split(' ')), &mut bytes);
                }
                (&self.redis, bytes.freeze())
            }
        };
        let socket = if is_paused { paused_socket(PAUSED_BUFFER_BYTES)? } else { TcpSocket::new_v4()? };
        let mut stream = socket.connect(address.parse::<SocketAddr>()?).await?;
        stream.write_all(&bytes).await?;
        Ok(Call::Tcp(stream))
    }

    async fn receive(&self, load: Load, call: Call) -> Result<usize> {
        let enough = if load.returns == Returns::Stream { self.large_value.len() } else { usize::MAX };
        match call {
            Call::Grpc { response, _requests, _connection } => receive_grpc(response, enough).await,
            Call::Tcp(stream) => receive_tcp(load, stream, enough).await,
        }
    }
}

/// Returns a field with a space after it, or the fields of a header in place of `H`.
fn expand_header(field: &str) -> String {
    match field.strip_suffix('H') {
        Some(path) => format!("{path}header.keyspace=files {path}header.timeout_ms=20000 "),
        None => format!("{field} "),
    }
}

fn http_request(line: &str, host: &str, body: &str) -> Bytes {
    let content = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
    format!("{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{content}\r\n\r\n{body}").into()
}

async fn receive_grpc(response: ResponseFuture, enough: usize) -> Result<usize> {
    let (head, mut body) = response.await?.into_parts();
    let mut bytes = 0;
    while let Some(data) = body.data().await {
        let length = data?.len();
        body.flow_control().release_capacity(length)?;
        bytes += length;
        if bytes >= enough {
            return Ok(bytes);
        }
    }
    match bare::status(&body.trailers().await?.unwrap_or(head.headers)) {
        Some(error) => bail!("{error}"),
        None => Ok(bytes),
    }
}

async fn receive_tcp(load: Load, mut stream: TcpStream, enough: usize) -> Result<usize> {
    let mut buffer = vec![0; 64 << 10];
    let mut bytes = 0;
    while bytes < enough {
        let length = stream.read(&mut buffer).await?;
        if length == 0 {
            break;
        }
        if bytes == 0 {
            let start = String::from_utf8_lossy(buffer.get(..length.min(1024)).unwrap_or_default());
            // REST reports a failed condition as an error.
            let is_served = if load.protocol == Protocol::Redis {
                !start.starts_with('-')
            } else {
                start.starts_with("HTTP/1.1 200") || start.contains("condition failed")
            };
            ensure!(is_served, "{start}");
        }
        bytes += length;
    }
    Ok(bytes)
}
