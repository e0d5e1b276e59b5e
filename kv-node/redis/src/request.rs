//! Requests from the bytes that a client sends: arrays of strings, or lines as people type them.
//!
//! Invariants: the time is linear however the bytes are cut; memory grows with what has come, not with what was announced.
//!
//! Not here: replies (kv-resp).

mod inline;

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use kv_values::args::integer;

use crate::failure::{Failure, NO_ROOM, TOO_LONG, error};

/// A longer word is skipped. No value is so long, but a script may take one apart.
pub(crate) const BULK_BYTES_MAX: usize = 8 << 20;
/// Of a request, and of the requests of a transaction together.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Of a request before a login: enough for a token.
const STRANGER_BYTES_MAX: usize = 16 << 10;
/// What announces more is taken for noise, and not skipped.
const ANNOUNCED_BYTES_MAX: usize = 512 << 20;
const WORDS_MAX: usize = 1 << 20;
const LINE_BYTES_MAX: usize = 64 << 10;
/// What a word takes beside its bytes.
pub(crate) const WORD_BYTES: usize = size_of::<Bytes>();
/// Room for one reading: little for the many that send one command at a time, more for those that fill it.
const ROOM: Range<usize> = 4 << 10..64 << 10;

const TOO_LARGE: Failure = error("ERR a request has at most 16 MiB");

/// A command as it came.
#[derive(Debug, PartialEq)]
pub(crate) struct Request {
    /// At least one.
    pub(crate) words: Vec<Bytes>,
    /// Its bytes, of which the words are slices.
    pub(crate) frame: Bytes,
}

/// What came next.
#[derive(Debug, PartialEq)]
pub(crate) enum Decoded {
    Request(Request),
    /// A request that was not kept, and why.
    Skipped(Failure),
    /// Nothing after this can be understood.
    Broken(Failure),
}

#[derive(Default)]
pub(crate) struct Decoder {
    /// Begins with the request that is being read.
    buffer: BytesMut,
    /// So much of it is understood.
    at: usize,
    /// Up to here the line that begins at `at` has no end.
    searched: usize,
    words: Vec<Range<usize>>,
    /// Words that are still to come; 0 between requests.
    missing: usize,
    /// The bytes that are to come of a word whose length was read, with the end of its line.
    bulk: Option<usize>,
    /// Set while a request is skipped.
    refusal: Option<Failure>,
    /// Whether the buffer has grown beyond the room for a reading.
    is_large: bool,
}

/// None if more bytes are needed.
type Step<T> = Result<Option<T>, Failure>;

fn broken(what: &str) -> Failure {
    format!("ERR Protocol error: {what}").into()
}

/// The words of a request that was read before.
pub(crate) fn words_of(frame: &[u8]) -> Vec<Bytes> {
    let mut decoder = Decoder { buffer: frame.into(), ..Decoder::default() };
    if let Some(Decoded::Request(request)) = decoder.next(&|| true) { request.words } else { Vec::new() }
}

impl Decoder {
    /// Where to append what comes.
    pub(crate) fn room(&mut self) -> &mut BytesMut {
        let (length, spare) = (self.buffer.len(), self.buffer.capacity() - self.buffer.len());
        if self.is_large && length < ROOM.start {
            (self.buffer, self.is_large) = (self.buffer.as_ref().into(), false);
            self.buffer.reserve(ROOM.start);
        } else if spare < ROOM.start / 4 {
            self.buffer.reserve(if spare == 0 && length > 0 { ROOM.end.max(length) } else { ROOM.start });
            self.is_large |= self.buffer.capacity() > 2 * ROOM.end;
        }
        &mut self.buffer
    }

    /// What it holds.
    pub(crate) fn bytes(&self) -> usize {
        self.buffer.len() + self.words.len() * WORD_BYTES
    }

    /// Skips the request that has come in part, for want of memory.
    pub(crate) fn refuse(&mut self) {
        if self.missing > 0 {
            self.refusal.get_or_insert(NO_ROOM);
            self.discard();
        }
    }

    /// `is_known` tells whether the client has logged in, and is asked only of large requests.
    pub(crate) fn next(&mut self, is_known: &dyn Fn() -> bool) -> Option<Decoded> {
        self.request(is_known).unwrap_or_else(|failure| Some(Decoded::Broken(failure)))
    }

    fn request(&mut self, is_known: &dyn Fn() -> bool) -> Step<Decoded> {
        while self.missing == 0 {
            let Some(&kind) = self.buffer.first() else { return Ok(None) };
            if self.searched > STRANGER_BYTES_MAX && !is_known() {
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
            if self.word(is_known)?.is_none() {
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
        // A web page can have a browser send a form here, whose body would be taken for commands.
        if first.eq_ignore_ascii_case(b"POST") || first.eq_ignore_ascii_case(b"Host:") {
            return Err(Failure::Close);
        }
        Ok(Some(Request { words, frame: self.frame() }))
    }

    fn word(&mut self, is_known: &dyn Fn() -> bool) -> Step<()> {
        if self.bulk.is_none() {
            self.bulk = self.length(is_known)?.map(|length| length + 2);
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

    fn length(&mut self, is_known: &dyn Fn() -> bool) -> Step<usize> {
        let Some(line) = self.line("too big bulk count string")? else { return Ok(None) };
        if let Some(&kind) = self.buffer.get(line.start).filter(|kind| **kind != b'$') {
            return Err(broken(&format!("expected '$', got '{}'", char::from(kind))));
        }
        let length = self.number(line).and_then(|length| usize::try_from(length).ok());
        let length = length.filter(|length| *length <= ANNOUNCED_BYTES_MAX);
        let length = length.ok_or_else(|| broken("invalid bulk length"))?;
        let end = self.at + length;
        // Once for each request, where it grows beyond the limit.
        let began = self.words.last().map_or(0, |word| word.end);
        if began <= STRANGER_BYTES_MAX && end > STRANGER_BYTES_MAX && !is_known() {
            return Err(broken("unauthenticated bulk length"));
        }
        if length > BULK_BYTES_MAX || end > REQUEST_BYTES_MAX {
            self.refusal.get_or_insert(if length > BULK_BYTES_MAX { TOO_LONG } else { TOO_LARGE });
        }
        Ok(Some(length))
    }

    /// Takes the next line; the result is without its end.
    fn line(&mut self, too_long: &str) -> Step<Range<usize>> {
        let (start, from) = (self.at, self.searched.max(self.at));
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

    /// Forgets what is understood.
    fn discard(&mut self) {
        self.searched = self.searched.saturating_sub(self.at);
        self.buffer.advance(std::mem::take(&mut self.at));
        self.words = Vec::new();
    }
}

#[cfg(test)]
mod tests;
