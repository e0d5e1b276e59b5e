//! OBJECT and MEMORY USAGE. Values are not stored in Redis's encodings, so the replies are derived from a value's
//! current content.

use kv_resp::Reply;

use crate::args::{Args, integer};
use crate::db::Db;
use crate::errors::{Result, SYNTAX, damaged, error};
use crate::value::hash::ExpirySummary;
use crate::value::tree::Tree;
use crate::value::{Collection, Kind};

/// Lists up to this length are reported as `listpack`.
const PACKED_MAX: u64 = 128;
/// Sets of integers up to this size are reported as `intset`.
const NUMBERS_MAX: u64 = 512;
/// The most entries of a tree that a size estimate samples.
const SAMPLES_MAX: u64 = 1024;
/// The approximate overhead of a row and of a tree entry, excluding keys and values.
const ROW_OVERHEAD_BYTES: u64 = 32;
const ENTRY_OVERHEAD_BYTES: u64 = 4;

/// OBJECT ENCODING.
pub(super) fn encoding(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let Some(kind) = db.kind(key)? else { return Ok(Reply::Null) };
    if kind != Kind::String {
        return Ok(of_collection(db.collection(key, kind)?.ok_or_else(damaged)?, kind)?.into());
    }
    let string = db.string_range(key, 0..45)?;
    let text = if string.len() <= 44 { "embstr" } else { "raw" };
    Ok(integer(&string).map_or(text, |_| "int").into())
}

fn of_collection(collection: &mut Collection, kind: Kind) -> Result<&'static str> {
    let length = collection.main.len();
    if kind == Kind::Set
        && length <= NUMBERS_MAX
        && collection.table().all()?.iter().all(|(member, _)| integer(member).is_some())
    {
        return Ok("intset");
    }
    Ok(match kind {
        Kind::List if length > PACKED_MAX => "quicklist",
        Kind::Hash | Kind::Set if !collection.table().is_small() => "hashtable",
        Kind::SortedSet if !collection.table().is_small() => "skiplist",
        Kind::List | Kind::Hash | Kind::Set | Kind::SortedSet => "listpack",
        Kind::Stream | Kind::String => kind.name(),
    })
}

/// OBJECT FREQ.
pub(super) fn frequency(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let refusal = error("ERR An LFU maxmemory policy is not selected, access frequency not tracked.");
    db.kind(args.take()?)?.map_or(Ok(Reply::Null), |_| Err(refusal))
}

/// OBJECT FIELDTTL, which client tracking uses. Returns 0 if an expired field is still stored.
pub(super) fn field_ttl(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    if db.kind(key)? != Some(Kind::Hash) {
        return Ok(Reply::Null);
    }
    let summary = ExpirySummary::of(db.collection(key, Kind::Hash)?.ok_or_else(damaged)?);
    Ok(summary.map(|summary| summary.earliest.saturating_sub(db.now())).into())
}

/// MEMORY USAGE: the uncompressed size on one replica.
pub(super) fn usage(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut samples = 5;
    while args.keyword("SAMPLES") {
        samples = u64::try_from(args.integer()?).map_err(|_| SYNTAX)?;
    }
    args.end()?;
    let samples = if samples == 0 { SAMPLES_MAX } else { samples.min(SAMPLES_MAX) };
    let Some(kind) = db.kind(key)? else { return Ok(Reply::Null) };
    let value = if kind == Kind::String {
        db.string_len(key)?.unwrap_or(0) as u64
    } else {
        let collection = db.collection(key, kind)?.ok_or_else(damaged)?;
        estimate(&mut collection.main, samples)?.saturating_add(estimate(&mut collection.index, samples)?)
    };
    Ok(value.saturating_add(key.len() as u64 + ROW_OVERHEAD_BYTES).into())
}

/// Estimates a tree's size from evenly spaced entries.
fn estimate(tree: &mut Tree, samples: u64) -> Result<u64> {
    let length = tree.len();
    let samples = samples.min(tree.len());
    let mut bytes = 0;
    for sample in 0..samples {
        let (key, value) = tree.at(sample * length / samples)?.ok_or_else(damaged)?;
        bytes += (key.len() + value.len()) as u64 + ENTRY_OVERHEAD_BYTES;
    }
    Ok(bytes.saturating_mul(length).checked_div(samples).unwrap_or(0))
}
