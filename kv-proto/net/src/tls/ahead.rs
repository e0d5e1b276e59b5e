//! A read-ahead buffer below TLS. rustls reads 4 KiB at a time; with this buffer, a busy connection needs only one
//! system call per 64 KiB.
//!
//! Invariants: a connection with little traffic holds no buffer memory.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

/// The read size of a busy connection, in bytes.
const CHUNK: usize = 64 << 10;

/// A stream that buffers reads while it is busy.
#[derive(Debug)]
pub struct ReadAhead<S> {
    stream: S,
    buffer: BytesMut,
    /// Whether the last read filled the caller's buffer.
    is_busy: bool,
}

impl<S> ReadAhead<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), is_busy: false }
    }

    /// Returns the underlying stream.
    pub fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, buffer, is_busy } = &mut *self;
        if buffer.is_empty() {
            if !*is_busy {
                ready!(Pin::new(stream).poll_read(cx, out))?;
                *is_busy = out.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            buffer.reserve(CHUNK);
            let read = poll_read_buf(Pin::new(stream), cx, buffer);
            *is_busy = matches!(read, Poll::Ready(Ok(bytes)) if bytes > out.remaining());
            if buffer.is_empty() {
                *buffer = BytesMut::new();
                return read.map_ok(drop);
            }
        }
        let bytes = buffer.len().min(out.remaining());
        out.put_slice(buffer.get(..bytes).unwrap_or_default());
        buffer.advance(bytes);
        if buffer.is_empty() && !*is_busy {
            *buffer = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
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
    async fn read_ahead_delivers_every_byte_and_frees_its_buffer() {
        let (mut near, far) = duplex(1 << 20);
        let mut ahead = ReadAhead::new(far);
        let sent: Vec<u8> = (0..300_000_u32).map(|number| number.to_le_bytes()[0] ^ number.to_le_bytes()[1]).collect();
        near.write_all(&sent).await.unwrap();
        let (mut read, mut chunk, mut most) = (Vec::new(), [0; 4096], 0);
        while read.len() < sent.len() {
            let bytes = ahead.read(&mut chunk).await.unwrap();
            read.extend_from_slice(&chunk[..bytes]);
            most = most.max(ahead.buffer.capacity());
        }
        assert!(read == sent && most >= CHUNK / 2);
        near.write_all(b"little").await.unwrap();
        assert_eq!(ahead.read(&mut chunk).await.unwrap(), 6);
        assert_eq!(ahead.buffer.capacity(), 0);
        drop(near);
        assert_eq!(ahead.read(&mut chunk).await.unwrap(), 0);
    }
}
