//! Splits an inline Redis command, as typed into telnet, into words.

use bytes::Bytes;

/// Returns the words, or `None` if a quote is not closed or not followed by a space.
pub(super) fn words(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let mut word = Vec::new();
        while let Some(&byte) = rest.split_off_first().filter(|byte| !byte.is_ascii_whitespace()) {
            if matches!(byte, b'"' | b'\'') {
                rest = quoted(rest, byte, &mut word)?;
            } else {
                word.push(byte);
            }
        }
        words.push(word.into());
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

/// Appends the unescaped text up to the closing quote to `word`, and returns the remaining input.
fn quoted<'l>(mut rest: &'l [u8], quote: u8, word: &mut Vec<u8>) -> Option<&'l [u8]> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, after) = match (quote, rest) {
            (_, []) => return None,
            (_, [first, after @ ..]) if *first == quote => {
                return after.first().is_none_or(u8::is_ascii_whitespace).then_some(after);
            }
            (b'"', [b'\\', b'x', high, low, after @ ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (digit(high)? * 16 + digit(low)?, after)
            }
            (b'"', [b'\\', escaped, after @ ..]) => (unescaped(*escaped), after),
            (b'\'', [b'\\', b'\'', after @ ..]) => (b'\'', after),
            (_, [first, after @ ..]) => (*first, after),
        };
        word.push(byte);
        rest = after;
    }
}

fn unescaped(letter: u8) -> u8 {
    match letter {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    }
}
