//! Repairs the HTTP/2 `:authority` of etcd's Go client 3.5.0, `#initially=[ENDPOINTS]`, for which h2 resets the stream.
//!
//! A literal authority that starts with `#` is overwritten in place with a valid name, one character for each encoded
//! byte. No frame changes its length. The name is no longer than the original, so h2's HPACK table evicts no entry
//! before the client's does, and indexes, which count from the newest entry, keep their meaning (RFC 7541, 2.3.3).
//!
//! Invariants: no valid request changes; a connection whose first request needs no repair is not inspected again.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME: u8 = 1;

/// The flags PADDED and PRIORITY, which put other fields before the headers. The client sets neither.
const PREFIX_FLAGS: u8 = 0x28;

const AUTHORITY: &[u8] = b":authority";
const AUTHORITY_INDEX: usize = 1;

/// In Huffman code, `#` is `0xffa`, `+a` is `0xff63`, and `X` is `0xfc`.
const HUFFMAN_FIRST_BYTE: u8 = 0xff;
const HUFFMAN_HASH_END: u8 = 0xa;
const HUFFMAN_PLUS_A_END: u8 = 0x63;
const HUFFMAN_X: u8 = 0xfc;

/// The meaning of an HPACK integer.
#[derive(Clone, Copy)]
enum Integer {
    /// The index of a whole field, or a table size.
    Alone,
    NameIndex,
    Length(Literal),
}

/// A name or value.
#[derive(Clone, Copy)]
struct Literal {
    is_name: bool,
    is_huffman: bool,
    /// Whether the field so far may be an authority that starts with `#`.
    is_match: bool,
}

/// The place of the next byte in a header block.
#[derive(Clone, Copy)]
enum Position {
    FieldStart,
    LiteralStart { is_name: bool, is_match: bool },
    InInteger { meaning: Integer, value: usize, shift: u32 },
    InLiteral { literal: Literal, offset: usize, length: usize },
}

impl Position {
    /// Moves past a byte, and repairs it if necessary.
    fn after(self, byte: &mut u8) -> Self {
        match self {
            Self::FieldStart => match *byte {
                0x80.. => Self::after_prefix(Integer::Alone, *byte, 0x7f),
                0x40..0x80 => Self::after_prefix(Integer::NameIndex, *byte, 0x3f),
                0x20..0x40 => Self::after_prefix(Integer::Alone, *byte, 0x1f),
                0..0x20 => Self::after_prefix(Integer::NameIndex, *byte, 0x0f),
            },
            Self::LiteralStart { is_name, is_match } => {
                let literal = Literal { is_name, is_huffman: *byte >= 0x80, is_match };
                Self::after_prefix(Integer::Length(literal), *byte, 0x7f)
            }
            Self::InInteger { meaning, value, shift } => {
                let value = value.saturating_add(usize::from(*byte & 0x7f).unbounded_shl(shift));
                if *byte < 0x80 {
                    return Self::after_integer(meaning, value);
                }
                Self::InInteger { meaning, value, shift: shift.saturating_add(7) }
            }
            Self::InLiteral { mut literal, offset, length } => {
                literal.is_match = literal.is_match && literal.match_and_repair(offset, byte);
                Self::in_literal(literal, offset + 1, length)
            }
        }
    }

    fn after_prefix(meaning: Integer, byte: u8, mask: u8) -> Self {
        let value = usize::from(byte & mask);
        if byte & mask == mask {
            Self::InInteger { meaning, value, shift: 0 }
        } else {
            Self::after_integer(meaning, value)
        }
    }

    fn after_integer(meaning: Integer, value: usize) -> Self {
        match meaning {
            Integer::Alone => Self::FieldStart,
            Integer::NameIndex if value == 0 => Self::LiteralStart { is_name: true, is_match: true },
            Integer::NameIndex => Self::LiteralStart { is_name: false, is_match: value == AUTHORITY_INDEX },
            Integer::Length(literal) => Self::in_literal(literal, 0, value),
        }
    }

    fn in_literal(literal: Literal, offset: usize, length: usize) -> Self {
        if offset < length {
            Self::InLiteral { literal, offset, length }
        } else if literal.is_name {
            Self::LiteralStart { is_name: false, is_match: literal.is_match && length == AUTHORITY.len() }
        } else {
            Self::FieldStart
        }
    }
}

impl Literal {
    /// Returns whether the field still matches with this byte. If so, overwrites the byte of a value.
    fn match_and_repair(self, offset: usize, byte: &mut u8) -> bool {
        if self.is_name {
            return !self.is_huffman && AUTHORITY.get(offset) == Some(&*byte);
        }
        let (is_match, replacement) = match (self.is_huffman, offset) {
            (false, _) => (offset > 0 || *byte == b'#', b'X'),
            (true, 0) => (*byte == HUFFMAN_FIRST_BYTE, HUFFMAN_FIRST_BYTE),
            (true, 1) => (*byte >> 4 == HUFFMAN_HASH_END, HUFFMAN_PLUS_A_END),
            (true, _) => (true, HUFFMAN_X),
        };
        if is_match {
            *byte = replacement;
        }
        is_match
    }
}

