//! Decodes RDB hashes: plain fields, fields with expiry times, and templates of field names that hashes share.
//!
//! Not here: selecting the encoding (value); dropping expired fields (records).

use std::collections::HashMap;
use std::io::Read;

use bytes::Bytes;

use super::input::Input;
use super::packed;
use crate::error::DumpError;

/// A name and its value in a hash.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) name: Bytes,
    pub(super) value: Bytes,
    /// The field's expiry time in Unix milliseconds.
    pub(super) expires_ms: Option<u64>,
}

/// Shared lists of field names, by template id.
pub(super) type Templates = HashMap<u64, Vec<Bytes>>;

const NO_PAIRS: &str = "a hash field has no value";
const NO_TEMPLATE: &str = "a hash does not match its field template";

/// Converts alternating names and values into fields.
pub(super) fn pairs<R: Read>(input: &Input<R>, elements: Vec<Bytes>) -> Result<Vec<Field>, DumpError> {
    let mut elements = elements.into_iter();
    let mut fields = Vec::with_capacity(elements.len() / 2);
    while let Some(name) = elements.next() {
        let value = elements.next().ok_or_else(|| input.damaged(NO_PAIRS))?;
        fields.push(Field { name, value, expires_ms: None });
    }
    Ok(fields)
}

/// Reads `HASH_METADATA`: the earliest expiry time, then the fields, each with its offset from that time plus one (0
/// for no expiry).
pub(super) fn expiring<R: Read>(input: &mut Input<R>) -> Result<Vec<Field>, DumpError> {
    let earliest = since_1970(input.signed()?);
    let count = input.length()?;
    let field = |_| {
        let later = input.length()?;
        let expires_ms = later.checked_sub(1).map(|later| earliest.saturating_add(later));
        Ok(Field { name: input.string()?, value: input.string()?, expires_ms })
    };
    (0..count).map(field).collect()
}

/// Reads `HASH_LISTPACK_EX`: the earliest expiry time, then a listpack of names, values and times (0 for no expiry).
pub(super) fn expiring_packed<R: Read>(input: &mut Input<R>) -> Result<Vec<Field>, DumpError> {
    input.signed()?;
    let mut elements = input.packed(packed::listpack)?.into_iter();
    let mut fields = Vec::with_capacity(elements.len() / 3);
    while let Some(name) = elements.next() {
        let (value, time) = elements.next().zip(elements.next()).ok_or_else(|| input.damaged(NO_PAIRS))?;
        let time = std::str::from_utf8(&time).ok().and_then(|time| time.parse().ok());
        let time: u64 = time.ok_or_else(|| input.damaged("a hash field has an invalid expiry time"))?;
        fields.push(Field { name, value, expires_ms: Some(time).filter(|time| *time != 0) });
    }
    Ok(fields)
}

/// Reads Valkey's `HASH_2`: names, values and times (-1 for no expiry).
pub(super) fn expiring_of_valkey<R: Read>(input: &mut Input<R>) -> Result<Vec<Field>, DumpError> {
    let count = input.length()?;
    let field = |_| {
        let name = input.string()?;
        let value = input.string()?;
        let time = input.signed()?;
        Ok(Field { name, value, expires_ms: (time != -1).then(|| since_1970(time)) })
    };
    (0..count).map(field).collect()
}

/// Reads a template record: its id, then the field names.
pub(super) fn template<R: Read>(input: &mut Input<R>, templates: &mut Templates) -> Result<(), DumpError> {
    let number = input.length()?;
    let names = input.strings(1)?;
    templates.insert(number, names);
    Ok(())
}

/// Reads a hash stored as a template id followed by the values.
pub(super) fn templated<R: Read>(input: &mut Input<R>, templates: &Templates) -> Result<Vec<Field>, DumpError> {
    let number = input.length()?;
    let names = templates.get(&number).ok_or_else(|| input.damaged(NO_TEMPLATE))?;
    let field = |name: &Bytes| Ok(Field { name: name.clone(), value: input.string()?, expires_ms: None });
    names.iter().map(field).collect()
}

/// Reads a hash stored as a listpack of a template id and the values.
pub(super) fn templated_packed<R: Read>(input: &mut Input<R>, templates: &Templates) -> Result<Vec<Field>, DumpError> {
    let mut values = input.packed(packed::listpack)?.into_iter();
    let number = values.next().and_then(|number| std::str::from_utf8(&number).ok()?.parse().ok());
    let names = number.and_then(|number: u64| templates.get(&number)).filter(|names| names.len() == values.len());
    let names = names.ok_or_else(|| input.damaged(NO_TEMPLATE))?;
    Ok(names.iter().cloned().zip(values).map(|(name, value)| Field { name, value, expires_ms: None }).collect())
}

/// Clamps a time before 1970 to 0, which has expired just the same.
pub(super) fn since_1970(time_ms: i64) -> u64 {
    time_ms.try_into().unwrap_or(0)
}
