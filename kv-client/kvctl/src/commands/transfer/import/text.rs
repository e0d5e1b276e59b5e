//! Decodes a file to UTF-8 for the CSV and JSON parsers, and tracks the line on which each record begins.
//!
//! Invariants: decoding is lossless; only a byte-order mark is removed.
//!
//! Not here: line-by-line input (`io::lines`), parsing cells (`table`).

use std::collections::VecDeque;
use std::io::{self, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_16BE, UTF_16LE};
use kv_proto::etcd::VALUE_BYTES_MAX;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_syntax::encoding;

/// The size of each read, and of the sample from which the file's layout is detected.
const BUFFER_BYTES: usize = 64 << 10;

/// Maximum record size: the largest key and value with every character escaped, plus other columns.
pub(super) const RECORD_BYTES_MAX: u64 = 4 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) as u64;

/// A sentinel record appended to the input. If it ends up inside another record, a quote was never closed.
pub(super) const END: &str = "\0";

/// A reader that decodes its source and maps byte offsets to line numbers.
pub(super) struct Text<R> {
    source: R,
    decoder: Option<Decoder>,
    /// The current block of decoded text.
    ready: Vec<u8>,
    /// The number of bytes consumed from `ready`.
    taken: usize,
    /// Whether `ready` holds the end of the source, followed by [`END`].
    is_over: bool,
    /// The total number of bytes consumed.
    consumed: u64,
    /// The offset beyond which the current record is too long.
    limit: u64,
    lines: LineStarts,
    spaces: Option<SpaceFilter>,
}

/// Removes spaces after separators in hand-written files. They are not part of a cell, and would hide its opening
/// quote.
struct SpaceFilter {
    separator: u8,
    is_quoted: bool,
    follows: bool,
}

impl SpaceFilter {
    fn keeps(&mut self, byte: u8) -> bool {
        if self.follows && byte == b' ' {
            return false;
        }
        // An escaped quote is doubled, so it toggles the state twice.
        self.is_quoted ^= byte == b'"';
        self.follows = byte == self.separator && !self.is_quoted;
        true
    }
}

/// The byte offsets and numbers of non-empty lines.
#[derive(Default)]
struct LineStarts {
    found: VecDeque<(u64, u64)>,
    ended: u64,
    last: Option<u8>,
}

impl LineStarts {
    fn see(&mut self, at: u64, byte: u8) {
        let is_end = matches!(byte, b'\r' | b'\n');
        let begins = self.last.is_none_or(|last| matches!(last, b'\r' | b'\n'));
        if is_end && (self.last, byte) != (Some(b'\r'), b'\n') {
            self.ended += 1;
        } else if !is_end && begins {
            self.found.push_back((at, self.ended + 1));
        }
        self.last = Some(byte);
    }
}

impl<R: Read> Text<R> {
    /// Starts decoding. Detects the encoding unless one is given.
    pub(super) fn new(source: R, encoding: Option<&'static Encoding>) -> io::Result<Self> {
        let lines = LineStarts::default();
        let ready = Vec::new();
        let spaces = None;
        let mut text =
            Self { source, decoder: None, ready, taken: 0, is_over: false, consumed: 0, limit: 0, lines, spaces };
        let start = text.raw()?;
        let marked = match encoding::Encoding::of(&start) {
            encoding::Encoding::Utf8 => None,
            encoding::Encoding::Utf16Little => Some(UTF_16LE),
            encoding::Encoding::Utf16Big => Some(UTF_16BE),
            encoding::Encoding::Utf32 => return Err(unreadable("it is in UTF-32: save it as UTF-8")),
        };
        let encoding = encoding.or(marked).filter(|encoding| *encoding != encoding_rs::UTF_8);
        text.decoder = encoding.map(Encoding::new_decoder_with_bom_removal);
        let mark: &[u8] = if text.decoder.is_none() { "\u{feff}".as_bytes() } else { b"" };
        text.decode(start.strip_prefix(mark).unwrap_or(&start))?;
        Ok(text)
    }