/// Follows the frames that a client sends. Only the first frame of a header block is inspected: pseudo-headers come first.
struct Scanner {
    header: Vec<u8>,
    payload_left: usize,
    /// `None` in a payload that is not inspected.
    position: Option<Position>,
    is_in_headers: bool,
    has_repaired: bool,
}

impl Scanner {
    fn new() -> Self {
        Self {
            header: Vec::new(),
            payload_left: PREFACE_BYTES,
            position: None,
            is_in_headers: false,
            has_repaired: false,
        }
    }

    /// Repairs the next bytes. Returns whether later bytes may need a repair.
    fn scan(&mut self, mut bytes: &mut [u8]) -> bool {
        while !bytes.is_empty() {
            let wanted = if self.payload_left > 0 { self.payload_left } else { FRAME_HEADER_BYTES - self.header.len() };
            let length = wanted.min(bytes.len());
            let (part, rest) = bytes.split_at_mut(length);
            bytes = rest;
            if self.payload_left == 0 {
                self.scan_header(part);
            } else {
                self.scan_payload(part);
            }
            if self.is_in_headers && self.payload_left == 0 && !self.has_repaired {
                return false;
            }
        }
        true
    }

    fn scan_header(&mut self, part: &[u8]) {
        self.header.extend_from_slice(part);
        if let [high, middle, low, kind, flags, _, _, _, _] = *self.header {
            self.header.clear();
            self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.is_in_headers = kind == HEADERS_FRAME;
            self.position = (self.is_in_headers && flags & PREFIX_FLAGS == 0).then_some(Position::FieldStart);
        }
    }

    fn scan_payload(&mut self, part: &mut [u8]) {
        self.payload_left -= part.len();
        let Some(position) = &mut self.position else { return };
        for byte in part {
            let original = *byte;
            *position = position.after(byte);
            self.has_repaired |= *byte != original;
        }
    }
}

/// A server's connection that repairs the authorities of its requests.
pub(super) struct AuthorityRepair<S> {
    stream: S,
    scanner: Option<Box<Scanner>>,
}

impl<S> AuthorityRepair<S> {
    /// Wraps a connection whose preface is unread.
    pub(super) fn new(stream: S) -> Self {
        Self { stream, scanner: Some(Box::new(Scanner::new())) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRepair<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.scanner.take_if(|scanner| !scanner.scan(buffer.filled_mut().split_at_mut(start).1));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRepair<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, 4, 0, 0, 0, 1], payload].concat()
    }

    /// Returns two requests with this field, among others that resemble an invalid authority.
    fn connection(field: &[u8]) -> Vec<u8> {
        let headers = frame(HEADERS_FRAME, &[b"\x3f\xe1\x1f\x83\x44\x03\x41\x01#", field, b"\x40\x01a\x01#"].concat());
        [vec![b'#'; PREFACE_BYTES], frame(4, b""), headers.clone(), frame(0, b"\x41\x01#"), headers].concat()
    }

    fn check(field: &[u8], expected: &[u8]) {
        for read_bytes in 1..=connection(field).len() {
            let mut bytes = connection(field);
            let mut scanner = Scanner::new();
            let is_inspected = bytes.chunks_mut(read_bytes).all(|read| scanner.scan(read));
            assert_eq!((bytes, is_inspected), (connection(expected), field != expected), "reads of {read_bytes} bytes");
        }
    }

    #[test]
    fn an_authority_with_a_leading_hash_is_overwritten_in_reads_of_any_size() {
        check(b"\x41\x03#a[", b"\x41\x03XXX");
        check(b"\0\x0a:authority\x02#a", b"\0\x0a:authority\x02XX");
        check(b"\x41\x84\xff\xa3\x54\x64", b"\x41\x84\xff\x63\xfc\xfc");
        let long = |letter| [b"\x01\x7f\x81\x01".as_slice(), &[letter; 256]].concat();
        check(&long(b'#'), &long(b'X'));
    }

    #[test]
    fn other_fields_stay_unchanged_and_end_the_inspection() {
        let ipv6 = b"\x41\x86\xff\xdd\xcb\x81\xff\xe7".as_slice();
        for field in [ipv6, b"\x41\x02a#", b"\x41\0", b"\x81", b"\0\x02:a\x01#", b"\x7f\x01\x01#", &[0xff; 40]] {
            check(field, field);
        }
    }
}
