//! Reads the TOML configuration file in the encodings and line endings that editors produce, and explains syntax
//! errors.
//!
//! Invariants: legacy encodings are not guessed. A file that is neither UTF-16 nor valid UTF-8 is refused with a line
//! number.
//!
//! Not here: the meaning of the keys (`layers`, `settings`).

use std::path::Path;

/// Byte order marks, which Windows editors write at the start of a file.
const UTF_8_MARK: &[u8] = &[0xEF, 0xBB, 0xBF];
const LITTLE_ENDIAN_MARK: [u8; 2] = [0xFF, 0xFE];
const BIG_ENDIAN_MARK: [u8; 2] = [0xFE, 0xFF];

/// Typographic quotes and spaces that pasted text may contain, each with the replacement to suggest.
const TYPOGRAPHY: [(&[char], &str); 3] = [
    (&['“', '”', '„', '‟', '«', '»', '″'], "\" instead"),
    (&['‘', '’', '‚', '‛', '′'], "' instead"),
    (&['\u{a0}', '\u{2007}', '\u{202f}', '\u{200b}', '\u{2060}', '\u{feff}'], "an ordinary space or none instead"),
];

/// Reads the keys of a file.
pub(super) fn read(file: &Path) -> Result<toml::Table, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    parse(&bytes).map_err(|what| format!("{} {what}", file.display()))
}

fn parse(bytes: &[u8]) -> Result<toml::Table, String> {
    // Classic Mac OS ends lines with a carriage return alone.
    let text = decode(bytes)?.replace("\r\n", "\n").replace('\r', "\n");
    text.parse().map_err(|error: toml::de::Error| {
        let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or(&text);
        let number = before.matches('\n').count();
        let hint = text.lines().nth(number).and_then(typography).unwrap_or_default();
        format!("is not TOML at line {}: {}{hint}", number + 1, error.message())
    })
}

fn typography(line: &str) -> Option<String> {
    TYPOGRAPHY.iter().find_map(|(found, instead)| {
        let found = line.chars().find(|character| found.contains(character))?;
        Some(format!("; the line contains {found:?} (U+{:04X}): write {instead}", u32::from(found)))
    })
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    let units = |from: fn([u8; 2]) -> u16, bytes: &[u8]| {
        let units = bytes.chunks_exact(2).filter_map(|pair| pair.try_into().ok()).map(from);
        let is_whole = bytes.len().is_multiple_of(2);
        let text = String::from_utf16(&units.collect::<Vec<_>>()).ok().filter(|_| is_whole);
        text.ok_or_else(|| "is truncated or damaged: it starts as UTF-16 but is not valid UTF-16".to_owned())
    };
    match bytes {
        [first, second, rest @ ..] if [*first, *second] == LITTLE_ENDIAN_MARK => units(u16::from_le_bytes, rest),
        [first, second, rest @ ..] if [*first, *second] == BIG_ENDIAN_MARK => units(u16::from_be_bytes, rest),
        // TOML contains no NUL, so a zero byte indicates UTF-16 without a byte order mark.
        [_, 0, ..] => units(u16::from_le_bytes, bytes),
        [0, _, ..] => units(u16::from_be_bytes, bytes),
        _ => utf_8(bytes.strip_prefix(UTF_8_MARK).unwrap_or(bytes)),
    }
}

fn utf_8(bytes: &[u8]) -> Result<String, String> {
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let before = bytes.get(..error.valid_up_to()).unwrap_or_default();
        let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
        format!("is not UTF-8 at line {line}: save it in that encoding")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Größe\ndata_dir = '/data'\n\tlog\t= \"warn\"\n";

    fn utf_16(text: &str, to: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to).collect()
    }

    #[test]
    fn a_file_means_the_same_however_an_editor_saved_it() {
        let plain = parse(TEXT.as_bytes()).unwrap();
        assert_eq!(plain.len(), 2);
        let marked = format!("\u{feff}{TEXT}");
        for (how, saved) in [
            ("with a mark", marked.clone().into_bytes()),
            ("little endian", utf_16(&marked, u16::to_le_bytes)),
            ("big endian", utf_16(&marked, u16::to_be_bytes)),
            ("little endian without a mark", utf_16(TEXT, u16::to_le_bytes)),
            ("big endian without a mark", utf_16(TEXT, u16::to_be_bytes)),
            ("lines of Windows", TEXT.replace('\n', "\r\n").into_bytes()),
            ("lines of old Macs", TEXT.replace('\n', "\r").into_bytes()),
            ("no last line end", TEXT.trim_end().as_bytes().to_vec()),
        ] {
            assert_eq!(parse(&saved).as_ref(), Ok(&plain), "{how}");
        }
        assert_eq!(parse(b"").unwrap().len(), 0);
    }

    #[test]
    fn what_is_wrong_with_a_file_is_told_with_its_line() {
        for (text, told) in [
            (&b"log = 'info'\r\n\r\ndata_dir = /data\r\n"[..], "is not TOML at line 3: "),
            ("log = 'info'\ndata_dir = “/data”\n".as_bytes(), "line 2: "),
            ("data_dir = “/data”\n".as_bytes(), "'“' (U+201C): write \" instead"),
            ("data_dir\u{a0}= '/data'\n".as_bytes(), "(U+00A0): write an ordinary space"),
            (b"# Gr\xf6\xdfe\n", "is not UTF-8 at line 1: save it"),
            (b"log = 'info'\n# \xff\n", "is not UTF-8 at line 2: save it"),
            (b"\xff\xfea\0b", "truncated"),
        ] {
            let what = parse(text).unwrap_err();
            assert!(what.contains(told), "{told:?} is not in {what}");
        }
    }
}
