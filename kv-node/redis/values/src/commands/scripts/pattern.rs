//! A backtracking matcher for Lua patterns. It replaces Lua's own, which recurses without limit and cannot be
//! interrupted on a timeout.

use std::ops::Range;

use mlua::Result;

use super::native::{ScriptRun, fail};

const CAPTURES_MAX: usize = 32;
/// The recursion limit for captures and repetitions, as in later Lua versions.
const DEPTH_MAX: usize = 200;

#[derive(Clone)]
pub(super) enum Capture {
    Open(usize),
    Text(Range<usize>),
    /// A position capture, `()`.
    Position(usize),
}

pub(super) struct Matcher<'a> {
    run: &'a ScriptRun,
    pub(super) text: &'a [u8],
    pattern: &'a [u8],
    pub(super) is_anchored: bool,
    /// The captures of the last match.
    pub(super) captures: Vec<Capture>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(run: &'a ScriptRun, text: &'a [u8], pattern: &'a [u8]) -> Self {
        // In Lua 5.1 a pattern ends at a NUL byte.
        let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
        let after = pattern.strip_prefix(b"^");
        Self { run, text, pattern: after.unwrap_or(pattern), is_anchored: after.is_some(), captures: Vec::new() }
    }

    /// Returns the first match at or after `from`.
    pub(super) fn find(&mut self, from: usize) -> Result<Option<Range<usize>>> {
        for start in (from..=self.text.len()).take(if self.is_anchored { 1 } else { usize::MAX }) {
            self.captures.clear();
            if let Some(end) = self.matches(start, self.pattern, 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Matches the remaining pattern at `at`, and returns the end of the match.
    fn matches(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return fail("pattern too complex");
        }
        loop {
            self.run.spend(1)?;
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), at, rest, depth),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', opening, closing, rest @ ..] => (self.balanced(at, *opening, *closing)?, rest),
                [b'%', b'b', ..] => return fail("unbalanced pattern"),
                [b'%', b'f', rest @ ..] => self.frontier(at, rest)?,
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.again(at, *digit)?, rest),
                _ => match split_class(pattern)? {
                    (class, [sign @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.repeat(at, class, *sign, rest, depth);
                    }
                    (class, rest) => (self.is_at(at, class)?.then_some(at + 1), rest),
                },
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = (next, rest);
        }
    }

    fn is_at(&self, at: usize, class: &[u8]) -> Result<bool> {
        self.run.spend(class.len())?;
        Ok(self.text.get(at).is_some_and(|byte| is_in(*byte, class)))
    }

    fn repeat(&mut self, at: usize, class: &[u8], sign: u8, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let mut end = at;
        while sign != b'-' && (sign != b'?' || end == at) && self.is_at(end, class)? {
            end += 1;
        }
        if sign == b'+' && end == at {
            return Ok(None);
        }
        loop {
            if let Some(found) = self.matches(end, rest, depth + 1)? {
                return Ok(Some(found));
            }
            end = match sign {
                b'-' if self.is_at(end, class)? => end + 1,
                b'?' | b'*' | b'+' if end > at + usize::from(sign == b'+') => end - 1,
                _ => return Ok(None),
            };
        }
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return fail("too many captures");
        }
        self.captures.push(capture);
        let found = self.matches(at, rest, depth + 1)?;
        self.captures.pop_if(|_| found.is_none());
        Ok(found)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let open = |(index, capture): (usize, &Capture)| {
            if let Capture::Open(start) = capture { Some((index, *start)) } else { None }
        };
        let Some((index, start)) = self.captures.iter().enumerate().rev().find_map(open) else {
            return fail("invalid pattern capture");
        };
        self.captures.splice(index..=index, [Capture::Text(start..at)]);
        let found = self.matches(at, rest, depth + 1)?;
        if found.is_none() {
            self.captures.splice(index..=index, [Capture::Open(start)]);
        }
        Ok(found)
    }

    /// Matches a balanced pair, `%bxy`.
    fn balanced(&self, at: usize, opening: u8, closing: u8) -> Result<Option<usize>> {
        let Some(rest) = self.text.get(at..).and_then(|rest| rest.strip_prefix(&[opening])) else { return Ok(None) };
        let mut open = 1;
        let inner = rest.iter().position(|byte| {
            open += if *byte == closing { -1 } else { i64::from(*byte == opening) };
            open == 0
        });
        self.run.spend(inner.unwrap_or(rest.len()))?;
        Ok(inner.map(|inner| at + inner + 2))
    }

    /// Matches a frontier, `%f[set]`.
    fn frontier<'p>(&self, at: usize, pattern: &'p [u8]) -> Result<(Option<usize>, &'p [u8])> {
        if !pattern.starts_with(b"[") {
            return fail("missing '[' after '%f' in pattern");
        }
        let (set, rest) = split_class(pattern)?;
        self.run.spend(set.len())?;
        let has = |at: Option<usize>| is_in(at.and_then(|at| self.text.get(at)).copied().unwrap_or(0), set);
        Ok(((!has(at.checked_sub(1)) && has(Some(at))).then_some(at), rest))
    }

    /// Matches a backreference, such as `%1`.
    fn again(&self, at: usize, digit: u8) -> Result<Option<usize>> {
        match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            None | Some(Capture::Open(_)) => fail("invalid capture index"),
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Text(before)) => {
                self.run.spend(before.len())?;
                Ok(Some(at + before.len()).filter(|end| self.text.get(at..*end) == self.text.get(before.clone())))
            }
        }
    }
}

/// Splits the leading character class from the rest of a pattern.
fn split_class(pattern: &[u8]) -> Result<(&[u8], &[u8])> {
    let length = match pattern {
        [b'%'] => return fail("malformed pattern (ends with '%')"),
        [b'%', ..] => 2,
        [b'[', rest @ ..] => {
            let first = 1 + usize::from(rest.starts_with(b"^"));
            let mut at = first;
            loop {
                at += match pattern.get(at) {
                    None => return fail("malformed pattern (missing ']')"),
                    Some(b']') if at > first => break at + 1,
                    Some(b'%') => 2,
                    Some(_) => 1,
                };
            }
        }
        _ => 1,
    };
    Ok(pattern.split_at_checked(length).unwrap_or_default())
}

fn is_in(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => is_named(byte, *letter),
        [b'[', b'^', set @ .., b']'] => !is_in_set(byte, set),
        [b'[', set @ .., b']'] => is_in_set(byte, set),
        _ => class == [byte],
    }
}

fn is_in_set(byte: u8, mut set: &[u8]) -> bool {
    loop {
        let (is_found, rest) = match set {
            [] => return false,
            [b'%', letter, rest @ ..] => (is_named(byte, *letter), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [only, rest @ ..] => (*only == byte, rest),
        };
        if is_found {
            return true;
        }
        set = rest;
    }
}

/// Returns whether a byte belongs to the class `%letter`.
fn is_named(byte: u8, letter: u8) -> bool {
    let is_so = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == letter,
    };
    is_so != letter.is_ascii_uppercase()
}
