//! Reads the lines of a text file in UTF-8 or UTF-16, with or without a byte-order mark, and with any line ending.
//!
//! Invariants:
//! - decoding is lossless: an invalid line is refused with its number, and no character is replaced or dropped;
//! - a byte-order mark is stripped from any line, so concatenated files work.
//!
//! Not here: asynchronous reads (`input`), parsing a line (`batch_format`, `shell`).

use std::path::Path;

use kv_proto::etcd::VALUE_BYTES_MAX;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_syntax::encoding::{BYTE_ORDER_MARK, Encoding};
use kv_view::human;

use crate::io::exit::{Exit, Failure};
use crate::io::input::Input;

/// Maximum line length: the largest key and value with every byte escaped as `\xNN`, plus the command and its options.
const LINE_BYTES_MAX: usize = 4 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 1024;

/// A line reader that tracks its line number and byte offset.
pub(crate) struct Lines {
    input: Input,
    name: String,
    encoding: Encoding,
    /// The remaining lines of a file with only carriage returns as line endings, which is read in one piece.
    more: std::vec::IntoIter<String>,
    /// The part already read of an oversized line.
    too_long: Vec<u8>,
    /// The number of the last line read.
    pub(crate) number: u64,
    /// The number of bytes read.
    pub(crate) read: u64,
}

impl Lines {
    /// Opens a file, or standard input if the path is `-`.
    pub(crate) async fn open(file: &Path) -> Result<Self, Failure> {
        let name = Input::name(file);
        let input = Input::open(file).await.map_err(|error| Failure::local("read", Path::new(&name), &error))?;
        Ok(Self::new(input, name))
    }

    /// Reads lines from the current position of an open input.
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

    /// Returns the length in bytes if the input is a regular file.
    pub(crate) fn length(&self) -> Option<u64> {
        self.input.length()
    }

    /// Skips all lines before line `number`, including invalid ones.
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

    /// Returns the next line without its line ending, or `None` at the end of the input.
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
            return Err(self.error(&format!("longer than {}", human::size(LINE_BYTES_MAX as u64))));
        }
        let hint =
            if self.encoding == Encoding::Utf8 { "; for binary data write \"\\xNN\" or use key_base64" } else { "" };
        let text = self.encoding.decode(bytes).map_err(|why| self.error(&format!("{why}{hint}")))?;
        let text = text.trim_start_matches(BYTE_ORDER_MARK);
        if let Some(line) = text.strip_suffix('\n') {
            let line = line.strip_suffix('\r').unwrap_or(line);
            if line.starts_with('#') && line.contains('\r') {
                return Err(self.error(
                    "the file mixes carriage returns with other line endings: save it with one kind of line \
                     ending",
                ));
            }
            return Ok(Some(line.to_owned()));
        }
        // This is the last line. If it is also the first, the file may use carriage returns as line endings.
        if self.number > 1 {
            return Ok(Some(text.to_owned()));
        }
        self.more = text.split('\r').map(str::to_owned).collect::<Vec<_>>().into_iter();
        Ok(self.more.next())
    }

    /// Reads the next raw line, stopping once it exceeds the limit. First discards the rest of a previous oversized
    /// line.
    async fn line(&mut self) -> std::io::Result<Vec<u8>> {
        let mut last = std::mem::take(&mut self.too_long);
        while last.len() > LINE_BYTES_MAX && !self.encoding.ends(&last) {
            // Drop an even number of bytes to stay aligned with UTF-16 code units.
            last = self.bytes(last.split_off((last.len() - 1) & !1)).await?;
        }
        self.bytes(Vec::new()).await
    }

    /// Appends input to `line` through the next line feed.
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

    /// Returns a usage error that points to the last line read.
    pub(crate) fn error(&self, why: &str) -> Failure {
        Failure::usage(format!("{}: {why}", self.location()))
    }

    /// Returns the file name and the number of the last line read.
    pub(crate) fn location(&self) -> String {
        self.location_of(self.number)
    }

    /// Formats the file name with a line number.
    pub(crate) fn location_of(&self, number: u64) -> String {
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
    async fn a_byte_order_mark_between_concatenated_files_is_dropped() {
        assert_eq!(lines("\u{feff}a\n\u{feff}b\n".as_bytes()).await.unwrap(), ["a", "b"]);
    }

    #[tokio::test]
    async fn skipped_lines_are_not_validated() {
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
    async fn invalid_text_is_refused_with_its_line_and_the_cause() {
        let mut utf32 = vec![0xff, 0xfe, 0, 0];
        utf32.extend("put a b\n".chars().flat_map(|character| u32::from(character).to_le_bytes()));
        let half = [utf16("\u{feff}a\n", u16::to_le_bytes), vec![0, 0xd8, 10, 0]].concat();
        let long = vec![b'x'; LINE_BYTES_MAX + 1];
        let files: [(&[u8], u64, &str); 5] = [
            // Skipped as a comment it would take the write with it.
            (b"a\n# b\rput c d\n", 2, "the file mixes carriage returns"),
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
