//! The lines of a text file as editors and shells save it: UTF-8 or UTF-16, with or without a byte-order mark, whatever its
//! line ends.
//!
//! Invariants:
//! - a line is either the text that its author sees or refused with its number: no character is replaced or left out;
//! - a byte-order mark is no text, also where files were joined.
//!
//! Not here: waiting for bytes (input), what a line says (`batch_format`, shell).

use std::path::Path;

use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kv_view::human;

use crate::io::exit::{Exit, Failure};
use crate::io::input::Input;

/// A line: a largest key and value with every byte escaped as `\xNN`, and the words around them.
const LINE_BYTES_MAX: usize = 4 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 1024;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// How a file writes its characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// And ASCII.
    Utf8,
    /// The lower byte first.
    Utf16Little,
    /// The higher byte first.
    Utf16Big,
    /// Nothing that people use writes it.
    Utf32,
}

impl Encoding {
    /// By its mark; without one by the zeros beside the letter that a line begins with.
    pub(crate) fn of(start: &[u8]) -> Self {
        match start {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Self::Utf32,
            [0xff, 0xfe, ..] => Self::Utf16Little,
            [0xfe, 0xff, ..] => Self::Utf16Big,
            [letter, 0, ..] if *letter != 0 => Self::Utf16Little,
            [0, letter, ..] if *letter != 0 => Self::Utf16Big,
            _ => Self::Utf8,
        }
    }

    /// Whether these bytes are a whole line.
    fn ends(self, line: &[u8]) -> bool {
        match self {
            Self::Utf8 | Self::Utf32 => line.ends_with(b"\n"),
            Self::Utf16Little => line.len().is_multiple_of(2) && line.ends_with(b"\n\0"),
            Self::Utf16Big => line.len().is_multiple_of(2) && line.ends_with(b"\0\n"),
        }
    }

    fn decode(self, bytes: Vec<u8>) -> Result<String, &'static str> {
        let units = |unit: fn([u8; 2]) -> u16| {
            let (pairs, rest) = bytes.as_chunks();
            let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>();
            text.ok().filter(|_| rest.is_empty()).ok_or("not UTF-16, as which the file begins: save it as UTF-8")
        };
        match self {
            Self::Utf8 => String::from_utf8(bytes).map_err(
                |_| "not UTF-8: save the file as UTF-8; for bytes that are no text write \"\\xNN\" or use key_base64",
            ),
            Self::Utf16Little => units(u16::from_le_bytes),
            Self::Utf16Big => units(u16::from_be_bytes),
            Self::Utf32 => Err("the file is in UTF-32: save it as UTF-8"),
        }
    }
}

/// The text of a whole file, without its mark.
pub(crate) fn text(bytes: Vec<u8>) -> Result<String, &'static str> {
    let text = Encoding::of(&bytes).decode(bytes)?;
    Ok(text.strip_prefix(BYTE_ORDER_MARK).map(str::to_owned).unwrap_or(text))
}

/// Lines with their numbers, and how far the file was read.
pub(crate) struct Lines {
    input: Input,
    name: String,
    encoding: Encoding,
    /// Of a file whose lines end with carriage returns alone, which comes as one.
    more: std::vec::IntoIter<String>,
    /// What was read of the last line, if that is too long to be read whole.
    too_long: Vec<u8>,
    /// Of the last line.
    pub(crate) number: u64,
    /// Bytes.
    pub(crate) read: u64,
}

impl Lines {
    /// A file, or standard input where the path is `-`.
    pub(crate) async fn open(file: &Path) -> Result<Self, Failure> {
        let name = Input::name(file);
        let input = Input::open(file).await.map_err(|error| Failure::local("read", Path::new(&name), &error))?;
        Ok(Self::new(input, name))
    }

    /// What is open already, from here on.
    pub(crate) fn new(input: Input, name: String) -> Self {
        Self {
            input,
            name,
            encoding: Encoding::Utf8,
            more: Vec::new().into_iter(),
            too_long: Vec::new(),
            number: 0,
            read: 0,
        }
    }

    /// Bytes of the file, if it has an end.
    pub(crate) fn length(&self) -> Option<u64> {
        self.input.length()
    }

