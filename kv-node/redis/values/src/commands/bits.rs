//! The Redis bitmap commands, which operate on strings. Bit 0 is the most significant bit of the first byte, and bits
//! beyond the end read as 0.

mod fields;

use std::ops::Range;

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_resp::Reply;

use super::commands;
use crate::args::{Args, integer};
use crate::db::{Db, Expiry};
use crate::errors::{Result, SYNTAX, error};
use crate::spec::Keys;

commands! {
    "setbit" 4 Writes + DenyOom Keys::FIRST => set,
        "key offset value", "Sets or clears a bit, and returns its previous value.";
    "getbit" 3 Reads Keys::FIRST => get, "key offset", "Returns the bit at an offset.";
    "bitcount" -2 Reads Keys::FIRST => count, "key [start [end [BYTE|BIT]]]", "Counts the bits that are set.";
    "bitpos" -3 Reads Keys::FIRST => position,
        "key bit [start [end [BYTE|BIT]]]", "Returns the offset of the first bit with the given value.";
    "bitop" -4 Writes + DenyOom Keys::Range(2, -1, 1) => combine,
        "<AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE> destination key [key ...]", "Combines strings bit by bit, and stores the result.";
    "bitfield" -2 Writes + DenyOom Keys::FIRST => fields::run,
        "key [GET encoding offset|OVERFLOW <WRAP|SAT|FAIL>|SET encoding offset value|INCRBY encoding offset increment ...]",
        "Reads, sets or increments integer fields of up to 64 bits within a string.";
    "bitfield_ro" -2 Reads Keys::FIRST => fields::run,
        "key [GET encoding offset ...]", "Reads integer fields of up to 64 bits within a string.";
}

/// Redis accepts offsets below this. All of them can be read here, but writes are bounded by the string size limit.
const OFFSETS: u64 = 1 << 32;

/// Parses an offset in units of `width` bits.
fn offset(word: &[u8], width: i64) -> Result<u64> {
    let offset = integer(word).and_then(|index| u64::try_from(index.checked_mul(width)?).ok());
    offset.filter(|offset| *offset < OFFSETS).ok_or(error("ERR bit offset is not an integer or out of range"))
}

fn bit(string: &[u8], offset: u64) -> bool {
    string.get((offset / 8) as usize).is_some_and(|byte| byte & 0x80 >> (offset % 8) != 0)
}

fn set_bit(string: &mut [u8], offset: u64, is_set: bool) {
    if let Some(byte) = string.get_mut((offset / 8) as usize) {
        let mask = 0x80 >> (offset % 8);
        *byte = if is_set { *byte | mask } else { *byte & !mask };
    }
}

/// Returns the bytes that contain a bit range, as far as the string has them, and that range relative to these bytes.
fn window(db: &mut Db, key: &Bytes, bits: Range<u64>) -> Result<(Bytes, Range<u64>)> {
    let bytes = db.string_range(key, (bits.start / 8) as usize..bits.end.div_ceil(8) as usize)?;
    let skipped = bits.start / 8 * 8;
    Ok((bytes, bits.start - skipped..bits.end - skipped))
}

fn set(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let offset = offset(args.take()?, 1)?;
    let Some(value @ 0..=1) = integer(args.take()?) else {
        return Err(error("ERR bit is not an integer or out of range"));
    };
    let (before, bits) = window(db, key, offset..offset + 1)?;
    let mut byte = vec![before.first().copied().unwrap_or(0)];
    set_bit(&mut byte, bits.start, value == 1);
    if byte != before {
        db.write_string(key, (offset / 8) as usize, byte.into())?;
        db.notify('$', "setbit", key);
    }
    Ok(bit(&before, bits.start).into())
}

fn get(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let offset = offset(args.take()?, 1)?;
    let (byte, bits) = window(db, key, offset..offset + 1)?;
    Ok(bit(&byte, bits.start).into())
}

/// Parses BYTE or BIT, and returns the number of bits per index.
fn unit(args: &mut Args<'_>) -> Result<i64> {
    let unit = if !args.keyword("BYTE") && args.keyword("BIT") { 1 } else { 8 };
    args.end().map(|()| unit)
}