    fn raw(&mut self) -> io::Result<Vec<u8>> {
        let mut raw = Vec::with_capacity(BUFFER_BYTES);
        (&mut self.source).take(BUFFER_BYTES as u64).read_to_end(&mut raw)?;
        self.is_over = raw.len() < BUFFER_BYTES;
        Ok(raw)
    }

    fn decode(&mut self, raw: &[u8]) -> io::Result<()> {
        self.ready.clear();
        self.taken = 0;
        if let Some(decoder) = &mut self.decoder {
            let capacity = decoder.max_utf8_buffer_length_without_replacement(raw.len()).unwrap_or(4 * raw.len());
            let mut decoded = String::with_capacity(capacity);
            let (result, _) = decoder.decode_to_string_without_replacement(raw, &mut decoded, self.is_over);
            if result != DecoderResult::InputEmpty {
                let name = decoder.encoding().name();
                return Err(unreadable(&format!("the file is not valid {name}: save it as UTF-8, or pass --encoding")));
            }
            self.ready = decoded.into_bytes();
        } else {
            self.ready.extend_from_slice(raw);
        }
        if let Some(spaces) = &mut self.spaces {
            self.ready.retain(|byte| spaces.keeps(*byte));
        }
        if self.is_over {
            self.ready.extend_from_slice(format!("\n{END}").as_bytes());
        }
        Ok(())
    }

    /// Returns the buffered text that has not been consumed.
    pub(super) fn start(&self) -> &[u8] {
        self.ready.get(self.taken..).unwrap_or_default()
    }

    /// Returns the number of the line that has the next byte.
    pub(super) fn line(&mut self) -> u64 {
        self.line_at(self.consumed)
    }

    /// Returns the number of bytes consumed.
    pub(super) fn consumed(&self) -> u64 {
        self.consumed
    }

    /// Returns whether the buffered text reaches to the end of the input.
    pub(super) fn is_in_last_block(&self) -> bool {
        self.is_over
    }

    /// Decodes the next block if the buffered text is consumed.
    pub(super) fn fill(&mut self) -> io::Result<()> {
        while self.start().is_empty() && !self.is_over {
            let raw = self.raw()?;
            self.decode(&raw)?;
        }
        Ok(())
    }

    /// Skips bytes before parsing starts. Offsets then count from the new position.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.consume(bytes);
        self.consumed = 0;
        self.lines.found.clear();
    }

    /// Removes spaces after separators in the rest of the input.
    pub(super) fn skip_spaces(&mut self, separator: u8) {
        let mut spaces = SpaceFilter { separator, is_quoted: false, follows: false };
        self.ready.drain(..self.taken);
        self.taken = 0;
        self.ready.retain(|byte| spaces.keeps(*byte));
        self.spaces = Some(spaces);
    }

    /// Consumes bytes of the buffered text.
    pub(super) fn consume(&mut self, bytes: usize) {
        for byte in self.ready.iter().skip(self.taken).take(bytes) {
            self.lines.see(self.consumed, *byte);
            self.consumed += 1;
        }
        self.taken += bytes;
    }

    /// Returns whether `position` is at the end of the input.
    pub(super) fn is_end_at(&self, position: u64) -> bool {
        self.is_over && self.start().is_empty() && position >= self.consumed
    }

    /// Marks the start of a record, which resets the record size limit.
    pub(super) fn begin(&mut self) {
        self.limit = self.consumed + RECORD_BYTES_MAX;
    }

    /// Returns the number of the first non-empty line at or after `position`. Positions must not decrease between
    /// calls.
    pub(super) fn line_at(&mut self, position: u64) -> u64 {
        while self.lines.found.front().is_some_and(|(at, _)| *at < position) {
            self.lines.found.pop_front();
        }
        self.lines.found.front().map_or(self.lines.ended + 1, |(_, line)| *line)
    }
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill()?;
        if self.consumed > self.limit {
            return Err(unreadable("the record is too long: a quote in this row is never closed"));
        }
        let count = self.start().len().min(buffer.len());
        buffer.iter_mut().zip(self.start()).for_each(|(to, from)| *to = *from);
        self.consume(count);
        Ok(count)
    }
}

fn unreadable(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
