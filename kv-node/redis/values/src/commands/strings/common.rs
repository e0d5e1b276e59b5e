//! The LCS command: the longest common subsequence of two strings, by bit-parallel dynamic programming.
//!
//! The table has one bit per cell, which is set if the length equals that of the cell to its left. Each row is derived
//! from the previous one by a multi-word addition, 64 cells at a time.

use bytes::Bytes;
use kv_resp::Reply;

use crate::args::Args;
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};
use crate::value::Kind;

/// The limit on the product of both lengths, as in Redis. It amounts to about 16 MiB and two million steps.
const CELLS_MAX: usize = 1 << 27;

/// A part of the subsequence that is contiguous in both strings.
struct Run {
    left: usize,
    right: usize,
    length: usize,
}

#[derive(Default)]
struct Options {
    only_length: bool,
    positions: bool,
    with_lengths: bool,
    shortest: usize,
}

/// LCS.
pub(super) fn subsequence(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let left = string(db, args.take()?)?;
    let right = string(db, args.take()?)?;
    let options = options(args)?;
    if (left.len() + 1).saturating_mul(right.len() + 1) > CELLS_MAX {
        return Err(error("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"));
    }
    db.hold((left.len() + 256) * right.len().div_ceil(64) * size_of::<u64>())?;
    let runs = runs(&left, &right);
    let length: usize = runs.iter().map(|run| run.length).sum();
    if options.positions {
        let matches = runs.iter().filter(|run| run.length >= options.shortest).map(|run| {
            let positions = [run.left, run.right].map(|first| Reply::array([first, first + run.length - 1]));
            Reply::array(positions.into_iter().chain(options.with_lengths.then(|| run.length.into())))
        });
        return Ok(Reply::record([("matches", Reply::array(matches)), ("len", length.into())]));
    }
    let bytes = runs.iter().rev().flat_map(|run| left.slice(run.left..run.left + run.length));
    Ok(if options.only_length { length.into() } else { Reply::Bulk(bytes.collect()) })
}

fn string(db: &mut Db, key: &Bytes) -> Result<Bytes> {
    if db.kind(key)?.is_some_and(|kind| kind != Kind::String) {
        return Err(error("ERR The specified keys must contain string values"));
    }
    Ok(db.string(key)?.unwrap_or_default())
}

fn options(mut args: Args<'_>) -> Result<Options> {
    let mut options = Options::default();
    while !args.is_empty() {
        if args.keyword("LEN") {
            options.only_length = true;
        } else if args.keyword("IDX") {
            options.positions = true;
        } else if args.keyword("WITHMATCHLEN") {
            options.with_lengths = true;
        } else if args.keyword("MINMATCHLEN") {
            options.shortest = usize::try_from(args.integer()?).unwrap_or(0);
        } else {
            return Err(SYNTAX);
        }
    }
    if options.only_length && options.positions {
        return Err(error("ERR If you want both the length and indexes, please just use IDX."));
    }
    Ok(options)
}

/// Builds the table, with one row of `words` 64-bit words per byte of `left`.
fn table(left: &[u8], right: &[u8], words: usize) -> Vec<u64> {
    let mut positions = vec![0_u64; 256 * words];
    for (at, byte) in right.iter().enumerate() {
        if let Some(word) = positions.get_mut(usize::from(*byte) * words + at / 64) {
            *word |= 1 << (at % 64);
        }
    }
    let mut row = vec![u64::MAX; words];
    let mut table = Vec::with_capacity(left.len() * words);
    for byte in left {
        let mut carry = 0;
        for (word, equal) in row.iter_mut().zip(positions.iter().skip(usize::from(*byte) * words)) {
            let sum = u128::from(*word) + u128::from(*word & equal) + carry;
            (*word, carry) = (sum as u64 | (*word & !equal), sum >> 64);
        }
        table.extend_from_slice(&row);
    }
    table
}

/// Returns the matching runs from last to first. Ties between subsequences are broken as in Redis.
fn runs(left: &[u8], right: &[u8]) -> Vec<Run> {
    let words = right.len().div_ceil(64);
    let table = table(left, right, words);
    let mut runs = Vec::<Run>::new();
    let mut rest = (left.len(), right.len());
    while let (Some(row), Some(column)) = (rest.0.checked_sub(1), rest.1.checked_sub(1)) {
        if left.get(row) == right.get(column) {
            let following = runs.pop_if(|run| (run.left, run.right) == rest).map_or(0, |run| run.length);
            runs.push(Run { left: row, right: column, length: following + 1 });
            rest = (row, column);
        } else if table.get(row * words + column / 64).is_some_and(|word| word >> (column % 64) & 1 == 1) {
            rest.1 = column;
        } else {
            rest.0 = row;
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;

    #[test]
    fn long_strings_are_compared_and_longer_ones_refused() {
        let memory = Memory::default();
        memory.run(&format!("MSET a {} b {} c {}", "ab".repeat(5000), "ba".repeat(5000), "a".repeat(20_000)));
        assert_eq!(memory.run("LCS a b LEN"), Reply::Integer(9999));
        assert!(matches!(memory.run("LCS a c"), Reply::Error(text) if text.contains("Insufficient memory")));
    }
}