/// Converts inclusive indexes to a bit range. Unlike for lists, an end before the start of the string is clamped to
/// index 0.
fn span(string_bytes: usize, first: i64, last: i64, unit: i64) -> Range<u64> {
    let length = string_bytes as i64 * 8 / unit;
    let from_start = |index: i64| (if index < 0 { length + index } else { index }).clamp(0, length);
    let start = from_start(first);
    let end = length.min(from_start(last) + 1);
    (start * unit).unsigned_abs()..(end.max(start) * unit).unsigned_abs()
}

/// Splits a bit range into leading bits, whole bytes and trailing bits.
fn split(string: &[u8], Range { start, end }: Range<u64>) -> (Range<u64>, &[u8], Range<u64>) {
    let first = start.next_multiple_of(8).min(end);
    let last = (end / 8 * 8).max(first);
    (start..first, string.get((first / 8) as usize..(last / 8) as usize).unwrap_or_default(), last..end)
}

fn count(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let Some(length) = db.string_len(key)? else { return Ok(Reply::Integer(0)) };
    let (first, last) = match args.rest().len() {
        0 => (0, -1),
        1 => (args.integer()?, -1),
        2 | 3 => (args.integer()?, args.integer()?),
        _ => return Err(SYNTAX),
    };
    if last < first && first < 0 {
        return Ok(Reply::Integer(0));
    }
    let (string, bits) = window(db, key, span(length, first, last, unit(&mut args)?))?;
    let (before, bytes, after) = split(&string, bits);
    let single = before.chain(after).filter(|at| bit(&string, *at)).count();
    let (words, rest) = bytes.as_chunks();
    let counts = words.iter().map(|word| u64::from_ne_bytes(*word)).chain(rest.iter().map(|byte| u64::from(*byte)));
    // The sum cannot overflow, and checking that would prevent vectorization.
    Ok(counts.fold(single, |sum, word| sum.wrapping_add(word.count_ones() as usize)).into())
}

fn position(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let wanted @ 0..=1 = args.integer()? else { return Err(error("ERR The bit argument must be 1 or 0.")) };
    let Some(length) = db.string_len(key)? else { return Ok(Reply::Integer(-wanted)) };
    if args.rest().len() > 3 {
        return Err(SYNTAX);
    }
    let first = if args.is_empty() { 0 } else { args.integer()? };
    let mut last = Args::new(args.name(), args.take_many(args.rest().len().min(1))?);
    let unit = unit(&mut args)?;
    let has_end = !last.is_empty();
    let searched = span(length, first, if has_end { last.integer()? } else { -1 }, unit);
    let (string, bits) = window(db, key, searched.clone())?;
    let (before, bytes, _) = split(&string, bits.clone());
    let unwanted = if wanted == 1 { 0 } else { 0xff };
    let skipped_words = bytes.as_chunks().0.iter().take_while(|word| **word == [unwanted; 8]).count();
    let resumed = before.end + 64 * skipped_words as u64;
    let found = before.chain(resumed..bits.end).find(|at| bit(&string, *at) == (wanted == 1));
    let beyond = (wanted == 0 && !has_end && !bits.is_empty()).then_some(bits.end);
    Ok(found.or(beyond).map_or(Reply::Integer(-1), |at| (searched.start - bits.start + at).into()))
}

