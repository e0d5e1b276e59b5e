//! Interruptible versions of Lua's `string.find`, `match` and `gsub`. `gmatch`, and `gsub` with a table or function,
//! are in `sandbox.lua`, so that these functions never call back into a script.

use std::ops::Range;

use mlua::{LuaString, MultiValue, Result, Value};

use super::native::{Call, Library, fail};
use super::pattern::{Capture, Matcher};

pub(super) fn add(string: &Library<'_>) -> Result<()> {
    string.add("find", find)?;
    string.add("gsub", replace)?;
    string.add("match", |call| {
        let text = call.string(1)?.as_bytes();
        let pattern = call.string(2)?.as_bytes();
        let mut matcher = Matcher::new(call.run, &text, &pattern);
        matcher.find(start(call, text.len())?)?.map_or_else(|| Ok(nil()), |found| captures(call, &matcher, Some(found)))
    })
}

/// Like `find`, but returns the whole match if there are no captures, and nil if the start is past the end.
pub(super) fn step(call: &Call<'_>) -> Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let mut matcher = Matcher::new(call.run, &text, &pattern);
    let Some(found) = matcher.find((call.number(3)? as usize).saturating_sub(1))? else { return Ok(nil()) };
    Ok(with_positions(&found, captures(call, &matcher, Some(found.clone()))?))
}

fn find(call: &Call<'_>) -> Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let from = start(call, text.len())?;
    let is_plain = !matches!(call.value(4), Value::Nil | Value::Boolean(false));
    if is_plain || !pattern.iter().take_while(|byte| **byte != 0).any(|byte| b"^$*+?.([%-".contains(byte)) {
        for at in from..=text.len() {
            let Some(part) = text.get(at..at + pattern.len()) else { break };
            call.run.spend(1 + pattern.len() / 16)?;
            if part.first() == pattern.first() && *part == *pattern {
                return Ok(with_positions(&(at..at + pattern.len()), MultiValue::new()));
            }
        }
        return Ok(nil());
    }
    let mut matcher = Matcher::new(call.run, &text, &pattern);
    matcher.find(from)?.map_or_else(|| Ok(nil()), |found| Ok(with_positions(&found, captures(call, &matcher, None)?)))
}

/// Implements `gsub` with a replacement string.
fn replace(call: &Call<'_>) -> Result<(LuaString, i64)> {
    let text = call.string(1)?.as_bytes();
    let pattern = call.string(2)?.as_bytes();
    let with = call.string(3).or_else(|_| call.bad(3, "string/function/table expected"))?.as_bytes();
    let mut matcher = Matcher::new(call.run, &text, &pattern);
    let most = call.integer_or(4, i64::MAX)?.min(if matcher.is_anchored { 1 } else { i64::MAX });
    let mut out = Vec::new();
    let mut count = 0;
    let mut copied = 0;
    let mut from = 0;
    while count < most
        && let Some(found) = matcher.find(from)?
    {
        out.extend_from_slice(text.get(copied..found.start).unwrap_or_default());
        (count, copied, from) = (count + 1, found.end, found.end.max(found.start + 1));
        expand(call, &matcher, found, &with, &mut out)?;
    }
    out.extend_from_slice(text.get(copied..).unwrap_or_default());
    Ok((call.lua.create_string(out)?, count))
}

/// Appends a replacement, expanding `%1` to a capture and `%0` to the whole match.
fn expand(
    call: &Call<'_>,
    matcher: &Matcher<'_>,
    found: Range<usize>,
    mut with: &[u8],
    out: &mut Vec<u8>,
) -> Result<()> {
    let whole = Capture::Text(found);
    while let Some(&byte) = with.split_off_first() {
        call.run.spend_value(out.len())?;
        let capture = match (byte == b'%').then(|| with.split_off_first().copied().unwrap_or(0)) {
            Some(b'0') => Some(&whole),
            Some(b'1') if matcher.captures.is_empty() => Some(&whole),
            Some(digit @ b'1'..=b'9') => matcher.captures.get(usize::from(digit - b'1')),
            escaped => {
                out.push(escaped.unwrap_or(byte));
                continue;
            }
        };
        match capture {
            None => return fail("invalid capture index"),
            Some(Capture::Open(_)) => return fail("unfinished capture"),
            Some(Capture::Position(at)) => out.extend((at + 1).to_string().bytes()),
            Some(Capture::Text(part)) => out.extend_from_slice(matcher.text.get(part.clone()).unwrap_or_default()),
        }
    }
    Ok(())
}

/// Returns the start offset from the third argument. A negative value counts from the end.
fn start(call: &Call<'_>, length: usize) -> Result<usize> {
    let position = call.integer_or(3, 1)?;
    let distance = position.unsigned_abs() as usize;
    Ok(if position < 0 { length.saturating_sub(distance) } else { distance.saturating_sub(1).min(length) })
}

/// Returns the captures, or `whole` if there are none.
fn captures(call: &Call<'_>, matcher: &Matcher<'_>, whole: Option<Range<usize>>) -> Result<MultiValue> {
    let whole = whole.filter(|_| matcher.captures.is_empty()).map(Capture::Text);
    let value = |capture: &Capture| match capture {
        Capture::Open(_) => fail("unfinished capture"),
        Capture::Position(at) => Ok(Value::Integer(*at as i64 + 1)),
        Capture::Text(part) => {
            call.lua.create_string(matcher.text.get(part.clone()).unwrap_or_default()).map(Value::String)
        }
    };
    matcher.captures.iter().chain(&whole).map(value).collect()
}

/// Prepends the first and last position of a match to its captures.
fn with_positions(found: &Range<usize>, mut captures: MultiValue) -> MultiValue {
    captures.push_front(Value::Integer(found.end as i64));
    captures.push_front(Value::Integer(found.start as i64 + 1));
    captures
}

fn nil() -> MultiValue {
    MultiValue::from_vec(vec![Value::Nil])
}
