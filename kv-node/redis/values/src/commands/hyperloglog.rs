//! The Redis HyperLogLog commands, which estimate the number of distinct elements from a sketch stored as a string.
//!
//! PFCOUNT is read-only here: unlike Redis, it does not cache its result in the string.

mod estimate;
mod sketch;

use std::collections::HashSet;

use bytes::Bytes;
use kv_resp::Reply;

use self::sketch::{REGISTERS, Sketch};
use super::commands;
use crate::args::Args;
use crate::db::{Db, Expiry};
use crate::errors::Result;
use crate::spec::Keys;

commands! {
    "pfadd" -2 Writes + DenyOom Keys::FIRST => add,
        "key [element ...]", "Adds elements to a HyperLogLog, and reports whether it changed.";
    "pfcount" -2 Reads Keys::ALL => count,
        "key [key ...]", "Estimates the number of distinct elements across HyperLogLogs.";
    "pfmerge" -2 Writes + DenyOom Keys::ALL => merge,
        "destination [source ...]", "Merges HyperLogLogs into the destination.";
}

fn load(db: &mut Db, key: &Bytes) -> Result<Option<Sketch>> {
    db.string(key)?.as_deref().map(Sketch::decode).transpose()
}

fn save(db: &mut Db, key: &Bytes, sketch: &Sketch) -> Result<()> {
    db.set_string(key, sketch.encode(), Expiry::Keep)?;
    db.notify('$', "pfadd", key);
    Ok(())
}

/// Returns the maximum of each register across the keys, and whether any key uses the dense encoding.
fn union(db: &mut Db, keys: &[Bytes]) -> Result<(Vec<u8>, bool)> {
    let mut registers = vec![0; REGISTERS];
    let mut is_dense = false;
    let mut seen = HashSet::new();
    for key in keys.iter().filter(|key| seen.insert(*key)) {
        let Some(sketch) = load(db, key)? else { continue };
        sketch.merge_into(&mut registers)?;
        is_dense |= sketch.is_dense();
    }
    Ok((registers, is_dense))
}

fn add(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let found = load(db, key)?;
    let mut is_changed = found.is_none();
    let mut sketch = found.unwrap_or_default();
    for (register, value) in args.rest().iter().map(|element| estimate::observe(element)) {
        is_changed |= sketch.raise(register, value)?;
    }
    if is_changed {
        save(db, key, &sketch)?;
    }
    Ok(is_changed.into())
}

fn count(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    if let [key] = args.rest()
        && let Some(count) = load(db, key)?.map_or(Some(0), |sketch| sketch.cached())
    {
        return Ok(count.into());
    }
    Ok(estimate::count(&union(db, args.rest())?.0).into())
}

fn merge(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let (registers, is_dense) = union(db, args.rest())?;
    let key = args.take()?;
    let mut sketch = load(db, key)?.unwrap_or_default();
    if is_dense {
        sketch.make_dense()?;
    }
    for (register, value) in registers.into_iter().enumerate().filter(|(_, value)| *value > 0) {
        sketch.raise(register, value)?;
    }
    save(db, key, &sketch)?;
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;

    #[test]
    fn pfcount_is_approximately_right_and_leaves_the_string_unchanged() {
        let memory = Memory::default();
        memory.run(&format!("PFADD k{}", (0..100_000).map(|at| format!(" e{at}")).collect::<String>()));
        let before = memory.run("GET k");
        assert!(matches!(memory.run("PFCOUNT k"), Reply::Integer(98_000..102_000)));
        assert_eq!(memory.run("GET k"), before);
    }

    #[test]
    fn a_value_too_high_for_runs_makes_the_registers_dense() {
        let (mut sketch, mut registers) = (Sketch::default(), vec![0; REGISTERS]);
        assert_eq!((sketch.raise(0, 32), sketch.is_dense()), (Ok(true), false));
        assert_eq!((sketch.raise(REGISTERS - 1, 51), sketch.is_dense()), (Ok(true), true));
        sketch.merge_into(&mut registers).unwrap();
        assert_eq!((registers[0], registers[1], registers[REGISTERS - 1]), (32, 0, 51));
    }
}
