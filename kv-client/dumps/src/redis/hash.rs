//! Hashes: fields one after another, fields that expire, and names that many hashes share.
//!
//! Not here: which layout a hash has (value); what becomes of fields that have expired (records).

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
    /// When the field is to end, in milliseconds since 1970.
    pub(super) expires_ms: Option<u64>,
}

/// The names of the fields of many hashes, by the number that the hashes have instead.
pub(super) type Templates = HashMap<u64, Vec<Bytes>>;

const NO_PAIRS: &str = "a hash with a field that has no value";
const NO_TEMPLATE: &str = "a hash that does not fit the names it shares with others";

/// A name, a value, a name, and so on.
pub(super) fn pairs<R: Read>(input: &Input<R>, elements: Vec<Bytes>) -> Result<Vec<Field>, DumpError> {
    let mut elements = elements.into_iter();
    let mut fields = Vec::with_capacity(elements.len() / 2);
    while let Some(name) = elements.next() {
        let value = elements.next().ok_or_else(|| input.damaged(NO_PAIRS))?;
        fields.push(Field { name, value, expires_ms: None });
    }
    Ok(fields)
}

/// The earliest time any field ends, and each field's own as what is to be added to that, plus one; 0 for never.
pub(super) fn expiring<R: Read>(input: &mut Input<R>) -> Result<Vec<Field>, DumpError> {
    let (earliest, count) = (since_1970(input.signed()?), input.length()?);
    let field = |_| {
        let later = input.length()?;
        let expires_ms = later.checked_sub(1).map(|later| earliest.saturating_add(later));
        Ok(Field { name: input.string()?, value: input.string()?, expires_ms })
    };
    (0..count).map(field).collect()
}

/// The earliest time any field ends, then names, values and times in one string; 0 for never.
pub(super) fn expiring_packed<R: Read>(input: &mut Input<R>) -> Result<Vec<Field>, DumpError> {
    input.signed()?;
    let mut elements = input.packed(packed::listpack)?.into_iter();
    let mut fields = Vec::with_capacity(elements.len() / 3);
    while let Some(name) = elements.next() {
        let (value, time) = elements.next().zip(elements.next()).ok_or_else(|| input.damaged(NO_PAIRS))?;
        let time = std::str::from_utf8(&time).ok().and_then(|time| time.parse().ok());
        let time: u64 = time.ok_or_else(|| input.damaged("a hash with a field that ends at no time"))?;
        fields.push(Field { name, value, expires_ms: Some(time).filter(|time| *time != 0) });
    }
    Ok(fields)
}

/// Names, values and times; -1 for never.
pub(super) fn expiring_of_valkey<R: Read>(input: &mut Input<R>) -> Result<Vec<Field>, DumpError> {
    let count = input.length()?;
    let field = |_| {
        let (name, value, time) = (input.string()?, input.string()?, input.signed()?);
        Ok(Field { name, value, expires_ms: (time != -1).then(|| since_1970(time)) })
    };
    (0..count).map(field).collect()
}

/// The record that hashes name their fields by: its number, and the names.
pub(super) fn template<R: Read>(input: &mut Input<R>, templates: &mut Templates) -> Result<(), DumpError> {
    let (number, names) = (input.length()?, input.strings(1)?);
    templates.insert(number, names);
    Ok(())
}

/// The number of a template, then the values.
pub(super) fn templated<R: Read>(input: &mut Input<R>, templates: &Templates) -> Result<Vec<Field>, DumpError> {
    let number = input.length()?;
    let names = templates.get(&number).ok_or_else(|| input.damaged(NO_TEMPLATE))?;
    let field = |name: &Bytes| Ok(Field { name: name.clone(), value: input.string()?, expires_ms: None });
    names.iter().map(field).collect()
}

/// The same in one string.
pub(super) fn templated_packed<R: Read>(input: &mut Input<R>, templates: &Templates) -> Result<Vec<Field>, DumpError> {
    let mut values = input.packed(packed::listpack)?.into_iter();
    let number = values.next().and_then(|number| std::str::from_utf8(&number).ok()?.parse().ok());
    let names = number.and_then(|number: u64| templates.get(&number)).filter(|names| names.len() == values.len());
    let names = names.ok_or_else(|| input.damaged(NO_TEMPLATE))?;
    Ok(names.iter().cloned().zip(values).map(|(name, value)| Field { name, value, expires_ms: None }).collect())
}

/// A time before 1970 is as much past as 1970.
pub(super) fn since_1970(time_ms: i64) -> u64 {
    time_ms.try_into().unwrap_or(0)
}