    /// Leaves out the lines before this one, whatever is wrong with them.
    pub(crate) async fn skip_to(&mut self, number: u64) -> Result<(), Failure> {
        while self.number + 1 < number {
            match self.next().await {
                Ok(None) => break,
                Err(failure) if failure.exit != Exit::Usage => return Err(failure),
                Ok(Some(_)) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// The next line without its end; None behind the last.
    pub(crate) async fn next(&mut self) -> Result<Option<String>, Failure> {
        self.number += 1;
        if let Some(line) = self.more.next() {
            return Ok(Some(line));
        }
        let bytes = self.line().await.map_err(|error| Failure::local("read", Path::new(&self.name), &error))?;
        if bytes.is_empty() {
            return Ok(None);
        }
        if bytes.len() > LINE_BYTES_MAX {
            self.too_long = bytes;
            return Err(self.fault(&format!("longer than {}", human::size(LINE_BYTES_MAX as u64))));
        }
        let text = self.encoding.decode(bytes).map_err(|why| self.fault(why))?;
        let text = text.trim_start_matches(BYTE_ORDER_MARK);
        if let Some(line) = text.strip_suffix('\n') {
            let line = line.strip_suffix('\r').unwrap_or(line);
            if line.starts_with('#') && line.contains('\r') {
                return Err(self.fault(
                    "carriage returns end some of its lines and not others: save it with one kind of line end",
                ));
            }
            return Ok(Some(line.to_owned()));
        }
        // The last line: of a file without any line feed perhaps all of them.
        if self.number > 1 {
            return Ok(Some(text.to_owned()));
        }
        self.more = text.split('\r').map(str::to_owned).collect::<Vec<_>>().into_iter();
        Ok(self.more.next())
    }

    /// The next line as it is, or as much of it as is too long.
    async fn line(&mut self) -> std::io::Result<Vec<u8>> {
        let mut last = std::mem::take(&mut self.too_long);
        while last.len() > LINE_BYTES_MAX && !self.encoding.ends(&last) {
            // An even number of bytes is dropped: a character may have two.
            last = self.bytes(last.split_off((last.len() - 1) & !1)).await?;
        }
        self.bytes(Vec::new()).await
    }

    /// Up to and with the next line feed, behind what was read of the line.
    async fn bytes(&mut self, mut line: Vec<u8>) -> std::io::Result<Vec<u8>> {
        let known = line.len();
        loop {
            let part = self.input.take(Some(b'\n'), LINE_BYTES_MAX + 1 - line.len()).await?;
            let is_last = !part.ends_with(b"\n");
            line.extend(part);
            if self.number == 1 && self.read == 0 {
                self.encoding = Encoding::of(&line);
            }
            if self.encoding == Encoding::Utf16Little && !line.len().is_multiple_of(2) {
                line.extend(self.input.take(None, 1).await?);
            }
            if is_last || self.encoding.ends(&line) || line.len() > LINE_BYTES_MAX {
                self.read += (line.len() - known) as u64;
                return Ok(line);
            }
        }
    }

    /// What is wrong with the last line.
    pub(crate) fn fault(&self, why: &str) -> Failure {
        Failure::usage(format!("{}: {why}", self.place()))
    }

    /// Where the last line stands.
    pub(crate) fn place(&self) -> String {
        self.place_of(self.number)
    }

    /// Where a line stands.
    pub(crate) fn place_of(&self, number: u64) -> String {
        format!("{} line {number}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    async fn lines(bytes: &[u8]) -> Result<Vec<String>, Failure> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        let mut lines = Lines::open(file.path()).await.unwrap();
        let mut all = Vec::new();
        while let Some(line) = lines.next().await? {
            all.push(line);
        }
        assert_eq!(lines.read, bytes.len() as u64);
        Ok(all)
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[tokio::test]
    async fn a_file_reads_the_same_in_every_encoding_and_with_every_line_end() {
        // U+0A0A and U+010A hold the byte of a line feed.
        let expected = ["put a é", "", "put ਊ Ċ", "put c 😀"];
        for end in ["\n", "\r\n", "\r"] {
            for last in ["", end] {
                let text = expected.join(end) + last;
                let marked = format!("{BYTE_ORDER_MARK}{text}");
                let files = [
                    text.clone().into_bytes(),
                    marked.clone().into_bytes(),
                    utf16(&text, u16::to_le_bytes),
                    utf16(&marked, u16::to_le_bytes),
                    utf16(&text, u16::to_be_bytes),
                    utf16(&marked, u16::to_be_bytes),
                ];
                for file in files {
                    let mut read = lines(&file).await.unwrap();
                    read.truncate(expected.len());
                    assert_eq!(read, expected, "{file:?}");
                }
            }
        }
    }

    #[tokio::test]
    async fn a_mark_between_joined_files_is_no_text() {
        assert_eq!(lines("\u{feff}a\n\u{feff}b\n".as_bytes()).await.unwrap(), ["a", "b"]);
    }

    #[tokio::test]
    async fn lines_are_left_out_whatever_is_wrong_with_them() {
        let too_long = "x".repeat(LINE_BYTES_MAX + 1);
        let text = format!("a ਊ\n{too_long}\nb ਊ\nc");
        let files = [
            text.clone().into_bytes(),
            utf16(&format!("{BYTE_ORDER_MARK}{text}"), u16::to_le_bytes),
            utf16(&text, u16::to_be_bytes),
            [b"\xff\n\xff\n", "b ਊ\nc".as_bytes()].concat(),
            "a\ra\rb ਊ\rc".into(),
        ];
        for bytes in files {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(&bytes).unwrap();
            let mut lines = Lines::open(file.path()).await.unwrap();
            lines.skip_to(3).await.unwrap();
            assert_eq!((lines.next().await.unwrap().as_deref(), lines.number), (Some("b ਊ"), 3));
            lines.skip_to(9).await.unwrap();
            assert_eq!(lines.next().await, Ok(None));
            assert_eq!(lines.read, bytes.len() as u64);
        }
    }

    #[tokio::test]
    async fn what_is_no_text_is_refused_with_its_line_and_the_cause() {
        let mut utf32 = vec![0xff, 0xfe, 0, 0];
        utf32.extend("put a b\n".chars().flat_map(|character| u32::from(character).to_le_bytes()));
        let half = [utf16("\u{feff}a\n", u16::to_le_bytes), vec![0, 0xd8, 10, 0]].concat();
        let long = vec![b'x'; LINE_BYTES_MAX + 1];
        let files: [(&[u8], u64, &str); 5] = [
            // Skipped as a comment it would take the write with it.
            (b"a\n# b\rput c d\n", 2, "carriage returns end some of its lines"),
            (b"a\nb\xe9\n", 2, "not UTF-8: save the file as UTF-8"),
            (&utf32, 1, "UTF-32"),
            (&half, 2, "not UTF-16"),
            (&long, 1, "longer than"),
        ];
        for (file, line, cause) in files {
            let failure = lines(file).await.unwrap_err().to_string();
            assert!(failure.contains(&format!(" line {line}: ")) && failure.contains(cause), "{failure}");
        }
    }
}
