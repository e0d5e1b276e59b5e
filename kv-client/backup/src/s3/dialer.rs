//! Opens connections, directly or through the proxy that the variables name.
//!
//! A proxy forwards plain HTTP requests, and tunnels HTTPS after a `CONNECT`. TLS to the server is added above this
//! layer (http).

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tonic::codegen::http::uri::Scheme;
use tonic::codegen::http::{StatusCode, Uri};
use tower::{Service, ServiceExt as _};

use super::failure::{Failure, Kind};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits the response to a `CONNECT`.
const HEAD_BYTES_MAX: usize = 16 << 10;

type BoxError = Box<dyn Error + Send + Sync>;
type Socket = TokioIo<MaybeHttpsStream<TokioIo<TcpStream>>>;

/// The connector of hyper's client.
#[derive(Clone)]
pub(super) struct Dialer {
    /// For proxies whose URL begins with `https://`.
    pub(super) tls: Arc<ClientConfig>,
    pub(super) proxies: Arc<Matcher>,
}

impl Dialer {
    async fn dial(self, server: Uri) -> Result<Stream, BoxError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_nodelay(true);
        let Some(proxy) = self.proxies.intercept(&server) else {
            let socket = TokioIo::new(MaybeHttpsStream::Http(tcp.oneshot(server).await?));
            return Ok(Stream { socket, is_forwarded: false });
        };
        let of_proxy = |failure: Failure| failure.context(&proxy_name(&proxy));
        let connector: HttpsConnector<HttpConnector> = HttpsConnector::from((tcp, self.tls));
        let connecting = connector.oneshot(proxy.uri().clone());
        let mut socket = TokioIo::new(connecting.await.map_err(|error| of_proxy(Failure::of_transport(&*error)))?);
        let is_forwarded = server.scheme() == Some(&Scheme::HTTP);
        if !is_forwarded {
            let status = open_tunnel(&mut socket, &server, &proxy).await;
            let status = status.map_err(|error| of_proxy(Failure::of_transport(&error)))?;
            if !status.is_success() {
                let kind = if status.is_server_error() { Kind::Transient } else { Kind::Permanent };
                return Err(of_proxy(Failure { kind, message: format!("CONNECT was refused: {status}") }).into());
            }
        }
        Ok(Stream { socket, is_forwarded })
    }
}

/// Names a proxy in an error, without its password.
pub(super) fn proxy_name(proxy: &Intercept) -> String {
    format!("proxy {} (NO_PROXY bypasses it)", proxy.uri())
}

/// Returns the proxy's status, which hyper-util's tunnel does not reveal and which decides about a retry.
async fn open_tunnel(socket: &mut Socket, server: &Uri, proxy: &Intercept) -> io::Result<StatusCode> {
    let address = format!("{}:{}", server.host().unwrap_or_default(), server.port_u16().unwrap_or(443));
    let authorization = proxy.basic_auth().and_then(|value| value.to_str().ok());
    let authorization = authorization.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
    let request = format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{authorization}\r\n");
    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;
    // The server sends nothing before the TLS handshake, so all that arrives is the proxy's.
    let mut head = Vec::with_capacity(1024);
    while !head.windows(4).any(|window| window == b"\r\n\r\n") {
        if head.len() > HEAD_BYTES_MAX || socket.read_buf(&mut head).await? == 0 {
            return Err(io::Error::other("the response to CONNECT is incomplete"));
        }
    }
    let status = head.split(u8::is_ascii_whitespace).nth(1).unwrap_or_default();
    StatusCode::from_bytes(status).map_err(io::Error::other)
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.dial(server).await.map(TokioIo::new) })
    }
}

/// A connection to a server or its proxy.
pub(super) struct Stream {
    socket: Socket,
    /// Requests go to a proxy, and so carry their whole URL.
    is_forwarded: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
