//! Splits a line of the shell or of a batch file into words, which are separated by whitespace and grouped by quotes.
//!
//! Invariants:
//! - a quote is special only at the start of a word, so `O'Neil`, `C:\temp` and `{"name": "Ada"}` are read literally;
//! - ambiguous input is refused.
//!
//! Double quotes support the escapes `\n \t \r \0 \\ \"` and `\xNN`; single quotes are literal.
//!
//! Not here: interpreting the words (`batch_format`, `shell`).

use serde::de::IgnoredAny;

/// More than any line of a batch or transaction has. Each word may be scanned to the end of its line as JSON, so
/// splitting a whole long line could take quadratic time.
const FILE_WORDS_MAX: usize = 32;
/// Typographic quotes, which editors substitute for ASCII quotes.
const TYPOGRAPHIC: [char; 8] = ['“', '”', '„', '‟', '‘', '’', '‚', '‛'];

/// Punctuation that needs no escaping in a shell, so a backslash before it is literal.
const PLAIN: [char; 7] = ['.', '-', '_', '/', ':', '@', '+'];

/// Splits a line into words, which may contain any bytes.
/// Returns at most [`FILE_WORDS_MAX`] words.
pub(crate) fn split_bytes(line: &str) -> Result<Vec<Vec<u8>>, String> {
    split_with(line, FILE_WORDS_MAX, |_| 0)
}

/// Splits a command line into UTF-8 words. `--option="a value"` is one word.
pub(crate) fn split(line: &str) -> Result<Vec<String>, String> {
    let text = |word: Vec<u8>| {
        String::from_utf8(word)
            .map_err(|_| "use --key-encoding or --value-encoding hex for bytes that are not text".to_owned())
    };
    split_with(line, usize::MAX, option_name)?.into_iter().map(text).collect()
}

/// Splits a line. `prefix` returns the number of bytes of a word that precede its quotable part.
fn split_with(line: &str, words_max: usize, prefix: impl Fn(&str) -> usize) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() && words.len() < words_max {
        let (name, from) = rest.split_at(prefix(rest));
        let mut word = name.as_bytes().to_vec();
        rest = take_word(from, &mut word)?.trim_start();
        words.push(word);
    }
    Ok(words)
}

/// Returns the length of a leading `--option=`, or 0.
fn option_name(text: &str) -> usize {
    let is_name = |name: &str| name.chars().all(|character| character.is_ascii_alphanumeric() || character == '-');
    match text.split_once('=') {
        Some((name, _)) if name.starts_with("--") && is_name(name) => name.len() + 1,
        Some(_) | None => 0,
    }
}

/// Appends the first word of `text` to `word` and returns the remaining text.
fn take_word<'a>(text: &'a str, word: &mut Vec<u8>) -> Result<&'a str, String> {
    if let Some((json, rest)) = json_length(text).and_then(|length| text.split_at_checked(length)) {
        word.extend_from_slice(json.as_bytes());
        return Ok(rest);
    }
    match text.chars().next() {
        Some('\'' | '"') => quoted(text, word),
        Some(mark) if TYPOGRAPHIC.contains(&mark) => {
            Err(format!("{mark} does not quote: write \" or ', or '{mark}...' if it belongs to the text"))
        }
        Some(_) | None => bare(text, word),
    }
}

/// Returns the length of a leading JSON object or array, if whitespace or the end of the text follows it.
fn json_length(text: &str) -> Option<usize> {
    if !text.starts_with(['{', '[']) {
        return None;
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let length = values.byte_offset();
    text.get(length..)?.chars().next().is_none_or(char::is_whitespace).then_some(length)
}

/// Reads an unquoted word, up to the next whitespace.
fn bare<'a>(text: &'a str, word: &mut Vec<u8>) -> Result<&'a str, String> {
    let mut characters = text.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        if character.is_whitespace() {
            return Ok(text.get(at..).unwrap_or_default());
        }
        if character == '\\'
            && let Some((_, next)) = characters.peek().copied()
        {
            if next.is_whitespace() {
                // An escaped space can only be meant as part of the word.
                characters.next();
                push(word, next);
                continue;
            }
            if next.is_ascii_punctuation() && !PLAIN.contains(&next) {
                return Err(format!(
                    "\\{next} is ambiguous, as it could mean {next} alone: write '...' around the word to \
                     keep the backslash"
                ));
            }
        }
        push(word, character);
    }
    Ok("")
}

/// Reads a quoted word. Accepts the shell idioms for an apostrophe: `'it'\''s'` and `'it'"'"'s'`.
fn quoted<'a>(text: &'a str, word: &mut Vec<u8>) -> Result<&'a str, String> {
    let mut rest = text;
    let mut last = None;
    loop {
        let mut characters = rest.chars();
        match characters.next() {
            None => return Ok(""),
            Some(blank) if blank.is_whitespace() => return Ok(rest),
            Some(quote @ ('\'' | '"')) if last != Some(quote) => {
                rest = if quote == '"' {
                    double_quoted(characters.as_str(), word)?
                } else {
                    single_quoted(characters.as_str(), word)?
                };
                last = Some(quote);
            }
            Some('\\') if last == Some('\'') && characters.next() == Some('\'') => {
                word.push(b'\'');
                rest = characters.as_str();
                last = None;
            }
            Some(other) => {
                return Err(format!(
                    "{other} directly after a closing quote: write \\\" for a quote inside \"...\", or '...' \
                     around text that contains double quotes"
                ));
            }
        }
    }
}

