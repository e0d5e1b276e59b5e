//! What has no counterpart here and is read over: arrays, and what modules keep.
//!
//! Not here: counting it (summary).

use std::io::Read;

use super::input::Input;
use crate::error::DumpError;

/// A kind of value that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skipped {
    Array,
    Module,
}

impl Skipped {
    pub(super) fn in_words(self) -> &'static str {
        match self {
            Self::Array => "an array",
            Self::Module => "a value of a module",
        }
    }
}

/// Elements at any places, each a string or a number.
pub(super) fn array<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    let count = input.length()?;
    // Whether the place to insert at is known, and the place.
    if input.length()? != 0 {
        input.length()?;
    }
    for _ in 0..count {
        input.length()?;
        match input.length()? {
            0 | 3 => drop(input.string()?),
            1 | 2 => input.skip(8)?,
            _ => return Err(input.damaged("an array with an element of an unknown kind")),
        }
    }
    Ok(())
}

/// The value of a module: the module's id, then its data.
pub(super) fn module<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    input.length()?;
    module_data(input)
}

/// What a module keeps beside keys: its id, whether it is to be loaded before or after the keys, then its data.
pub(super) fn module_aside<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    input.skip_lengths(3)?;
    module_data(input)
}

/// What modules keep about a key.
pub(super) fn key_metadata<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    for _ in 0..input.length()? {
        input.skip(4)?;
        module_data(input)?;
    }
    Ok(())
}

/// Items that say what they are, up to one that says it is the end.
fn module_data<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => drop(input.length()?),
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => drop(input.string()?),
            _ => return Err(input.damaged("an item of a module that is of an unknown kind")),
        }
    }
}
