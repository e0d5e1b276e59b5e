//! Indents JSON for display.
//!
//! Invariants: only whitespace between tokens changes. Parsing into values would round large numbers, reorder members
//! and drop duplicate names.

/// Indentation grows with the square of the nesting depth, so the output needs its own limit.
const BYTES_MAX: usize = 2 << 20;

/// Indents valid JSON. Returns `None` if the result would be too large.
pub(super) fn indent(json: &str) -> Option<String> {
    let mut out = String::new();
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut is_escaped = false;
    for character in json.chars() {
        if in_string {
            in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
        } else if character.is_ascii_whitespace() {
            continue;
        } else {
            let follows_opening = out.ends_with(['{', '[']);
            let is_closing = matches!(character, '}' | ']');
            depth = (depth + usize::from(follows_opening)).saturating_sub(is_closing.into());
            if follows_opening != is_closing || out.ends_with(',') {
                out.push('\n');
                out.extend(std::iter::repeat_n("  ", depth));
            } else if out.ends_with(':') {
                out.push(' ');
            }
            in_string = character == '"';
        }
        out.push(character);
        if out.len() > BYTES_MAX {
            return None;
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_kept_exactly() {
        let indented = indent(r#" {"z":[12345678901234567890123,1.10, { }],"z":"\" ,{\\"}"#).unwrap();
        let lines = [
            "{",
            r#"  "z": ["#,
            "    12345678901234567890123,",
            "    1.10,",
            "    {}",
            "  ],",
            r#"  "z": "\" ,{\\""#,
            "}",
        ];
        assert_eq!(indented, lines.join("\n"));
    }

    #[test]
    fn deep_nesting_is_not_indented() {
        assert_eq!(indent(&["[".repeat(100_000), "]".repeat(100_000)].concat()), None);
    }
}
