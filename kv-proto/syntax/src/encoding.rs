//! Detects and decodes the encodings that editors produce: UTF-8 and UTF-16, with or without a byte-order mark.
//!
//! Invariants: legacy encodings are not guessed, and no character is replaced or dropped.

/// The character that Windows editors write at the start of a file.
pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// The character encoding of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, including ASCII.
    Utf8,
    /// Little-endian UTF-16.
    Utf16Little,
    /// Big-endian UTF-16.
    Utf16Big,
    /// Detected only to be refused; no common tool writes it.
    Utf32,
}

impl Encoding {
    /// Detects the encoding from the byte-order mark, or else from a zero byte next to the first character.
    pub fn of(start: &[u8]) -> Self {
        match start {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Self::Utf32,
            [0xff, 0xfe, ..] => Self::Utf16Little,
            [0xfe, 0xff, ..] => Self::Utf16Big,
            [letter, 0, ..] if *letter != 0 => Self::Utf16Little,
            [0, letter, ..] if *letter != 0 => Self::Utf16Big,
            _ => Self::Utf8,
        }
    }

    /// Returns whether the bytes end with a line feed in this encoding.
    pub fn ends(self, line: &[u8]) -> bool {
        match self {
            Self::Utf8 | Self::Utf32 => line.ends_with(b"\n"),
            Self::Utf16Little => line.len().is_multiple_of(2) && line.ends_with(b"\n\0"),
            Self::Utf16Big => line.len().is_multiple_of(2) && line.ends_with(b"\0\n"),
        }
    }

    /// Decodes bytes, or explains why they are not text in this encoding.
    pub fn decode(self, bytes: Vec<u8>) -> Result<String, &'static str> {
        let units = |unit: fn([u8; 2]) -> u16| {
            let (pairs, rest) = bytes.as_chunks();
            let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>();
            text.ok()
                .filter(|_| rest.is_empty())
                .ok_or("not UTF-16, although the file begins as UTF-16: save it as UTF-8")
        };
        match self {
            Self::Utf8 => String::from_utf8(bytes).map_err(|_| "not UTF-8: save the file as UTF-8"),
            Self::Utf16Little => units(u16::from_le_bytes),
            Self::Utf16Big => units(u16::from_be_bytes),
            Self::Utf32 => Err("the file is in UTF-32: save it as UTF-8"),
        }
    }
}

/// Decodes a whole file and strips its byte-order mark.
pub fn text(bytes: Vec<u8>) -> Result<String, &'static str> {
    let text = Encoding::of(&bytes).decode(bytes)?;
    Ok(text.strip_prefix(BYTE_ORDER_MARK).map(str::to_owned).unwrap_or(text))
}
