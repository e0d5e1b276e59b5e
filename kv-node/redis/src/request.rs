//! An incremental parser for Redis requests: RESP arrays of bulk strings, and inline commands.
//!
//! Invariants:
//! - Parsing takes linear time, however the input is fragmented.
//! - Memory grows with the bytes received, never with an announced length.
//!
//! Not here: replies (kv-resp).

mod inline;

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use kv_values::args::integer;
pub(crate) use kv_values::limits::REQUEST_BYTES_MAX;
use kv_values::limits::{KEYS_ACCESSED_MAX, STRING_BYTES_MAX};

use crate::failure::{Failure, OUT_OF_MEMORY, TOO_LONG, error};

/// A request with a longer argument is skipped. The margin lets RESTORE take the dump of a longest string.
pub(crate) const BULK_BYTES_MAX: usize = STRING_BYTES_MAX + 1024;
/// The request size limit before authentication. It is large enough for a token.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
/// A larger announced length is treated as a protocol error instead of being skipped.
const ANNOUNCED_BYTES_MAX: usize = 512 << 20;
const WORDS_MAX: usize = 4 * KEYS_ACCESSED_MAX;
const LINE_BYTES_MAX: usize = 64 << 10;
/// The memory overhead per argument.
pub(crate) const WORD_BYTES: usize = size_of::<Bytes>();
/// The size of one read: small for the many clients that send one command at a time, larger once a client fills the
/// buffer.
const READ_BYTES: Range<usize> = 4 << 10..64 << 10;

const TOO_LARGE: Failure = error("ERR the request exceeds the limit of 128 MiB");

/// A parsed request.
#[derive(Debug, PartialEq)]
pub struct Request {
    /// The command name and its arguments. Never empty.
    pub words: Vec<Bytes>,
    /// The raw bytes of the request, which `words` are slices of.
    pub frame: Bytes,
}

/// The next item from the parser.
#[derive(Debug, PartialEq)]
pub enum Decoded {
    Request(Request),
    /// A request that was discarded, with the reason.
    Skipped(Failure),
    /// A protocol error, after which no further input can be parsed.
    Broken(Failure),
}

#[derive(Default)]
pub struct Decoder {
    /// The input, starting with the current request.
    buffer: BytesMut,
    /// The number of bytes of `buffer` that have been parsed.
    at: usize,
    /// The offset up to which the current line is known to have no terminator.
    searched: usize,
    words: Vec<Range<usize>>,
    /// The number of words still expected; 0 between requests.
    missing: usize,
    /// The bytes still expected for the current bulk string, including its CRLF.
    bulk: Option<usize>,
    /// Set while a request is skipped.
    refusal: Option<Failure>,
    /// Whether the buffer has grown well beyond the read size.
    is_large: bool,
}

/// The result of a parsing step: `None` if more input is needed.
type Step<T> = Result<Option<T>, Failure>;

fn broken(what: &str) -> Failure {
    format!("ERR Protocol error: {what}").into()
}

/// Parses the raw bytes of an earlier request again.
pub(crate) fn words_of(frame: &[u8]) -> Vec<Bytes> {
    let mut decoder = Decoder { buffer: frame.into(), ..Decoder::default() };
    if let Some(Decoded::Request(request)) = decoder.next(&|| true) { request.words } else { Vec::new() }
}

impl Decoder {
    /// Returns the buffer, with spare capacity for the next read.
    pub fn read_buffer(&mut self) -> &mut BytesMut {
        let length = self.buffer.len();
        let spare = self.buffer.capacity() - self.buffer.len();
        if self.is_large && length < READ_BYTES.start {
            (self.buffer, self.is_large) = (self.buffer.as_ref().into(), false);
            self.buffer.reserve(READ_BYTES.start);
        } else if spare < READ_BYTES.start / 4 {
            self.buffer.reserve(if spare == 0 && length > 0 { READ_BYTES.end.max(length) } else { READ_BYTES.start });
            self.is_large |= self.buffer.capacity() > 2 * READ_BYTES.end;
        }
        &mut self.buffer
    }

    /// Returns whether no part of a request has arrived.
    pub(crate) fn is_empty(&self) -> bool {
        self.buffer.is_empty() && self.missing == 0
    }

