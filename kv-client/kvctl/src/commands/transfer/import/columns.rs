//! Maps the columns of an imported table to an entry's key, value and expiry time.
//!
//! Invariants: text is imported verbatim; `007`, `1e5` and `=SUM(A1)` are not interpreted as numbers or formulas.
//!
//! Not here: reading rows (`table`, `sqlite`, `postgres`).

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kv_proto::timestamp;
use rusqlite::types::ValueRef;
use serde::Serializer as _;
use serde_json::Value;

use super::record::Record;
use super::selection::{ColumnArgs, is_alike, list_names, with_expiry_hint};
use crate::io::batch_format::Encodings;
use crate::io::expiry_fields::{EXPORTED_FIELD, ExpiryFormat, RowExpiry};
use crate::io::file_format::{KEY, KEY_BASE64, VALUE, VALUE_BASE64, is_formula, unescape_formula};

/// The columns that can supply a key or a value: one for text and one for base64.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Field {
    name: String,
    text: Option<usize>,
    base64: Option<usize>,
    /// The column that marks escaped formulas in `text`: the base64 column of an export, also if an option chose
    /// `text`.
    escape_marker: Option<usize>,
}

/// The positions of the relevant columns of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Columns {
    names: Vec<String>,
    key: Field,
    /// `None` if the whole row is the value.
    value: Option<Field>,
    /// The positions and notations of the columns that make a key expire.
    expiry: Vec<(usize, ExpiryFormat)>,
}

impl Columns {
    /// Finds the columns in a table's header.
    pub(super) fn find(header: &[&str], chosen: &ColumnArgs) -> Result<Self, String> {
        let names: Vec<String> = header.iter().map(|name| name.trim().to_owned()).collect();
        let only = |name: &str| only(&names, name);
        let field = |chosen: Option<&String>, name, base64| {
            let name = chosen.map_or(name, |chosen| chosen.trim());
            let escape_marker = only(&format!("{name}_base64")).ok().flatten();
            let base64 = if chosen.is_some() { None } else { only(base64)? };
            Ok::<_, String>(Field { name: name.to_owned(), text: only(name)?, base64, escape_marker })
        };
        let key = field(chosen.key_column.as_ref(), KEY, KEY_BASE64)?;
        let value = match (&chosen.key_column, &chosen.value_column) {
            (Some(_), None) => None,
            (_, value) => Some(field(value.as_ref(), VALUE, VALUE_BASE64)?),
        };
        let is_missing = |field: &Field| field.text.is_none() && field.base64.is_none();
        if is_missing(&key) {
            return Err(missing(chosen.key_column.as_deref().unwrap_or(KEY), &names));
        }
        if value.as_ref().is_some_and(is_missing) {
            return Err(missing(chosen.value_column.as_deref().unwrap_or(VALUE), &names));
        }
        let mut known = HashSet::new();
        let twice = names.iter().find(|name| !name.is_empty() && !known.insert(*name));
        if let Some(name) = twice.filter(|_| value.is_none()) {
            return Err(format!("two columns are called {name}, but the fields of a JSON object must be unique"));
        }
        let mut expiry = Vec::new();
        for (name, format) in chosen.expiry_fields()? {
            match only(name)? {
                Some(at) => expiry.push((at, format)),
                None if chosen.expiry_column.is_some() => return Err(missing(name, &names)),
                None => {}
            }
            // The column that `export` writes is the only one that counts, and the others get a warning.
            if (name, format) == EXPORTED_FIELD && !expiry.is_empty() {
                break;
            }
        }
        Ok(Self { names, key, value, expiry })
    }

    /// Returns the number of columns.
    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    /// Returns whether the whole row is the value.
    pub(super) fn takes_rows(&self) -> bool {
        self.value.is_none()
    }

    /// Returns whether the column at this position supplies the key, the value or the expiry time. A value that is the
    /// whole row does not count.
    pub(super) fn reads(&self, at: usize) -> bool {
        let mut fields = [Some(&self.key), self.value.as_ref()].into_iter().flatten();
        self.expiry.iter().any(|(known, _)| *known == at)
            || fields.any(|field| [field.text, field.base64, field.escape_marker].contains(&Some(at)))
    }

    /// Returns the names of the columns that supply neither the key, nor the value, nor the expiry time.
    pub(super) fn unused(&self) -> impl Iterator<Item = &str> {
        let unused = self.names.iter().enumerate().filter(|(at, name)| !name.is_empty() && !self.reads(*at));
        unused.map(|(_, name)| name.as_str())
    }

    /// Returns the positions of the unused columns that have no name.
    pub(super) fn unnamed(&self) -> impl Iterator<Item = usize> {
        self.names.iter().enumerate().filter(|(at, name)| name.is_empty() && !self.reads(*at)).map(|(at, _)| at)
    }

