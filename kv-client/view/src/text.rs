//! Renders keys and values as text: safely for terminals, and losslessly for JSON.
//!
//! Invariants: [`show`] never returns a control character, and never renders two different byte strings alike.

mod abbreviation;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

pub use self::abbreviation::{abbreviate, abbreviate_one, abbreviate_to_width};

/// Renders bytes unchanged if that is safe and unambiguous, otherwise quoted with escapes, or as `hex:...` if they are
/// not UTF-8.
pub fn show(bytes: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return format!("hex:{}", hex::encode(bytes));
    };
    let plain = !text.is_empty()
        && !text.starts_with('"')
        && !text.starts_with("hex:")
        && !text.starts_with(char::is_whitespace)
        && !text.ends_with(char::is_whitespace)
        && text.chars().all(is_harmless);
    if plain { text.to_owned() } else { quoted(text) }
}

/// Truncates text to `longest` characters for a table cell, ending with an ellipsis if it was longer. Keys often
/// differ only at their end, so they need [`abbreviate`].
pub fn shorten(text: &str, longest: usize) -> String {
    if text.chars().count() <= longest {
        return text.to_owned();
    }
    text.chars().take(longest.saturating_sub(1)).chain(['…']).collect()
}

/// Quotes one argument of a printed command for a shell, if it needs that. Never returns a control character.
pub fn shell_word(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/:._-+".contains(letter)) {
        word.to_owned()
    } else if word.chars().all(is_harmless) {
        format!("'{}'", word.replace('\'', r"'\''"))
    } else {
        format!("$'{}'", word.as_bytes().escape_ascii())
    }
}

/// Returns whether text is safe to print to a terminal. Line breaks and tabs are allowed.
pub fn is_harmless_text(text: &str) -> bool {
    text.chars().all(|character| matches!(character, '\n' | '\t') || is_harmless(character))
}

fn is_harmless(character: char) -> bool {
    matches!(character, '"' | '\'' | '\\') || character.escape_debug().eq([character])
}

fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for character in text.chars() {
        if character == '\'' {
            out.push(character);
        } else {
            out.extend(character.escape_debug());
        }
    }
    out.push('"');
    out
}

/// Adds `name` if the bytes are text, `name_base64` if they are not.
pub fn put_json(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), Value::from(text)),
        Err(_) => object.insert(format!("{name}_base64"), Value::from(STANDARD.encode(bytes))),
    };
}

/// Returns the bytes as a string if they are UTF-8.
pub fn utf8(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

/// Returns the bytes in base64 if they are not UTF-8.
pub fn binary(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).is_err().then(|| STANDARD.encode(bytes))
}