    /// Parses copies of the requests in the next `bytes` of the input, which must start between two requests.
    pub(crate) fn peek(&self, bytes: usize) -> impl Iterator<Item = Vec<Bytes>> + use<> {
        let mut copy = Self { buffer: self.buffer.get(..bytes).unwrap_or(&self.buffer).into(), ..Self::default() };
        std::iter::from_fn(move || {
            if let Decoded::Request(request) = copy.next(&|| true)? { Some(request.words) } else { None }
        })
    }

    /// Returns whether the unparsed input has the word MULTI.
    pub(crate) fn may_hold_transaction(&self) -> bool {
        [b"\nmulti\r", b"\nMULTI\r"].iter().any(|word| memchr::memmem::find(&self.buffer, *word).is_some())
    }

    /// Returns the parser's memory usage.
    pub(crate) fn bytes(&self) -> usize {
        self.buffer.len() + self.words.len() * WORD_BYTES
    }

    /// Returns the parser's memory usage once the current argument has arrived.
    pub(crate) fn announced_bytes(&self) -> usize {
        let end = self.bulk.filter(|_| self.refusal.is_none()).map_or(0, |needed| self.at + needed);
        self.bytes() + end.saturating_sub(self.buffer.len())
    }

    /// Discards the partially received request because the node is short of memory.
    pub(crate) fn refuse(&mut self) {
        if self.missing > 0 {
            self.refusal.get_or_insert(OUT_OF_MEMORY);
            self.discard();
        }
    }

    /// Parses the next request. `is_authenticated` reports whether the client has authenticated, and is called only for
    /// large requests.
    #[inline]
    pub fn next(&mut self, is_authenticated: &dyn Fn() -> bool) -> Option<Decoded> {
        // A connection asks several times for each request.
        if self.is_empty() {
            return None;
        }
        self.request(is_authenticated).unwrap_or_else(|failure| Some(Decoded::Broken(failure)))
    }

    fn request(&mut self, is_authenticated: &dyn Fn() -> bool) -> Step<Decoded> {
        while self.missing == 0 {
            let Some(&kind) = self.buffer.first() else { return Ok(None) };
            if let Some(count) = self.short_header(b'*') {
                self.missing = count;
                break;
            }
            if self.searched > UNAUTHENTICATED_BYTES_MAX && !is_authenticated() {
                return Err(broken("too big inline request"));
            }
            let what = if kind == b'*' { "too big mbulk count string" } else { "too big inline request" };
            let Some(line) = self.line(what)? else { return Ok(None) };
            if kind == b'*' {
                let count = self.number(line).filter(|count| *count <= WORDS_MAX as i64);
                self.missing = usize::try_from(count.ok_or_else(|| broken("invalid multibulk length"))?).unwrap_or(0);
            } else if let Some(request) = self.inline(line)? {
                return Ok(Some(Decoded::Request(request)));
            }
            if self.missing == 0 {
                self.discard();
            }
        }
        while self.missing > 0 {
            if self.word(is_authenticated)?.is_none() {
                return Ok(None);
            }
        }
        if let Some(refusal) = self.refusal.take() {
            return Ok(Some(Decoded::Skipped(refusal)));
        }
        let frame = self.frame();
        let words = self.words.drain(..).map(|word| frame.slice(word)).collect();
        self.words.shrink_to(64);
        Ok(Some(Decoded::Request(Request { words, frame })))
    }

    fn inline(&mut self, line: Range<usize>) -> Step<Request> {
        let words = inline::words(self.buffer.get(line).unwrap_or_default());
        let words = words.ok_or_else(|| broken("unbalanced quotes in request"))?;
        let Some(first) = words.first() else { return Ok(None) };
        // Prevent cross-protocol attacks: a web page can make a browser post a form here, whose body would be run as
        // commands.
        if first.eq_ignore_ascii_case(b"POST") || first.eq_ignore_ascii_case(b"Host:") {
            return Err(Failure::Close);
        }
        Ok(Some(Request { words, frame: self.frame() }))
    }