    /// Returns whether a row is filled like a data row and not like a title: it has a key and a value or, if the value
    /// is the whole row, most columns.
    pub(super) fn resembles_data(&self, is_filled: impl Fn(usize) -> bool) -> bool {
        let has = |field: &Field| [field.text, field.base64].into_iter().flatten().any(&is_filled);
        if let Some(value) = &self.value {
            return has(&self.key) && has(value);
        }
        let named = self.names.iter().filter(|name| !name.is_empty()).count();
        let filled = (0..self.len()).filter(|at| is_filled(*at)).count();
        filled > 1 && 2 * filled > named
    }

    /// Returns the key of a row.
    pub(super) fn key<'a>(&self, encodings: Encodings, cell: impl Fn(usize) -> ValueRef<'a>) -> Result<Bytes, String> {
        self.key.read(cell, |word| encodings.key(word))
    }

    /// Converts a row to an entry.
    pub(super) fn record<'a>(
        &self,
        position: u64,
        encodings: Encodings,
        cell: impl Fn(usize) -> ValueRef<'a>,
    ) -> Result<Record, String> {
        let key = self.key(encodings, &cell)?;
        let value = match &self.value {
            Some(value) => value.read(&cell, |word| encodings.value(word))?,
            None => self.row(&cell)?,
        };
        Ok(Record { position, key, value, expires_ms: self.expires_ms(cell)? })
    }

    /// Returns the expiry time of a row in Unix milliseconds. A TTL counts from now.
    pub(super) fn expires_ms<'a>(&self, cell: impl Fn(usize) -> ValueRef<'a>) -> Result<Option<u64>, String> {
        let mut expiry = RowExpiry::default();
        for (at, format) in &self.expiry {
            let text = match cell(*at) {
                ValueRef::Null => continue,
                ValueRef::Integer(number) => number.to_string().into(),
                ValueRef::Real(number) => number.to_string().into(),
                ValueRef::Text(text) | ValueRef::Blob(text) => String::from_utf8_lossy(text),
            };
            let name = self.names.get(*at).map_or("", String::as_str);
            expiry.add((name, *format), &text).map_err(with_expiry_hint)?;
        }
        Ok(expiry.expires_ms(timestamp::now_ms()))
    }

    /// Returns a JSON object of all columns, in their order.
    fn row<'a>(&self, cell: impl Fn(usize) -> ValueRef<'a>) -> Result<Bytes, String> {
        let (named, others): (Vec<_>, Vec<_>) = self.names.iter().enumerate().partition(|(_, name)| !name.is_empty());
        if let Some((at, _)) = others.iter().find(|(at, _)| !is_empty(cell(*at))) {
            return Err(format!("cell {} is not empty, but its column has no name", at + 1));
        }
        let cells = named.into_iter().map(|(at, name)| {
            let (value, is_text) = json(cell(at));
            (if is_text { name.clone() } else { format!("{name}_base64") }, value)
        });
        let mut object = Vec::new();
        serde_json::Serializer::new(&mut object).collect_map(cells).map_err(|error| error.to_string())?;
        Ok(object.into())
    }
}

impl Field {
    fn read<'a>(
        &self,
        cell: impl Fn(usize) -> ValueRef<'a>,
        decode: impl Fn(&[u8]) -> Result<Bytes, String>,
    ) -> Result<Bytes, String> {
        let encoded = self.base64.map(&cell).filter(|cell| !is_empty(*cell));
        let plain = self.text.map(&cell);
        let name = &self.name;
        if let Some(ValueRef::Text(text)) = plain
            && !text.is_empty()
            && self.escape_marker.map(&cell).is_some_and(encodes_formula)
        {
            // Prefer the text cell, since the user may have edited it.
            return decode(unescape_formula(text));
        }
        match (plain, encoded) {
            (Some(plain), Some(_)) if !is_empty(plain) => Err(format!("both {name} and {name}_base64 are set")),
            (_, Some(ValueRef::Text(text))) => STANDARD
                .decode(unescape_formula(text))
                .map(Bytes::from)
                .map_err(|error| format!("{name}_base64: {error}")),
            (_, Some(_)) => Err(format!("{name}_base64 is not text")),
            (Some(ValueRef::Text(text)), None) => decode(text),
            (Some(ValueRef::Blob(bytes)), None) => Ok(Bytes::copy_from_slice(bytes)),
            (Some(ValueRef::Integer(number)), None) => Ok(number.to_string().into()),
            (Some(ValueRef::Real(number)), None) => Ok(number.to_string().into()),
            (Some(ValueRef::Null) | None, None) => Err(format!(
                "there is no {name}: remove such rows, or filter them with a view and name it with --table"
            )),
        }
    }
}

/// Returns whether a cell holds the base64 of text that `export` escapes.
fn encodes_formula(cell: ValueRef<'_>) -> bool {
    matches!(cell, ValueRef::Text(text) if STANDARD.decode(text).is_ok_and(|bytes| is_formula(&bytes)))
}

