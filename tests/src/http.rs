//! A minimal HTTP/1.1 client for tests.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_tier::limit;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

impl HttpResponse {
    /// The value of a header, whose name is case-insensitive; empty if the header is missing.
    #[must_use]
    pub fn header(&self, name: &str) -> &str {
        let headers = self.head.lines().filter_map(|line| line.split_once(':'));
        let mut named = headers.filter(|(header, _)| header.eq_ignore_ascii_case(name));
        named.next().map_or("", |(_, value)| value.trim())
    }
}

/// Returns a socket for a client that stops reading.
pub fn paused_socket(buffer_bytes: u32) -> Result<TcpSocket> {
    /// With loopback's own segments of 64 KiB, the kernel would buffer megabytes for each paused reader.
    const SEGMENT_BYTES: u32 = 1400;
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(buffer_bytes)?;
    socket2::SockRef::from(&socket).set_tcp_mss(SEGMENT_BYTES)?;
    Ok(socket)
}

/// Returns the status and body of `GET path`.
pub async fn get(address: &str, path: &str) -> Result<(u16, String)> {
    let response = exchange(address, path).await?;
    Ok((response.status, response.body))
}

/// Returns the whole response to `GET path`.
pub async fn exchange(address: &str, path: &str) -> Result<HttpResponse> {
    send(address, "GET", path, "").await
}

/// Sends a request whose body is JSON or empty, and returns the whole response.
pub async fn send(address: &str, method: &str, path: &str, body: &str) -> Result<HttpResponse> {
    send_with(address, method, path, &[], body).await
}

/// Like [`send`], with further header lines.
pub async fn send_with(address: &str, method: &str, path: &str, headers: &[&str], body: &str) -> Result<HttpResponse> {
    let mut content = match body.len() {
        0 => String::new(),
        length => format!("Content-Type: application/json\r\nContent-Length: {length}\r\n"),
    };
    content.extend(headers.iter().flat_map(|header| [*header, "\r\n"]));
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let request =
            format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{content}\r\n{body}");
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        anyhow::Ok(String::from_utf8_lossy(&response).into_owned())
    };
    let within = limit(Duration::from_secs(5));
    let response = timeout(within, exchange).await.with_context(|| format!("no HTTP response within {within:?}"))??;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).context("no HTTP status")?;
    Ok(HttpResponse { status, head: head.to_owned(), body: body.to_owned() })
}
