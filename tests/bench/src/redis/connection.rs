//! One connection to a server of RESP: commands are gathered, sent at once, and their replies judged.
//!
//! Not here: which commands, and how long they take (generator).

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, BytesMut};
use kv_resp::{Reply, decode, encode_command};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::shapes::VALUE_BYTES;

/// A server that is silent for so long is taken for broken: `WAIT 2 0` would wait for a dead replica for ever.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// Holds the replies to a pipeline, so that one read takes them, and tokio sees that no second one is needed.
const READ_BYTES: usize = 4096;

const OK: &[u8] = b"+OK\r\n";
const VALUE_HEAD: &[u8] = b"$128\r\n";
const VALUE_REPLY_BYTES: usize = VALUE_HEAD.len() + VALUE_BYTES + b"\r\n".len();
const _: () = assert!(VALUE_BYTES == 128, "VALUE_HEAD spells it out");

/// The reply of a command that did its work.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expected {
    Ok,
    /// One of the length that all have.
    Value,
    AtLeast(i64),
}

/// What came instead, if it was not what was expected.
pub(super) type Verdict = Result<(), String>;

/// A client.
#[derive(Debug)]
pub(super) struct Connection {
    stream: TcpStream,
    unsent: BytesMut,
    unread: BytesMut,
}

impl Connection {
    pub(super) async fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, unsent: BytesMut::new(), unread: BytesMut::new() })
    }

    /// One command and its reply, which is no error.
    pub(super) async fn ask(&mut self, words: &[&str]) -> Result<Reply> {
        encode_command(words, &mut self.unsent);
        let asked = async {
            self.send().await?;
            loop {
                if let Some((reply, length)) = decode(&self.unread)? {
                    self.unread.advance(length);
                    return Ok::<_, anyhow::Error>(reply);
                }
                self.read().await?;
            }
        };
        let reply = timeout(PATIENCE, asked).await.with_context(|| format!("{words:?} is not answered"))??;
        if let Reply::Error(text) = &reply {
            bail!("{words:?} is answered with {text}");
        }
        Ok(reply)
    }

    /// Adds a command to those that are sent next.
    pub(super) fn push(&mut self, words: &[&[u8]]) {
        encode_command(words, &mut self.unsent);
    }

    pub(super) async fn send(&mut self) -> Result<()> {
        self.stream.write_all(&self.unsent).await?;
        self.unsent.clear();
        Ok(())
    }

    /// Of the next reply; fails if the connection does.
    pub(super) async fn verdict(&mut self, expected: Expected) -> Result<Verdict> {
        loop {
            if let Some((verdict, length)) = judge(&self.unread, expected)? {
                self.unread.advance(length);
                return Ok(verdict);
            }
            self.read().await?;
        }
    }

    async fn read(&mut self) -> Result<()> {
        self.unread.reserve(READ_BYTES);
        ensure!(self.stream.read_buf(&mut self.unread).await? > 0, "the server closed the connection");
        Ok(())
    }
}

/// Of the first reply, with its length; None if it has not come whole. The usual ones are known without an allocation.
fn judge(bytes: &[u8], expected: Expected) -> Result<Option<(Verdict, usize)>> {
    let usual = match expected {
        Expected::Ok => bytes.starts_with(OK).then_some(OK.len()),
        Expected::Value => {
            (bytes.len() >= VALUE_REPLY_BYTES && bytes.starts_with(VALUE_HEAD)).then_some(VALUE_REPLY_BYTES)
        }
        Expected::AtLeast(_) => None,
    };
    if let Some(length) = usual {
        return Ok(Some((Ok(()), length)));
    }
    Ok(decode(bytes)?.map(|(reply, length)| match (expected, reply) {
        (Expected::AtLeast(least), Reply::Integer(number)) if number >= least => (Ok(()), length),
        (_, Reply::Error(text)) => (Err(text.into_owned()), length),
        (_, other) => (Err(format!("{other:?} instead of {expected:?}")), length),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_expected_reply_is_a_success_and_only_once_it_has_come_whole() {
        let value = format!("$128\r\n{}\r\n", "v".repeat(VALUE_BYTES));
        for (reply, expected, is_success) in [
            ("+OK\r\n", Expected::Ok, true),
            ("-TRYAGAIN later\r\n", Expected::Ok, false),
            (value.as_str(), Expected::Value, true),
            ("$-1\r\n", Expected::Value, false),
            (":2\r\n", Expected::AtLeast(2), true),
            (":1\r\n", Expected::AtLeast(2), false),
        ] {
            let bytes = format!("{reply}+OK\r\n").into_bytes();
            assert!((0..reply.len()).all(|cut| judge(&bytes[..cut], expected).unwrap().is_none()), "{reply}");
            let (verdict, length) = judge(&bytes, expected).unwrap().unwrap();
            assert_eq!((verdict.is_ok(), length), (is_success, reply.len()), "{reply}");
        }
    }
}
