//! Maps the fields of an imported JSON object to an entry's key, value and expiry time.
//!
//! Not here: finding the objects in a file (`json`), the columns of a table (`columns`).

use bytes::Bytes;
use kv_proto::timestamp;

use super::etcd_json;
use super::record::{Record, Sink};
use super::selection::{ColumnArgs, UnusedNames, list_names, with_expiry_hint};
use crate::io::batch_format::{self, ENTRY_FIELDS};
use crate::io::exit::Failure;
use crate::io::expiry_fields::{ExpiryField, RowExpiry};
use crate::io::file_format::{KEY, KEY_BASE64};
use crate::io::json_object::JsonObject;

/// Converts the objects of one file.
pub(super) struct ObjectMapper<'a> {
    chosen: &'a ColumnArgs,
    expiry_fields: Vec<ExpiryField<'a>>,
    unused: UnusedNames<'a>,
    /// Whether an object had the field that `--expiry-column` names.
    has_expiry_field: bool,
    is_first: bool,
}

impl<'a> ObjectMapper<'a> {
    /// Creates a mapper for the fields that the options select.
    pub(super) fn new(chosen: &'a ColumnArgs) -> Result<Self, Failure> {
        let mut expiry_fields = chosen.expiry_fields().map_err(Failure::usage)?;
        // In the objects of another program, even `expires_ms` may be ordinary data.
        if chosen.key_column.is_some() && chosen.expiry_column.is_none() {
            expiry_fields.clear();
        }
        Ok(Self {
            chosen,
            expiry_fields,
            unused: UnusedNames::new(chosen, "field"),
            has_expiry_field: false,
            is_first: true,
        })
    }

    /// Adds the entry of an object to `sink`. `whole` returns the object's text, in case that is the value.
    pub(super) fn put(
        &mut self,
        line: u64,
        object: &JsonObject<'_>,
        whole: impl FnOnce() -> String,
        sink: &mut Sink,
    ) -> Result<(), Failure> {
        // A decoded key such as `/app` is valid base64 too, so only the user knows which it is.
        if std::mem::take(&mut self.is_first) && self.chosen.key_column.is_none() && etcd_json::is_encoded_entry(object)
        {
            let why = "the first entry seems to be in base64, and is stored as it is: to decode etcd's entries, \
                       import the unchanged output of `etcdctl get -w json`";
            sink.warn(why);
        }
        let record = self.record(line, object, whole);
        let ColumnArgs { key_column, value_column, .. } = self.chosen;
        let is_expiry = |name: &str| self.expiry_fields.iter().any(|(known, _)| *known == name);
        let is_entry = |name: &str| match key_column {
            Some(key) => key == name || value_column.as_deref() == Some(name),
            None => ENTRY_FIELDS.contains(&name),
        };
        self.has_expiry_field |= object.names().any(is_expiry);
        if record.is_ok() {
            self.unused.report(object.names().filter(|name| !is_entry(name) && !is_expiry(name)), sink);
        }
        sink.put(line, record)
    }

    /// Warns if `--expiry-column` had no effect. Objects may lack a field, so this is known only at the end.
    pub(super) fn finish(&self, sink: &mut Sink) {
        if let Some(name) = self.chosen.expiry_column.as_ref().filter(|_| !self.has_expiry_field) {
            sink.warn(&format!("no object has the field {name}, so --expiry-column made no key expire"));
        }
    }

    fn record(&self, position: u64, object: &JsonObject<'_>, whole: impl FnOnce() -> String) -> Result<Record, String> {
        let (key, value) = match (&self.chosen.key_column, &self.chosen.value_column) {
            (Some(key), Some(value)) => (field(object, key)?, field(object, value)?),
            (Some(key), None) => (field(object, key)?, Bytes::from(whole())),
            (None, _) if object.get(KEY).or_else(|| object.get(KEY_BASE64)).is_none() => {
                if etcd_json::is_response(whole().as_bytes()) {
                    return Err("this is the output of `etcdctl get -w json`: pass --format etcd-json".to_owned());
                }
                return Err(format!(
                    "key is missing; the fields are: {}. Name the field of the keys with --key-column NAME, or pass \
                     --format json-object if each field is a key",
                    list_names(object.names())
                ));
            }
            (None, _) => batch_format::take_entry(object)?,
        };
        let expiry = RowExpiry::of_object(object, &self.expiry_fields).map_err(with_expiry_hint)?;
        Ok(Record { position, key, value, expires_ms: expiry.expires_ms(timestamp::now_ms()) })
    }
}

fn field(object: &JsonObject<'_>, name: &str) -> Result<Bytes, String> {
    let missing = || format!("there is no {name}; the fields are: {}", list_names(object.names()));
    object.text(name)?.map(Bytes::from).ok_or_else(missing)
}
