//! Splits a JSON document of any size into the elements of its outer array or the members of its outer object.
//!
//! Invariants: only one element or member is in memory at a time.
//!
//! Not here: validating an element, which serde_json does; decoding the file (`text`).

use std::io::Read;

use serde::Deserialize;

use super::record::Locator;
use super::text::{END, RECORD_BYTES_MAX, Text};
use crate::io::exit::Failure;
use crate::io::json_object::{StringTracker, syntax_error};

/// The text of one JSON value, not yet validated.
pub(super) struct Fragment {
    /// The line on which the value begins.
    pub(super) line: u64,
    /// The number of bytes before the value on that line.
    indent: usize,
    /// The value as the file has it.
    pub(super) text: String,
}

/// A position in a JSON document.
pub(super) struct JsonStream<R> {
    text: Text<R>,
    locator: Locator,
    /// The number of bytes consumed of the current line.
    column: usize,
    /// The line of the last bracket, comma or colon.
    punctuation_line: u64,
}

impl<R: Read> JsonStream<R> {
    /// Starts at the beginning of the source.
    pub(super) fn new(source: R, locator: Locator) -> Result<Self, Failure> {
        let text = Text::new(source, None).map_err(|error| locator.unreadable(1, &error))?;
        Ok(Self { text, locator, column: 0, punctuation_line: 1 })
    }

    /// Returns the number of bytes consumed, as UTF-8.
    pub(super) fn consumed(&self) -> u64 {
        self.text.consumed()
    }

    /// Skips white space, and returns whether the document has ended.
    pub(super) fn is_at_end(&mut self) -> Result<bool, Failure> {
        Ok(self.peek()?.is_none())
    }

    /// Refuses anything but white space after the outer array or object, which `what` names.
    pub(super) fn expect_end(&mut self, what: &str) -> Result<(), Failure> {
        if self.is_at_end()? {
            return Ok(());
        }
        let why = format!("unexpected data after the {what} that ends on this line");
        Err(self.locator.fault(self.punctuation_line, &why))
    }

    /// Consumes the opening bracket of an array or object. Returns whether an element or member follows.
    pub(super) fn open(&mut self, opening: u8, closing: u8) -> Result<bool, Failure> {
        self.expect(opening)?;
        Ok(!self.accept(closing)?)
    }

    /// Consumes the comma or the closing bracket after an element or member. Returns whether another one follows.
    pub(super) fn advance(&mut self, closing: u8) -> Result<bool, Failure> {
        if self.accept(closing)? {
            return Ok(false);
        }
        if self.accept(b',')? { Ok(true) } else { Err(self.unexpected(&format!("`,` or `{}`", char::from(closing)))) }
    }

    /// Reads the name of an object's member and its colon. Returns the name with its line.
    pub(super) fn member_name(&mut self) -> Result<(u64, String), Failure> {
        if self.peek()? != Some(b'"') {
            return Err(self.unexpected("a name in double quotes"));
        }
        let fragment = self.value()?;
        let name = self.parse(&fragment)?;
        self.expect(b':')?;
        Ok((fragment.line, name))
    }

    /// Reads the next value.
    pub(super) fn value(&mut self) -> Result<Fragment, Failure> {
        if matches!(self.peek()?, None | Some(b',' | b':' | b']' | b'}')) {
            return Err(self.unexpected("a value"));
        }
        let (line, indent) = (self.text.line(), self.column);
        let mut extent = Extent::default();
        let mut bytes = Vec::new();
        loop {
            self.fill()?;
            let ready = self.text.start();
            let end = ready.iter().position(|byte| extent.ends_before(*byte));
            let part = ready.get(..end.unwrap_or(ready.len())).unwrap_or_default();
            bytes.extend_from_slice(part);
            let count = part.len();
            self.consume(count);
            if bytes.len() as u64 > RECORD_BYTES_MAX {
                let why = "the value is too long, or a quote or bracket in it is never closed";
                return Err(self.locator.fault(line, why));
            }
            if end.is_some() {
                break;
            }
            if count == 0 {
                return Err(self.locator.fault(line, "not JSON: a quote or bracket in this value is never closed"));
            }
        }
        let text =
            String::from_utf8(bytes).map_err(|_| self.locator.fault(line, "not UTF-8: save the file as UTF-8"))?;
        Ok(Fragment { line, indent, text })
    }

    /// Validates and parses a value. An error names its line and column in the file.
    pub(super) fn parse<'a, T: Deserialize<'a>>(&self, fragment: &'a Fragment) -> Result<T, Failure> {
        let Fragment { line, indent, text } = fragment;
        serde_json::from_str(text).map_err(|error| {
            self.locator.fault(line + error.line().saturating_sub(1) as u64, &syntax_error(text, &error, *indent))
        })
    }

    /// Skips white space and returns the next byte, or `None` at the end of the document.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, Failure> {
        loop {
            self.fill()?;
            let blank = self.text.start().iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            if blank == 0 {
                let is_end = self.text.start() == END.as_bytes() && self.text.is_in_last_block();
                return Ok(self.text.start().first().copied().filter(|_| !is_end));
            }
            self.consume(blank);
        }
    }

    fn accept(&mut self, punctuation: u8) -> Result<bool, Failure> {
        let is_next = self.peek()? == Some(punctuation);
        if is_next {
            self.punctuation_line = self.text.line();
            self.consume(1);
        }
        Ok(is_next)
    }

    fn expect(&mut self, punctuation: u8) -> Result<(), Failure> {
        if self.accept(punctuation)? { Ok(()) } else { Err(self.unexpected(&format!("`{}`", char::from(punctuation)))) }
    }

    fn unexpected(&mut self, expected: &str) -> Failure {
        if self.is_at_end().unwrap_or(false) {
            let why = format!("not JSON: expected {expected}, but the file ends; it may be truncated");
            return self.locator.fault(self.punctuation_line, &why);
        }
        let why = format!("not JSON: expected {expected} at column {}", self.column + 1);
        self.locator.fault(self.text.line(), &why)
    }

    fn fill(&mut self) -> Result<(), Failure> {
        self.text.fill().map_err(|error| self.locator.unreadable(self.text.line(), &error))
    }

    fn consume(&mut self, count: usize) {
        let line_end = self.text.start().iter().take(count).rposition(|byte| matches!(byte, b'\r' | b'\n'));
        self.column = line_end.map_or(self.column + count, |at| count - at - 1);
        self.text.consume(count);
    }
}

/// Finds the end of a value by its quotes and brackets.
#[derive(Default)]
struct Extent {
    strings: StringTracker,
    is_in_string: bool,
    depth: usize,
    /// Whether the outermost bracket was closed.
    is_closed: bool,
}

impl Extent {
    /// Consumes a byte, unless the value ends before it.
    fn ends_before(&mut self, byte: u8) -> bool {
        if !self.is_in_string {
            match byte {
                _ if self.is_closed => return true,
                b',' | b':' | b']' | b'}' | b' ' | b'\t' | b'\r' | b'\n' if self.depth == 0 => return true,
                b'[' | b'{' => self.depth += 1,
                b']' | b'}' => {
                    self.depth -= 1;
                    self.is_closed = self.depth == 0;
                }
                _ => {}
            }
        }
        self.is_in_string = self.strings.step(byte);
        false
    }
}
