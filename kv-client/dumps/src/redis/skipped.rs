//! Skips RDB data that kv does not support: arrays and module data.
//!
//! Not here: counting skipped data (summary).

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

/// Skips a sparse array of strings and numbers.
pub(super) fn array<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    let count = input.length()?;
    // The optional insert position.
    if input.length()? != 0 {
        input.length()?;
    }
    for _ in 0..count {
        input.length()?;
        match input.length()? {
            0 | 3 => drop(input.string()?),
            1 | 2 => input.skip(8)?,
            _ => return Err(input.damaged("unknown array element type")),
        }
    }
    Ok(())
}

/// Skips a module value: the module's id, then its data.
pub(super) fn module<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    input.length()?;
    module_data(input)
}

/// Skips a module's auxiliary data: its id, whether it loads before or after the keys, then the data.
pub(super) fn module_aside<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    input.skip_lengths(3)?;
    module_data(input)
}

/// Skips the metadata that modules attach to a key.
pub(super) fn key_metadata<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    for _ in 0..input.length()? {
        input.skip(4)?;
        module_data(input)?;
    }
    Ok(())
}

/// Skips type-tagged items up to the end marker.
fn module_data<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => drop(input.length()?),
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => drop(input.string()?),
            _ => return Err(input.damaged("unknown module item type")),
        }
    }
}
