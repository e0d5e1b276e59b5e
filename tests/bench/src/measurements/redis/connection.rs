//! A pipelining RESP connection for benchmarks: buffers commands, sends them in one write, and checks the replies.
//!
//! Not here: choosing and timing commands (generator).

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, BytesMut};
use kv_resp::{Reply, decode, encode_command};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::shapes::VALUE_BYTES;

/// Without a timeout, `WAIT 2 0` would wait forever for a dead replica.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Holds the replies to a pipeline, so that one read takes them, and tokio sees that no second one is needed.
const READ_BYTES: usize = 4096;

const OK: &[u8] = b"+OK\r\n";
const VALUE_HEAD: &[u8] = b"$128\r\n";
const VALUE_REPLY_BYTES: usize = VALUE_HEAD.len() + VALUE_BYTES + b"\r\n".len();
const _: () = assert!(VALUE_BYTES == 128, "VALUE_HEAD spells it out");

/// The expected reply of a successful command.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expected {
    Ok,
    /// A bulk string of the benchmark's value size.
    Value,
    AtLeast(i64),
}

/// The result of checking a reply. The error describes an unexpected reply.
pub(super) type Verdict = Result<(), String>;

/// A client.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    unsent: BytesMut,
    unread: BytesMut,
}

impl Connection {
    pub(crate) async fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, unsent: BytesMut::new(), unread: BytesMut::new() })
    }

    /// Sends one command and returns its reply. Fails on an error reply.
    pub(crate) async fn ask(&mut self, words: &[&str]) -> Result<Reply> {
        let bytes: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        self.call(&bytes, REPLY_TIMEOUT).await
    }

    /// Like [`Connection::ask`], with binary arguments and its own timeout.
    pub(crate) async fn call(&mut self, words: &[&[u8]], limit: Duration) -> Result<Reply> {
        let name = || words.first().copied().unwrap_or_default().escape_ascii();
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
        let reply = timeout(limit, asked).await.with_context(|| format!("{} timed out", name()))??;
        if let Reply::Error(text) = &reply {
            bail!("{} failed: {text}", name());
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

    /// Reads and checks the next reply. The outer error is a connection failure.
    pub(super) async fn verdict(&mut self, expected: Expected) -> Result<Verdict> {
        loop {
            if let Some((verdict, length)) = check_reply(&self.unread, expected)? {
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

/// Checks the first reply and returns its length, or `None` if it is incomplete. Common replies need no allocation.
fn check_reply(bytes: &[u8], expected: Expected) -> Result<Option<(Verdict, usize)>> {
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
            assert!((0..reply.len()).all(|cut| check_reply(&bytes[..cut], expected).unwrap().is_none()), "{reply}");
            let (verdict, length) = check_reply(&bytes, expected).unwrap().unwrap();
            assert_eq!((verdict.is_ok(), length), (is_success, reply.len()), "{reply}");
        }
    }
}
