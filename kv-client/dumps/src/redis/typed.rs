//! The keys of a Redis dump with their native types, from all databases.
//!
//! Not here: encoding values as JSON (json).

use std::io::Read;

use bytes::Bytes;

use super::input::Input;
use super::stream::Stream;
use super::value::Value;
use crate::error::DumpError;

/// A saved Redis key, which may have expired since.
#[derive(Clone, Debug, PartialEq)]
pub struct Key {
    /// The database number.
    pub database: u64,
    /// The key's name.
    pub name: Bytes,
    /// The key's value.
    pub value: Typed,
    /// The expiry time in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

/// A Redis value.
#[derive(Clone, Debug, PartialEq)]
pub enum Typed {
    /// A string.
    String(Bytes),
    /// Elements in order.
    List(Vec<Bytes>),
    /// Members.
    Set(Vec<Bytes>),
    /// Members with their scores.
    SortedSet(Vec<(Bytes, f64)>),
    /// Each field's name, value and optional expiry time.
    Hash(Vec<(Bytes, Bytes, Option<u64>)>),
    /// Entries and groups.
    Stream(Box<Stream>),
    /// A description of an unsupported value: "an array" or "a value of a module".
    Unread(&'static str),
}

impl Typed {
    /// `input` has just read the value, and gives an error its position.
    pub(super) fn of<R: Read>(value: Value, input: &mut Input<R>) -> Result<Self, DumpError> {
        Ok(match value {
            Value::String(string) => Self::String(string),
            Value::List(elements) => Self::List(elements),
            Value::Set(members) => Self::Set(members),
            Value::SortedSet(members) => Self::SortedSet(members),
            Value::Hash(fields) => {
                Self::Hash(fields.into_iter().map(|field| (field.name, field.value, field.expires_ms)).collect())
            }
            Value::Stream(packed) => {
                Self::Stream(Box::new(packed.unpack(input).ok_or_else(|| input.damaged("invalid stream entries"))?))
            }
            Value::Skipped(skipped) => Self::Unread(skipped.in_words()),
        })
    }
}