/// Finds the one column with this name. An exact match takes precedence over normalized ones.
fn only(names: &[String], name: &str) -> Result<Option<usize>, String> {
    let exact = names.iter().position(|known| known == name);
    let mut like = names.iter().enumerate().filter(|(_, known)| !known.is_empty() && is_alike(known, name));
    match (exact, like.next(), like.next()) {
        (Some(at), _, None) | (None, Some((at, _)), None) => Ok(Some(at)),
        (Some(at), ..) if names.iter().filter(|known| *known == name).count() == 1 => Ok(Some(at)),
        (None, None, _) => Ok(None),
        (_, _, Some(_)) => Err(format!("two columns are called {name}: rename one")),
    }
}

fn missing(name: &str, names: &[String]) -> String {
    format!("no column is called {name}; the columns are: {}", list_names(names.iter().map(String::as_str)))
}

fn is_empty(cell: ValueRef<'_>) -> bool {
    matches!(cell, ValueRef::Null | ValueRef::Text(b"") | ValueRef::Blob(b""))
}

/// Converts a cell to JSON. The flag is false if the cell had to be encoded as base64.
fn json(cell: ValueRef<'_>) -> (Value, bool) {
    match cell {
        ValueRef::Null => (Value::Null, true),
        ValueRef::Integer(number) => (number.into(), true),
        // JSON has no infinity.
        ValueRef::Real(number) if !number.is_finite() => (number.to_string().into(), true),
        ValueRef::Real(number) => (number.into(), true),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => match (cell, std::str::from_utf8(bytes)) {
            (ValueRef::Text(_), Ok(text)) => (text.into(), true),
            _ => (STANDARD.encode(bytes).into(), false),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(
        header: &[&str],
        chosen: &ColumnArgs,
        row: &[ValueRef<'_>],
    ) -> Result<(String, String, Option<u64>), String> {
        let columns = Columns::find(header, chosen)?;
        let record = columns.record(2, Encodings::default(), |at| row.get(at).copied().unwrap_or(ValueRef::Null))?;
        let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        Ok((text(record.key), text(record.value), record.expires_ms))
    }

    fn chosen(key: &str, value: Option<&str>) -> ColumnArgs {
        ColumnArgs { key_column: Some(key.to_owned()), value_column: value.map(str::to_owned), ..ColumnArgs::default() }
    }

    #[test]
    fn columns_are_matched_by_name_in_any_order_and_case() {
        let row = [b"7" as &[u8], b"note", b"007", b"a"].map(ValueRef::Text);
        let found = read(&["Expires MS ", "Notes", " VALUE", "Key"], &ColumnArgs::default(), &row);
        assert_eq!(found, Ok(("a".to_owned(), "007".to_owned(), Some(7))));
    }

    #[test]
    fn a_row_becomes_an_object_with_its_columns_in_order() {
        let row = [ValueRef::Text(b"007"), ValueRef::Integer(3), ValueRef::Null, ValueRef::Blob(b"\xff")];
        let object = r#"{"id":"007","Age":3,"mail":null,"photo_base64":"/w=="}"#;
        let found = read(&["id", "Age", "mail", "photo"], &chosen("ID", None), &row);
        assert_eq!(found, Ok(("007".to_owned(), object.to_owned(), None)));
        let found = read(&["id", "Age", "mail", "photo"], &chosen("id", Some("age")), &row);
        assert_eq!(found, Ok(("007".to_owned(), "3".to_owned(), None)));
    }

    #[test]
    fn invalid_columns_and_cells_are_named() {
        let none = ColumnArgs::default();
        let text = |cells: [&'static str; 3]| cells.map(|cell| ValueRef::Text(cell.as_bytes()));
        let row = text(["a", "b", "1.7E+12"]);
        for (header, chosen, row, part) in [
            (["id", "name", ""], &none, row, "no column is called key; the columns are: id, name"),
            (["key", "name", ""], &none, row, "no column is called value"),
            (["KEY", "Key ", "value"], &none, row, "two columns are called key"),
            (["key", "value", "expires_ms"], &none, row, "a spreadsheet rounded it"),
            (["key", "value", "value_base64"], &none, text(["a", "b", "Yg=="]), "both value and value_base64"),
            (["key", "value", "value_base64"], &none, text(["a", "", "?"]), "value_base64: "),
            (["id", "x", ""], &chosen("id", None), row, "cell 3 is not empty"),
            (["id", "x", "x"], &chosen("id", None), row, "two columns are called x"),
            (["key", "value", ""], &none, text(["", "b", ""]), "the key is empty"),
        ] {
            let why = read(&header, chosen, &row).unwrap_err();
            assert!(why.contains(part), "{header:?}: {why}");
        }
    }
}