    fn word(&mut self, is_authenticated: &dyn Fn() -> bool) -> Step<()> {
        if self.bulk.is_none() {
            self.bulk = self.length(is_authenticated)?.map(|length| length + 2);
        }
        let Some(needed) = self.bulk else { return Ok(None) };
        let there = needed.min(self.buffer.len() - self.at);
        if self.refusal.is_some() {
            self.at += there;
            self.discard();
            self.bulk = Some(needed - there);
        } else if there == needed {
            self.words.push(self.at..self.at + needed - 2);
            self.at += needed;
        }
        if there < needed {
            return Ok(None);
        }
        (self.bulk, self.missing) = (None, self.missing - 1);
        Ok(Some(()))
    }

    fn length(&mut self, is_authenticated: &dyn Fn() -> bool) -> Step<usize> {
        let Some(length) = self.bulk_header()? else { return Ok(None) };
        let end = self.at + length;
        // Check once per request, at the argument that crosses the limit.
        let began = self.words.last().map_or(0, |word| word.end);
        if began <= UNAUTHENTICATED_BYTES_MAX && end > UNAUTHENTICATED_BYTES_MAX && !is_authenticated() {
            return Err(broken("unauthenticated bulk length"));
        }
        if length > BULK_BYTES_MAX || end > REQUEST_BYTES_MAX {
            self.refusal.get_or_insert(if length > BULK_BYTES_MAX { TOO_LONG } else { TOO_LARGE });
        }
        Ok(Some(length))
    }

    fn bulk_header(&mut self) -> Step<usize> {
        if let Some(length) = self.short_header(b'$') {
            return Ok(Some(length));
        }
        let Some(line) = self.line("too big bulk count string")? else { return Ok(None) };
        if let Some(&kind) = self.buffer.get(line.start).filter(|kind| **kind != b'$') {
            return Err(broken(&format!("expected '$', got '{}'", char::from(kind))));
        }
        let length = self.number(line).and_then(|length| usize::try_from(length).ok());
        length.filter(|length| *length <= ANNOUNCED_BYTES_MAX).map(Some).ok_or_else(|| broken("invalid bulk length"))
    }

    /// Consumes the next line if it is `kind` and a number from 1 to 999. Nearly all are, and need no search for their end.
    #[inline]
    fn short_header(&mut self, kind: u8) -> Option<usize> {
        let rest = self.buffer.get(self.at..)?.strip_prefix(&[kind])?;
        let digits = match rest {
            [b'1'..=b'9', b'\r', b'\n', ..] => 1,
            [b'1'..=b'9', b'0'..=b'9', b'\r', b'\n', ..] => 2,
            [b'1'..=b'9', b'0'..=b'9', b'0'..=b'9', b'\r', b'\n', ..] => 3,
            _ => return None,
        };
        self.at += digits + b"$\r\n".len();
        Some(rest.iter().take(digits).fold(0, |number, digit| number * 10 + usize::from(digit - b'0')))
    }

    /// Consumes the next line, and returns its range without the terminator.
    fn line(&mut self, too_long: &str) -> Step<Range<usize>> {
        let start = self.at;
        let from = self.searched.max(self.at);
        let found = memchr::memchr(b'\n', self.buffer.get(from..).unwrap_or_default());
        self.searched = found.map_or(self.buffer.len(), |offset| from + offset);
        if self.searched - start > LINE_BYTES_MAX {
            return Err(broken(too_long));
        }
        Ok(found.map(|_| {
            let end = self.searched;
            self.at = end + 1;
            start..end - usize::from(end > start && self.buffer.get(end - 1) == Some(&b'\r'))
        }))
    }

    fn number(&self, line: Range<usize>) -> Option<i64> {
        integer(self.buffer.get(line)?.get(1..)?)
    }

    fn frame(&mut self) -> Bytes {
        self.searched = 0;
        self.buffer.split_to(std::mem::take(&mut self.at)).freeze()
    }

    /// Drops the bytes that have been parsed.
    fn discard(&mut self) {
        self.searched = self.searched.saturating_sub(self.at);
        self.buffer.advance(std::mem::take(&mut self.at));
        self.words = Vec::new();
    }
}

#[cfg(test)]
mod tests;