fn combine(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let operations = ["AND", "OR", "XOR", "NOT", "DIFF", "DIFF1", "ANDOR", "ONE"];
    let operation = operations.into_iter().find(|word| args.keyword(word)).ok_or(SYNTAX)?;
    let destination = args.take()?;
    if operation == "NOT" && args.rest().len() != 1 {
        return Err(error("ERR BITOP NOT must be called with a single source key."));
    }
    if matches!(operation, "DIFF" | "DIFF1" | "ANDOR") && args.rest().len() < 2 {
        return Err(format!("ERR BITOP {operation} must be called with at least two source keys.").into());
    }
    let sources = args.rest().iter().map(|key| Ok(db.string(key)?.unwrap_or_default())).collect::<Result<Vec<_>>>()?;
    // Bound the work, because one string may be passed many times. Longer ones were charged each time they were read.
    db.hold(sources.iter().map(|source| source.len()).filter(|bytes| *bytes <= VALUE_BYTES_MAX).sum())?;
    let lengths = sources.iter().map(|source| source.len());
    let shortest = lengths.clone().min().unwrap_or(0);
    let longest = lengths.max().unwrap_or(0);
    let union = |sources: &[Bytes]| folded(vec![0; longest], sources, |left, right| left | right);
    let (first, others) = sources.split_at_checked(1).ok_or(SYNTAX)?;
    let mut result = match operation {
        "AND" => folded(vec![0xff; shortest], &sources, |left, right| left & right),
        "OR" => union(&sources),
        "XOR" => folded(vec![0; longest], &sources, |left, right| left ^ right),
        "DIFF" => folded(union(first), others, |kept, other| kept & !other),
        "DIFF1" => folded(union(others), first, |any, first| any & !first),
        "ANDOR" => folded(union(first), &[union(others).into()], |first, any| first & any),
        "ONE" => set_in_one(&sources, longest),
        _ => folded(vec![0; longest], &sources, |_, only| !only),
    };
    result.resize(longest, 0);
    if longest > 0 {
        db.set_string(destination, result.into(), Expiry::Never)?;
        db.notify('$', "set", destination);
    } else if db.delete(destination)? {
        db.notify('g', "del", destination);
    }
    Ok(longest.into())
}

fn folded(mut result: Vec<u8>, sources: &[Bytes], with: impl Fn(u8, u8) -> u8) -> Vec<u8> {
    for source in sources {
        result.iter_mut().zip(source.iter()).for_each(|(left, right)| *left = with(*left, *right));
    }
    result
}

/// Returns the bits that are set in exactly one source.
fn set_in_one(sources: &[Bytes], length: usize) -> Vec<u8> {
    let mut once = vec![0; length];
    let mut seen = vec![0; length];
    for source in sources {
        for ((once, seen), byte) in once.iter_mut().zip(&mut seen).zip(source.iter()) {
            *once = (*once & !byte) | (byte & !*seen);
            *seen |= byte;
        }
    }
    once
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::STRING_BYTES_MAX;
    use crate::memory::Memory;

    #[test]
    fn set_operations_pad_shorter_sources_with_zeros() {
        let memory = Memory::default();
        memory.run("MSET x \x0f\x0f y \x33 z \x55\x55\x55");
        for (operation, expected) in
            [("DIFF", "\x08\x0a\0"), ("DIFF1", "\x70\x50\x55"), ("ANDOR", "\x07\x05\0"), ("ONE", "\x68\x5a\x55")]
        {
            assert_eq!(memory.run(&format!("BITOP {operation} to x y z missing")), Reply::Integer(3));
            assert_eq!(memory.run("GET to"), expected.into(), "{operation}");
        }
        let refusal = Reply::error("ERR BITOP DIFF1 must be called with at least two source keys.");
        assert_eq!(memory.run("BITOP diff1 to x"), refusal);
        assert_eq!(memory.run("BITCOUNT z 1"), Reply::Integer(8));
    }

    #[test]
    fn bit_writes_stop_at_the_string_limit_and_reads_beyond_it_return_zero() {
        let (memory, bits) = (Memory::default(), STRING_BYTES_MAX * 8);
        assert_eq!(memory.run(&format!("SETBIT k {} 1", bits - 1)), Reply::Integer(0));
        for line in [format!("SETBIT k {bits} 1"), format!("BITFIELD k SET u8 0 1 SET u2 {} 0", bits - 1)] {
            assert!(matches!(memory.run(&line), Reply::Error(text) if text.contains("maximum allowed size")));
        }
        assert_eq!(memory.run("BITPOS k 1"), (bits - 1).into());
        assert_eq!(memory.run("GETBIT k 4294967295"), Reply::Integer(0));
    }
}