fn single_quoted<'a>(text: &'a str, word: &mut Vec<u8>) -> Result<&'a str, String> {
    let (inside, rest) = text.split_once('\'').ok_or("a single quote is not closed on its line")?;
    word.extend_from_slice(inside.as_bytes());
    Ok(rest)
}

fn double_quoted<'a>(text: &'a str, word: &mut Vec<u8>) -> Result<&'a str, String> {
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => return Ok(characters.as_str()),
            '\\' => escaped(&mut characters, word)?,
            other => push(word, other),
        }
    }
    Err("a double quote is not closed on its line; \\n stands for a line break".to_owned())
}

fn escaped(characters: &mut std::str::Chars<'_>, word: &mut Vec<u8>) -> Result<(), String> {
    match characters.next() {
        Some('n') => word.push(b'\n'),
        Some('t') => word.push(b'\t'),
        Some('r') => word.push(b'\r'),
        Some('0') => word.push(0),
        Some(same @ ('\\' | '"')) => push(word, same),
        Some('x') => {
            let digits: String = characters.by_ref().take(2).collect();
            word.push(u8::from_str_radix(&digits, 16).map_err(|_| format!("\\x{digits} is not \\xNN"))?);
        }
        // kvctl prints invisible characters in this form.
        Some('u') if characters.as_str().starts_with('{') => {
            let (digits, rest) = characters.as_str()[1..].split_once('}').ok_or("\\u{ has no }")?;
            let character = u32::from_str_radix(digits, 16).ok().and_then(char::from_u32);
            push(word, character.ok_or_else(|| format!("\\u{{{digits}}} is not a valid character"))?);
            *characters = rest.chars();
        }
        Some(other) => {
            return Err(format!(
                "\\{other} is not a valid escape: use \\n \\t \\r \\0 \\\\ \\\" or \\xNN, or single quotes \
                 for literal backslashes"
            ));
        }
        None => return Err("a double quote is not closed on its line; \\n stands for a line break".to_owned()),
    }
    Ok(())
}

fn push(word: &mut Vec<u8>, character: char) {
    let mut buffer = [0; 4];
    word.extend_from_slice(character.encode_utf8(&mut buffer).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_separate_words_and_quotes_group_them() {
        assert_eq!(split(r#"  put 'a b' "c d" e\ f  "" "#).unwrap(), ["put", "a b", "c d", "e f", ""]);
    }

    #[test]
    fn single_quotes_take_backslashes_as_they_are() {
        assert_eq!(split(r"'\n'").unwrap(), [r"\n"]);
    }

    #[test]
    fn unquoted_text_is_literal() {
        for word in [r"C:\temp\new", "O'Neil", r#"5'10""#, r"^\d+\.\d+$", r"C:\temp\", "{user1}:name", "#1", "a\"b\"c"]
        {
            assert_eq!(split(&format!("put k {word}")).unwrap(), ["put", "k", word]);
        }
    }

    #[test]
    fn json_is_one_word_with_its_quotes_and_blanks() {
        for json in [r#"{"name":"O'Neil"}"#, r#"{"name": "Ada Lovelace", "path": "C:\\temp"}"#, r#"["a b", 1]"#, "{}"] {
            assert_eq!(split(&format!("put {json} {json}")).unwrap(), ["put", json, json]);
        }
    }

    #[test]
    fn an_apostrophe_may_be_written_as_shells_write_it() {
        for word in [r"'it'\''s on'", r#"'it'"'"'s on'"#] {
            assert_eq!(split(word).unwrap(), ["it's on"], "{word}");
        }
    }

    #[test]
    fn an_option_and_its_quoted_value_are_one_word() {
        assert_eq!(split(r#"scan --prefix="user 1" --end='b c'"#).unwrap(), ["scan", "--prefix=user 1", "--end=b c"]);
        assert_eq!(split_bytes(r#"--level="3""#).unwrap(), [br#"--level="3""#], "no options in a file of writes");
    }

    #[test]
    fn ambiguous_quoting_is_refused() {
        let lines = [
            r"C:\\temp",
            r"\\server\share",
            r"a\'b",
            r"a\$b",
            r#""say "hi"""#,
            r#""a ""b""""#,
            "'it''s'",
            "'a'b",
            "“a”",
            "‘a b’",
        ];
        for line in lines {
            assert!(split_bytes(line).is_err(), "{line}");
        }
    }

    #[test]
    fn an_open_quote_is_refused() {
        for line in ["'a", "\"a", "\"a\\", r#""\q""#, r#""\xz1""#] {
            assert!(split_bytes(line).is_err(), "{line}");
        }
    }

    #[test]
    fn a_line_of_unclosed_brackets_takes_linear_time() {
        assert_eq!(split_bytes(&"[ ".repeat(10_000)).unwrap().len(), FILE_WORDS_MAX);
    }
}
