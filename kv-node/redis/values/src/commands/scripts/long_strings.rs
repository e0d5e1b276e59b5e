//! Replaces the functions of Lua's `string` library that build their result one byte at a time. On a long string, the
//! originals leave many partial copies as garbage, and no hook can interrupt them.
//!
//! Not here: pattern matching (`strings`).

use mlua::Result;

use super::native::{Call, Library};

type Conversion = fn(&mut [u8]);

const CONVERSIONS: [(&str, Conversion); 3] =
    [("upper", <[u8]>::make_ascii_uppercase), ("lower", <[u8]>::make_ascii_lowercase), ("reverse", <[u8]>::reverse)];

pub(super) fn add(string: &Library<'_>) -> Result<()> {
    for (name, convert) in CONVERSIONS {
        string.add(name, move |call| {
            let text = call.string(1)?.as_bytes();
            reserve(call, text.len())?;
            let mut text = text.to_vec();
            convert(&mut text);
            call.lua.create_string(text)
        })?;
    }
    string.add("rep", |call| {
        let text = call.string(1)?.as_bytes();
        let count = call.number(2)? as usize;
        reserve(call, text.len().saturating_mul(count))?;
        call.lua.create_string(text.repeat(count))
    })
}

/// Checks the time and memory limits before a result of this size is built.
fn reserve(call: &Call<'_>, bytes: usize) -> Result<()> {
    call.run.spend_value(bytes)?;
    call.run.spend(bytes)?;
    call.run.collect_if_due(call.lua)
}
