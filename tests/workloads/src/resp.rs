//! Exchanges RESP commands and replies on a real or simulated stream, and converts replies for histories.
//!
//! Not here: connecting and retrying. The soak fails over as an application would; the simulation sends nothing twice.

use std::io;

use bytes::{Buf as _, BytesMut};
use kv_resp::{Reply, decode, encode_command};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::calls;

const BUFFER_BYTES: usize = 1024;

/// Sends the commands together and returns the reply to the last. `observe` gets the bytes of every reply.
///
/// # Errors
/// If the stream fails or ends. A malformed reply is an error of kind [`io::ErrorKind::InvalidData`].
pub async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    commands: &[Vec<&str>],
    mut observe: impl FnMut(&[u8]),
) -> io::Result<Reply> {
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
    for command in commands {
        encode_command(command, &mut buffer);
    }
    stream.write_all_buf(&mut buffer).await?;
    let mut missing = commands.len();
    loop {
        let malformed = |error| io::Error::new(io::ErrorKind::InvalidData, format!("{error}: {buffer:?}"));
        if let Some((reply, length)) = decode(&buffer).map_err(malformed)? {
            observe(&buffer.copy_to_bytes(length));
            missing -= 1;
            if missing == 0 {
                return Ok(reply);
            }
        } else if stream.read_buf(&mut buffer).await? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection"));
        }
    }
}

/// Returns the text of a reply, or `None` for null. A reply of another type yields a text that no client has written.
#[must_use]
pub fn text(reply: &Reply) -> Option<String> {
    if let Reply::Bulk(bytes) = reply {
        Some(calls::text(bytes))
    } else if let Reply::Integer(integer) = reply {
        Some(integer.to_string())
    } else {
        (*reply != Reply::Null).then(|| format!("{reply:?}"))
    }
}

/// Like [`text`], for a number.
#[must_use]
pub fn number(reply: &Reply) -> Option<u64> {
    text(reply).map(|text| text.parse().unwrap_or(u32::MAX.into()))
}
