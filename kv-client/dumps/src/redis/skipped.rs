//! What has no counterpart here and is read over: streams, arrays, and what modules keep.
//!
//! Not here: counting it (summary).

use std::io::Read;

use super::input::Input;
use crate::error::DumpError;

/// A kind of value that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skipped {
    Stream,
    Array,
    Module,
}

const STREAM_ID_BYTES: u64 = 16;
const TIME_BYTES: u64 = 8;

/// Versions 1 to 5 of the layout, each with something more.
pub(super) fn stream<R: Read>(input: &mut Input<R>, version: u8) -> Result<(), DumpError> {
    // Entries in groups: the first one's id, and the group.
    for _ in 0..input.length()? {
        input.string()?;
        input.string()?;
    }
    // How many entries, and the last id; later the first id, the last deleted one, and how many there ever were.
    input.skip_lengths(if version >= 2 { 8 } else { 3 })?;
    for _ in 0..input.length()? {
        consumer_group(input, version)?;
    }
    if version >= 4 {
        // How long and how many ids of producers are remembered; the producers, each with its ids; two counters.
        input.skip_lengths(2)?;
        for _ in 0..input.length()? {
            input.string()?;
            for _ in 0..input.length()? {
                input.string()?;
                input.skip_lengths(2)?;
            }
        }
        input.skip_lengths(2)?;
    }
    Ok(())
}

fn consumer_group<R: Read>(input: &mut Input<R>, version: u8) -> Result<(), DumpError> {
    input.string()?;
    // The last id that was delivered; later how many entries were.
    input.skip_lengths(if version >= 2 { 3 } else { 2 })?;
    // What was delivered and not acknowledged: when, and how often.
    for _ in 0..input.length()? {
        input.skip(STREAM_ID_BYTES + TIME_BYTES)?;
        input.skip_lengths(1)?;
    }
    // Consumers: a name, when they were seen, later when they were active, and the ids of what was delivered to them.
    for _ in 0..input.length()? {
        input.string()?;
        input.skip(if version >= 3 { 2 * TIME_BYTES } else { TIME_BYTES })?;
        stream_ids(input)?;
    }
    // What consumers gave back.
    if version >= 5 { stream_ids(input) } else { Ok(()) }
}

fn stream_ids<R: Read>(input: &mut Input<R>) -> Result<(), DumpError> {
    let count = input.length()?;
    input.skip(count.saturating_mul(STREAM_ID_BYTES))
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
