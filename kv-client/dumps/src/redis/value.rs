//! Decodes an RDB value according to its type byte, for every encoding that Redis and Valkey have released.
//!
//! Not here: hash field expiry and templates (hash); compact encodings (packed); unsupported types (skipped); JSON
//! (json).

use std::io::Read;

use bytes::Bytes;

use super::check::Family;
use super::hash::{self, Field, Templates};
use super::input::Input;
use super::packed;
use super::skipped::{self, Skipped};
use super::stream::{self, PackedStream};
use crate::error::DumpError;

/// A decoded value, independent of its encoding.
#[derive(Debug)]
pub(super) enum Value {
    String(Bytes),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    SortedSet(Vec<(Bytes, f64)>),
    Hash(Vec<Field>),
    Stream(PackedStream),
    Skipped(Skipped),
}

impl Value {
    /// Whether this is a stream whose idempotency state was skipped.
    pub(super) fn had_idempotency(&self) -> bool {
        matches!(self, Self::Stream(stream) if stream.had_idempotency)
    }
}

/// Reads a value with the type byte `kind`.
///
/// The comments give the types' names in `rdb.h`. The missing types were written only by pre-release versions, or never
/// to files.
pub(super) fn read<R: Read>(
    input: &mut Input<R>,
    family: Family,
    kind: u8,
    templates: &Templates,
) -> Result<Value, DumpError> {
    match kind {
        // STRING
        0 => input.string().map(Value::String),
        // LIST, SET, LIST_ZIPLIST, SET_INTSET, SET_LISTPACK
        1 => input.strings(1).map(Value::List),
        2 => input.strings(1).map(Value::Set),
        10 => input.packed(packed::ziplist).map(Value::List),
        11 => input.packed(packed::intset).map(Value::Set),
        20 => input.packed(packed::listpack).map(Value::Set),
        // LIST_QUICKLIST, LIST_QUICKLIST_2
        14 => nodes(input, |input| input.packed(packed::ziplist)).map(Value::List),
        18 => nodes(input, node).map(Value::List),
        // ZSET, ZSET_2, ZSET_ZIPLIST, ZSET_LISTPACK
        3 => members(input, text_score).map(Value::SortedSet),
        5 => members(input, Input::float).map(Value::SortedSet),
        12 => packed_members(input, packed::ziplist).map(Value::SortedSet),
        17 => packed_members(input, packed::listpack).map(Value::SortedSet),
        // HASH, HASH_ZIPMAP, HASH_ZIPLIST, HASH_LISTPACK
        4 => input.strings(2).and_then(|elements| hash::pairs(input, elements)).map(Value::Hash),
        9 => packed_hash(input, packed::zipmap).map(Value::Hash),
        13 => packed_hash(input, packed::ziplist).map(Value::Hash),
        16 => packed_hash(input, packed::listpack).map(Value::Hash),
        // MODULE_2
        7 => skipped::module(input).map(|()| Value::Skipped(Skipped::Module)),
        // STREAM_LISTPACKS, STREAM_LISTPACKS_2, STREAM_LISTPACKS_3
        15 => stream(input, 1),
        19 => stream(input, 2),
        21 => stream(input, 3),
        // Redis and Valkey assign the remaining numbers differently.
        _ => match family {
            Family::Redis => read_of_redis(input, kind, templates),
            Family::Valkey => read_of_valkey(input, kind),
        },
    }
}

fn read_of_redis<R: Read>(input: &mut Input<R>, kind: u8, templates: &Templates) -> Result<Value, DumpError> {
    match kind {
        // HASH_METADATA, HASH_LISTPACK_EX, HASH_TMPL_LP_REF, HASH_TMPL_ARRAY_REF
        24 => hash::expiring(input).map(Value::Hash),
        25 => hash::expiring_packed(input).map(Value::Hash),
        30 => hash::templated_packed(input, templates).map(Value::Hash),
        32 => hash::templated(input, templates).map(Value::Hash),
        // STREAM_LISTPACKS_4, STREAM_LISTPACKS_5
        26 => stream(input, 4),
        27 => stream(input, 5),
        // ARRAY
        28 => skipped::array(input).map(|()| Value::Skipped(Skipped::Array)),
        _ => Err(DumpError::Unknown { kind, at: input.at() }),
    }
}

fn read_of_valkey<R: Read>(input: &mut Input<R>, kind: u8) -> Result<Value, DumpError> {
    match kind {
        // HASH_2
        22 => hash::expiring_of_valkey(input).map(Value::Hash),
        _ => Err(DumpError::Unknown { kind, at: input.at() }),
    }
}

fn stream<R: Read>(input: &mut Input<R>, version: u8) -> Result<Value, DumpError> {
    stream::read(input, version).map(Value::Stream)
}

/// Reads a quicklist, a sequence of nodes that each hold a short list.
fn nodes<R: Read>(
    input: &mut Input<R>,
    node: impl Fn(&mut Input<R>) -> Result<Vec<Bytes>, DumpError>,
) -> Result<Vec<Bytes>, DumpError> {
    let mut elements = Vec::new();
    for _ in 0..input.length()? {
        elements.append(&mut node(input)?);
    }
    Ok(elements)
}

/// Reads a quicklist node: one large element, or a listpack.
fn node<R: Read>(input: &mut Input<R>) -> Result<Vec<Bytes>, DumpError> {
    match input.length()? {
        1 => input.string().map(|element| vec![element]),
        2 => input.packed(packed::listpack),
        _ => Err(input.damaged("unknown quicklist node type")),
    }
}

fn members<R: Read>(
    input: &mut Input<R>,
    score: impl Fn(&mut Input<R>) -> Result<f64, DumpError>,
) -> Result<Vec<(Bytes, f64)>, DumpError> {
    (0..input.length()?).map(|_| Ok((input.string()?, score(input)?))).collect()
}

/// Reads a score stored as text. Special lengths encode infinities and NaN.
fn text_score<R: Read>(input: &mut Input<R>) -> Result<f64, DumpError> {
    match input.byte()? {
        255 => Ok(f64::NEG_INFINITY),
        254 => Ok(f64::INFINITY),
        253 => Ok(f64::NAN),
        length => {
            let text = input.bytes(length.into())?;
            parse_score(&text).ok_or_else(|| input.damaged(NO_SCORE))
        }
    }
}

fn packed_members<R: Read>(
    input: &mut Input<R>,
    layout: fn(Bytes) -> Option<Vec<Bytes>>,
) -> Result<Vec<(Bytes, f64)>, DumpError> {
    let mut elements = input.packed(layout)?.into_iter();
    let mut members = Vec::with_capacity(elements.len() / 2);
    while let Some(member) = elements.next() {
        let score = elements.next().and_then(|score| parse_score(&score));
        members.push((member, score.ok_or_else(|| input.damaged(NO_SCORE))?));
    }
    Ok(members)
}

const NO_SCORE: &str = "a sorted set member has no valid score";

fn parse_score(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn packed_hash<R: Read>(
    input: &mut Input<R>,
    layout: fn(Bytes) -> Option<Vec<Bytes>>,
) -> Result<Vec<Field>, DumpError> {
    let elements = input.packed(layout)?;
    hash::pairs(input, elements)
}
