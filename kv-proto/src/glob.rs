//! Redis-style glob patterns for keys. `*` matches any bytes, `?` one byte, and `[abc]`, `[a-z]` and `[^a]` one byte of
//! a class. A backslash escapes the next byte.
//!
//! Invariants: every byte string is a valid pattern; matching takes O(key length × pattern length) steps.

/// One part of a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Any,
    One,
    Byte(u8),
    /// A byte class, as a list of inclusive ranges.
    Class {
        is_negated: bool,
        ranges: Vec<(u8, u8)>,
    },
}

/// A compiled glob pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Glob(Vec<Part>);

impl Part {
    fn takes(&self, byte: u8) -> bool {
        match self {
            Self::Any => false,
            Self::One => true,
            Self::Byte(expected) => *expected == byte,
            Self::Class { is_negated, ranges } => {
                ranges.iter().any(|(from, to)| (*from..=*to).contains(&byte)) != *is_negated
            }
        }
    }
}

impl Glob {
    /// Compiles a pattern.
    #[must_use]
    pub fn new(pattern: &[u8]) -> Self {
        let mut parts = Vec::new();
        let mut bytes = pattern.iter().copied();
        while let Some(byte) = bytes.next() {
            parts.push(match byte {
                b'*' if parts.last() == Some(&Part::Any) => continue,
                b'*' => Part::Any,
                b'?' => Part::One,
                b'[' => class(&mut bytes),
                b'\\' => Part::Byte(bytes.next().unwrap_or(byte)),
                _ => Part::Byte(byte),
            });
        }
        Self(parts)
    }

    /// Returns the literal prefix that all matching keys share.
    #[must_use]
    pub fn prefix(&self) -> Vec<u8> {
        let literal = self.0.iter().map_while(|part| if let Part::Byte(byte) = part { Some(*byte) } else { None });
        literal.collect()
    }

    /// Returns whether the whole key matches the pattern.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        let mut part = 0;
        let mut at = 0;
        // The backtracking point: the part after the last `*`, and the key offset that the `*` has consumed. On a
        // mismatch, the `*` consumes one more byte.
        let mut last_any = None;
        while let Some(byte) = key.get(at) {
            match self.0.get(part) {
                Some(Part::Any) => {
                    part += 1;
                    last_any = Some((part, at));
                }
                Some(next) if next.takes(*byte) => (part, at) = (part + 1, at + 1),
                Some(_) | None => {
                    let Some((after, from)) = last_any else { return false };
                    last_any = Some((after, from + 1));
                    (part, at) = (after, from + 1);
                }
            }
        }
        self.0.iter().skip(part).all(|part| *part == Part::Any)
    }
}

/// Parses a class after its opening bracket. An unclosed class extends to the end of the pattern.
fn class(bytes: &mut impl Iterator<Item = u8>) -> Part {
    let mut listed: Vec<(u8, bool)> = Vec::new();
    while let Some(byte) = bytes.next() {
        match byte {
            b']' => break,
            b'\\' => listed.extend(bytes.next().map(|byte| (byte, true))),
            _ => listed.push((byte, false)),
        }
    }
    let is_negated = listed.first() == Some(&(b'^', false));
    let mut rest = listed.get(usize::from(is_negated)..).unwrap_or_default();
    let mut ranges = Vec::new();
    while let Some(((first, _), after)) = rest.split_first() {
        if let [(b'-', false), (last, _), others @ ..] = after {
            ranges.push((*first.min(last), *first.max(last)));
            rest = others;
        } else {
            ranges.push((*first, *first));
            rest = after;
        }
    }
    Part::Class { is_negated, ranges }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, taken, left) in [
            ("", &[""][..], &["a"][..]),
            ("*", &["", "a", "ab"], &[]),
            (
                "user:*:name",
                &["user:1:name", "user::name", "user:1:name:name"],
                &["user:1:names", "auser:1:name", "user:name"],
            ),
            ("h?llo", &["hello", "h*llo"], &["hllo", "heello"]),
            ("h[ae]llo", &["hallo", "hello"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello"]),
            ("h[a-c1-3]llo", &["hbllo", "h2llo"], &["hdllo", "h-llo"]),
            ("h[c-a]llo", &["hbllo"], &["hdllo"]),
            ("h[a\\-c]llo", &["hallo", "h-llo", "hcllo"], &["hbllo"]),
            ("[a\\]]", &["a", "]"], &["\\"]),
            ("a\\*b", &["a*b"], &["axb"]),
            ("a\\", &["a\\"], &["a"]),
            ("a[bc", &["ab"], &["a[bc", "a"]),
            ("*a*b*", &["ab", "xaxbx", "aab"], &["ba"]),
            ("a**b", &["ab", "axxb"], &["a"]),
        ] {
            let glob = Glob::new(pattern.as_bytes());
            let matches = |key: &&&str| glob.matches(key.as_bytes());
            assert_eq!(taken.iter().find(|key| !matches(key)), None, "{pattern} takes it");
            assert_eq!(left.iter().find(matches), None, "{pattern} leaves it");
        }
    }

    #[test]
    fn the_prefix_of_a_pattern_ends_at_its_first_wildcard() {
        let prefix = |pattern: &str| String::from_utf8(Glob::new(pattern.as_bytes()).prefix()).unwrap();
        assert_eq!(["user:*", "*", "a\\*b?", "a[b]", "all"].map(prefix), ["user:", "", "a*b", "a", "all"]);
    }

    #[test]
    fn a_pattern_with_many_wildcards_does_not_take_exponential_time() {
        let glob = Glob::new("*a".repeat(100).as_bytes());
        assert!(!glob.matches("a".repeat(99).as_bytes()));
        assert!(!glob.matches(format!("{}b", "a".repeat(4000)).as_bytes()));
    }
}
