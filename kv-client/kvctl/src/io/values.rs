//! Converts keys and values between bytes and text: decodes arguments and escapes terminal output.
//!
//! Not here: the escaping rules (`kv_view::text`), tables (`output`), the batch line format (`batch_format`).

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
pub(crate) use kv_view::text::{is_harmless_text, put_json, shorten, show};

use crate::io::exit::Failure;
use crate::io::input::Input;

/// Parses an option whose words the cluster defines, all in lower case.
#[expect(clippy::unnecessary_wraps, reason = "clap requires a parser that can fail")]
pub(crate) fn lowercase(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.to_ascii_lowercase())
}

/// The text encoding of keys or values in arguments and tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Encoding {
    /// As text.
    #[default]
    Utf8,
    /// Two digits per byte.
    Hex,
    /// Standard alphabet with padding.
    Base64,
}

impl Encoding {
    /// Decodes an argument. `what` names it in errors.
    pub(crate) fn decode(self, what: &str, text: &str) -> Result<Bytes, Failure> {
        match self {
            Self::Utf8 => Ok(Bytes::copy_from_slice(text.as_bytes())),
            Self::Hex => hex::decode(text)
                .map(Bytes::from)
                .map_err(|error| Failure::usage(format!("{what} {} is not hex: {error}", show(text.as_bytes())))),
            Self::Base64 => STANDARD
                .decode(text)
                .map(Bytes::from)
                .map_err(|error| Failure::usage(format!("{what} {} is not base64: {error}", show(text.as_bytes())))),
        }
    }

    /// Formats bytes for display. UTF-8 output is escaped for terminals; hex and base64 are exact.
    pub(crate) fn show(self, bytes: &[u8]) -> String {
        match self {
            Self::Utf8 => show(bytes),
            Self::Hex => hex::encode(bytes),
            Self::Base64 => STANDARD.encode(bytes),
        }
    }
}

/// Where a value to write comes from: the argument, `-` for standard input, or a file.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ValueSource {
    /// The value, in --value-encoding; `-` reads raw bytes from standard input
    #[arg(allow_negative_numbers = true)]
    pub(crate) value: Option<String>,
    /// Read the value from this file, byte for byte
    #[arg(long, value_name = "FILE")]
    pub(crate) value_file: Option<PathBuf>,
}

impl ValueSource {
    /// Returns the bytes to write.
    pub(crate) async fn read(&self, encoding: Encoding) -> Result<Bytes, Failure> {
        match (&self.value, &self.value_file) {
            (Some(dash), None) if dash == "-" => read(Path::new(dash)).await,
            (Some(text), None) => encoding.decode("value", text),
            (None, Some(file)) => read(file).await,
            (None, None) | (Some(_), Some(_)) => Err(Failure::usage("give either a value or --value-file")),
        }
    }
}

/// Reads a whole file or standard input as a raw value.
async fn read(file: &Path) -> Result<Bytes, Failure> {
    // The node checks the lower limit of other keyspaces.
    let limit = kv_proto::etcd::VALUE_BYTES_MAX;
    let name = Input::name(file);
    let unreadable = |error| Failure::local("read", Path::new(&name), &error);
    let input = Input::open(file).await.map_err(unreadable)?;
    let bytes = input.take(None, limit + 1).await.map_err(unreadable)?;
    if bytes.len() > limit {
        let usual = kv_proto::limits::VALUE_BYTES_MAX;
        let why = format!("{name} exceeds the maximum value size of {usual} bytes, or {limit} in an etcd keyspace");
        return Err(Failure::usage(why));
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn harmless_text_is_shown_as_it_is() {
        for text in ["user:1", "héllo", "日本", "it's", "a \"b\" c", "back\\slash"] {
            assert_eq!(show(text.as_bytes()), text);
        }
    }

    #[test]
    fn terminal_control_characters_are_quoted_and_escaped() {
        assert_eq!(show(b"a\x1b[31mred"), "\"a\\u{1b}[31mred\"");
        assert_eq!(show(b"two\nlines"), "\"two\\nlines\"");
        assert_eq!(show("\u{202e}evil".as_bytes()), "\"\\u{202e}evil\"");
        assert_eq!(show(b""), "\"\"");
        assert_eq!(show(b" padded"), "\" padded\"");
        assert_eq!(show(&[0, 255]), "hex:00ff");
    }

    #[test]
    fn different_bytes_never_look_alike() {
        assert_eq!(show(b"hex:00ff"), "\"hex:00ff\"");
        assert_eq!(show(b"\"\""), "\"\\\"\\\"\"");
    }

    proptest::proptest! {
        #[test]
        fn shown_bytes_hold_no_control_characters(bytes: Vec<u8>) {
            assert!(show(&bytes).chars().all(|character| !character.is_control()));
        }
        #[test]
        fn every_byte_round_trips_through_hex_and_base64(bytes: Vec<u8>) {
            for encoding in [Encoding::Hex, Encoding::Base64] {
                assert_eq!(encoding.decode("value", &encoding.show(&bytes)).unwrap(), bytes);
            }
        }
    }

    #[test]
    fn wrong_hex_names_the_argument() {
        let failure = Encoding::Hex.decode("key", "zz").unwrap_err();
        assert!(failure.to_string().starts_with("key zz is not hex"), "{failure}");
    }

    #[test]
    fn a_long_cell_ends_with_an_ellipsis() {
        assert_eq!(shorten("abcdef", 4), "abc…");
        assert_eq!(shorten("abcd", 4), "abcd");
    }
}
