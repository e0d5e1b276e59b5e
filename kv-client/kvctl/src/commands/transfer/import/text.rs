//! Text of spreadsheets for a parser of tables: decoded to UTF-8, with the line on which each record begins.
//!
//! Invariants: no character is replaced or left out but a byte-order mark.
//!
//! Not here: text that is read line by line (lines), cells (table).

use std::collections::VecDeque;
use std::io::{self, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_16BE, UTF_16LE};
use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

use crate::io::lines;

/// Read at a time, and looked at to find out how a file is written.
const BUFFER_BYTES: usize = 64 << 10;

/// A largest key and value with every character quoted, and other columns.
const RECORD_BYTES_MAX: u64 = 4 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) as u64;

/// A record of its own behind the last one: it comes as part of another where a quote was never closed.
pub(super) const END: &str = "\0";

/// See the module.
pub(super) struct Text<R> {
    source: R,
    decoder: Option<Decoder>,
    /// What was decoded and not taken.
    ready: Vec<u8>,
    /// How much of that was taken.
    taken: usize,
    /// Whether the source and [`END`] are in there.
    is_over: bool,
    /// Taken in all.
    given: u64,
    /// How much may be given in all, since a record began.
    allowed: u64,
    lines: Starts,
    blanks: Option<Blanks>,
}

/// Blanks behind separators, as people type them: they belong to no cell, and would hide that one is quoted.
struct Blanks {
    separator: u8,
    is_quoted: bool,
    follows: bool,
}

impl Blanks {
    fn keeps(&mut self, byte: u8) -> bool {
        if self.follows && byte == b' ' {
            return false;
        }
        // A quote within quotes comes twice.
        self.is_quoted ^= byte == b'"';
        self.follows = byte == self.separator && !self.is_quoted;
        true
    }
}

/// Where lines begin that hold something.
#[derive(Default)]
struct Starts {
    found: VecDeque<(u64, u64)>,
    ended: u64,
    last: Option<u8>,
}

impl Starts {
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
    /// Finds out how the text is encoded, unless that is said.
    pub(super) fn new(source: R, encoding: Option<&'static Encoding>) -> io::Result<Self> {
        let lines = Starts::default();
        let (ready, blanks) = (Vec::new(), None);
        let mut text =
            Self { source, decoder: None, ready, taken: 0, is_over: false, given: 0, allowed: 0, lines, blanks };
        let start = text.raw()?;
        let marked = match lines::Encoding::of(&start) {
            lines::Encoding::Utf8 => None,
            lines::Encoding::Utf16Little => Some(UTF_16LE),
            lines::Encoding::Utf16Big => Some(UTF_16BE),
            lines::Encoding::Utf32 => return Err(unreadable("it is in UTF-32: save it as UTF-8")),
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
            let most = decoder.max_utf8_buffer_length_without_replacement(raw.len()).unwrap_or(4 * raw.len());
            let mut decoded = String::with_capacity(most);
            let (result, _) = decoder.decode_to_string_without_replacement(raw, &mut decoded, self.is_over);
            if result != DecoderResult::InputEmpty {
                let name = decoder.encoding().name();
                return Err(unreadable(&format!(
                    "it is not {name} throughout: save it as UTF-8, or name its --encoding"
                )));
            }
            self.ready = decoded.into_bytes();
        } else {
            self.ready.extend_from_slice(raw);
        }
        if let Some(blanks) = &mut self.blanks {
            self.ready.retain(|byte| blanks.keeps(*byte));
        }
        if self.is_over {
            self.ready.extend_from_slice(format!("\n{END}").as_bytes());
        }
        Ok(())
    }

    /// The beginning of what was not taken yet.
    pub(super) fn start(&self) -> &[u8] {
        self.ready.get(self.taken..).unwrap_or_default()
    }

    /// The line of what was given last.
    pub(super) fn line(&mut self) -> u64 {
        self.line_at(self.given.saturating_sub(1))
    }

    /// Leaves out some of it, before anything was given: places count from behind it.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.take(bytes);
        self.given = 0;
        self.lines.found.clear();
    }

    /// Leaves out the blanks behind separators from here on.
    pub(super) fn skip_blanks(&mut self, separator: u8) {
        let mut blanks = Blanks { separator, is_quoted: false, follows: false };
        self.ready.drain(..self.taken);
        self.taken = 0;
        self.ready.retain(|byte| blanks.keeps(*byte));
        self.blanks = Some(blanks);
    }

    fn take(&mut self, bytes: usize) {
        for byte in self.ready.iter().skip(self.taken).take(bytes) {
            self.lines.see(self.given, *byte);
            self.given += 1;
        }
        self.taken += bytes;
    }

    /// Whether there is nothing behind a place.
    pub(super) fn is_all_given(&self, place: u64) -> bool {
        self.is_over && self.start().is_empty() && place >= self.given
    }

    /// A record begins somewhere in what was given or comes next.
    pub(super) fn begin(&mut self) {
        self.allowed = self.given + RECORD_BYTES_MAX;
    }

    /// The line of the first character from a place on that ends no line. Places ascend.
    pub(super) fn line_at(&mut self, place: u64) -> u64 {
        while self.lines.found.front().is_some_and(|(at, _)| *at < place) {
            self.lines.found.pop_front();
        }
        self.lines.found.front().map_or(self.lines.ended + 1, |(_, line)| *line)
    }
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.start().is_empty() && !self.is_over {
            let raw = self.raw()?;
            self.decode(&raw)?;
        }
        if self.given > self.allowed {
            return Err(unreadable("it goes on without end: a quote that opens there is never closed"));
        }
        let count = self.start().len().min(buffer.len());
        buffer.iter_mut().zip(self.start()).for_each(|(to, from)| *to = *from);
        self.take(count);
        Ok(count)
    }
}

fn unreadable(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
