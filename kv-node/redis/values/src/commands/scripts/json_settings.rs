//! The settings of the `cjson` library. Each Lua function changes the settings that it gets arguments for, and returns
//! their current values.
//!
//! Not here: resetting them for each script (`sandbox`).

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use mlua::{IntoLua as _, IntoLuaMulti, Result};

use super::native::{Call, Library};
use crate::args::quoted;

/// The most significant digits of an encoded number, which is also how many Lua prints.
pub(super) const PRECISION_MAX: usize = 14;
const INTEGER_MAX: usize = i32::MAX as usize;

#[derive(Clone, Copy)]
pub(super) struct JsonSettings {
    /// An excessively sparse array is encoded as an object instead of refused.
    pub(super) converts_sparse: bool,
    /// An array is excessively sparse if its length exceeds both `sparse_length` and this multiple of its elements. 0
    /// turns the check off.
    sparse_ratio: usize,
    sparse_length: usize,
    pub(super) encode_depth: usize,
    pub(super) decode_depth: usize,
    pub(super) precision: usize,
    /// Whether NaN and infinities are encoded or refused. `None` encodes them as `null`.
    pub(super) encodes_invalid: Option<bool>,
    pub(super) decodes_invalid: bool,
    /// Decoded arrays get a metatable, so that an empty one is encoded as an array again.
    pub(super) marks_arrays: bool,
    /// Only reported: no buffer outlives a call.
    keeps_buffer: bool,
}

impl JsonSettings {
    pub(super) const DEFAULT: Self = Self {
        converts_sparse: false,
        sparse_ratio: 2,
        sparse_length: 10,
        encode_depth: 1000,
        decode_depth: 1000,
        precision: PRECISION_MAX,
        encodes_invalid: Some(false),
        decodes_invalid: true,
        marks_arrays: false,
        keeps_buffer: true,
    };

    pub(super) fn is_too_sparse(&self, elements: usize, length: usize) -> bool {
        self.sparse_ratio > 0 && length > self.sparse_length.max(elements.saturating_mul(self.sparse_ratio))
    }
}

/// Registers the functions that change `settings`.
pub(super) fn add(json: &Library<'_>, settings: &Rc<Cell<JsonSettings>>) -> Result<()> {
    let setters = Setters { json, settings };
    setters.add("encode_sparse_array", 3, |call, all| {
        Ok((
            switch(call, &mut all.converts_sparse)?,
            integer(call, 2, 0..=INTEGER_MAX, &mut all.sparse_ratio)?,
            integer(call, 3, 0..=INTEGER_MAX, &mut all.sparse_length)?,
        ))
    })?;
    setters.add("encode_max_depth", 1, |call, all| integer(call, 1, 1..=INTEGER_MAX, &mut all.encode_depth))?;
    setters.add("decode_max_depth", 1, |call, all| integer(call, 1, 1..=INTEGER_MAX, &mut all.decode_depth))?;
    setters.add("encode_number_precision", 1, |call, all| integer(call, 1, 1..=PRECISION_MAX, &mut all.precision))?;
    setters.add("encode_keep_buffer", 1, |call, all| switch(call, &mut all.keeps_buffer))?;
    setters.add("decode_invalid_numbers", 1, |call, all| switch(call, &mut all.decodes_invalid))?;
    setters.add("decode_array_with_array_mt", 1, |call, all| switch(call, &mut all.marks_arrays))?;
    setters.add("encode_invalid_numbers", 1, |call, all| {
        let is_null = call.value(1).as_string().is_some_and(|word| *word == "null");
        all.encodes_invalid = if is_null { None } else { boolean(call)?.or(all.encodes_invalid) };
        all.encodes_invalid.map_or_else(|| "null".into_lua(call.lua), |is_on| is_on.into_lua(call.lua))
    })
}

struct Setters<'a> {
    json: &'a Library<'a>,
    settings: &'a Rc<Cell<JsonSettings>>,
}

impl Setters<'_> {
    fn add<R: IntoLuaMulti>(
        &self,
        name: &'static str,
        arguments_max: usize,
        change: impl Fn(&Call<'_>, &mut JsonSettings) -> Result<R> + 'static,
    ) -> Result<()> {
        let settings = Rc::clone(self.settings);
        self.json.add(name, move |call| {
            if call.values.len() > arguments_max {
                return call.bad(arguments_max + 1, "found too many arguments");
            }
            let mut changed = settings.get();
            let result = change(call, &mut changed)?;
            settings.set(changed);
            Ok(result)
        })
    }
}

/// Reads the first argument: nil, a boolean, `on` or `off`.
fn boolean(call: &Call<'_>) -> Result<Option<bool>> {
    if call.value(1).is_nil() || call.value(1).is_boolean() {
        return Ok(call.value(1).as_boolean());
    }
    match &*call.string(1)?.as_bytes() {
        b"on" => Ok(Some(true)),
        b"off" => Ok(Some(false)),
        other => call.bad(1, &format!("invalid option '{}'", quoted(other))),
    }
}

fn switch(call: &Call<'_>, setting: &mut bool) -> Result<bool> {
    *setting = boolean(call)?.unwrap_or(*setting);
    Ok(*setting)
}

fn integer(call: &Call<'_>, at: usize, allowed: RangeInclusive<usize>, setting: &mut usize) -> Result<usize> {
    let given = usize::try_from(call.integer_or(at, *setting as i64)?).ok();
    let Some(number) = given.filter(|number| allowed.contains(number)) else {
        return call.bad(at, &format!("expected integer between {} and {}", allowed.start(), allowed.end()));
    };
    *setting = number;
    Ok(number)
}
