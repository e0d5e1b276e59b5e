//! Presents an accepted connection as the stream of the Redis frontend.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use kv_node_state::connections::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) struct Socket(pub(super) Connection);

impl kv_redis::Stream for Socket {
    fn is_closed_by_peer(&self) -> bool {
        self.0.is_closed_by_peer()
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
