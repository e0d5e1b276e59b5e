//! Reads ahead of TLS, which by itself takes 4 KiB at a time: a busy connection costs a system call for each 64 KiB instead.
//!
//! Invariants: a connection of which little comes holds no memory for it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

/// Read at once while much comes.
const CHUNK: usize = 64 << 10;

/// A stream that is read ahead.
#[derive(Debug)]
pub struct Ahead<S> {
    stream: S,
    held: BytesMut,
    /// The last read took all that it had room for.
    is_busy: bool,
}

impl<S> Ahead<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, held: BytesMut::new(), is_busy: false }
    }

    /// What it reads from.
    pub fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Ahead<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, held, is_busy } = &mut *self;
        if held.is_empty() {
            if !*is_busy {
                ready!(Pin::new(stream).poll_read(cx, out))?;
                *is_busy = out.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            held.reserve(CHUNK);
            let read = poll_read_buf(Pin::new(stream), cx, held);
            *is_busy = matches!(read, Poll::Ready(Ok(bytes)) if bytes > out.remaining());
            if held.is_empty() {
                *held = BytesMut::new();
                return read.map_ok(drop);
            }
        }
        let bytes = held.len().min(out.remaining());
        out.put_slice(held.get(..bytes).unwrap_or_default());
        held.advance(bytes);
        if held.is_empty() && !*is_busy {
            *held = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Ahead<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn what_is_read_ahead_comes_whole_and_leaves_no_memory_behind() {
        let (mut near, far) = duplex(1 << 20);
        let mut ahead = Ahead::new(far);
        let sent: Vec<u8> = (0..300_000_u32).map(|number| number.to_le_bytes()[0] ^ number.to_le_bytes()[1]).collect();
        near.write_all(&sent).await.unwrap();
        let (mut read, mut chunk, mut most) = (Vec::new(), [0; 4096], 0);
        while read.len() < sent.len() {
            let bytes = ahead.read(&mut chunk).await.unwrap();
            read.extend_from_slice(&chunk[..bytes]);
            most = most.max(ahead.held.capacity());
        }
        assert!(read == sent && most >= CHUNK / 2);
        near.write_all(b"little").await.unwrap();
        assert_eq!(ahead.read(&mut chunk).await.unwrap(), 6);
        assert_eq!(ahead.held.capacity(), 0);
        drop(near);
        assert_eq!(ahead.read(&mut chunk).await.unwrap(), 0);
    }
}
