//! Translates framed protobuf to JSON, one field at a time, with the schema's field names and 64-bit integers as strings.
//!
//! The input is the frontend's own: it omits default values, has each field once, and keeps a list's elements together.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use serde_json::Value;

use super::schema::{self, Field};
use crate::error::Error;

/// The result of [`Printer::print`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    NeedsInput,
    OutputFull,
    MessageEnded,
}

/// Prints a sequence of messages of one type.
pub(super) struct Printer {
    fields: &'static [Field],
    unread: Bytes,
    /// The messages whose objects are not closed yet, outermost first.
    open: Vec<OpenMessage>,
    /// The size of the last message that has begun.
    message_bytes: usize,
}

struct OpenMessage {
    fields: &'static [Field],
    /// The size of the fields that have not begun.
    remaining_bytes: usize,
    previous: Option<&'static Field>,
}

impl OpenMessage {
    fn begin(fields: &'static [Field], length: usize, json: &mut String) -> Self {
        json.push('{');
        Self { fields, remaining_bytes: length, previous: None }
    }

    /// Prints everything between the previous value and a value of `field`.
    fn begin_value(&mut self, field: &'static Field, json: &mut String) {
        let is_list = field.label() == Label::Repeated;
        if is_list && self.previous.is_some_and(|previous| previous.number == field.number) {
            json.push(',');
            return;
        }
        self.end_list(json);
        if self.previous.replace(field).is_some() {
            json.push(',');
        }
        json.extend(["\"", field.name(), if is_list { "\":[" } else { "\":" }]);
    }

    fn end_list(&self, json: &mut String) {
        if self.previous.is_some_and(|previous| previous.label() == Label::Repeated) {
            json.push(']');
        }
    }
}

impl Printer {
    pub(super) fn new(fields: &'static [Field]) -> Self {
        Self { fields, unread: Bytes::new(), open: Vec::new(), message_bytes: 0 }
    }

    pub(super) fn feed(&mut self, piece: Bytes) {
        self.unread = if self.unread.is_empty() { piece } else { [&self.unread[..], &piece[..]].concat().into() };
    }

    pub(super) fn is_between_messages(&self) -> bool {
        self.open.is_empty() && self.unread.is_empty()
    }

    /// Returns the size of the message that is partly printed, if there is one.
    pub(super) fn open_message_bytes(&self) -> Option<usize> {
        (!self.open.is_empty()).then_some(self.message_bytes)
    }

    /// Appends to `json`. No value is begun once its length has reached `length_max`.
    pub(super) fn print(&mut self, json: &mut String, length_max: usize) -> Result<Progress, Error> {
        if self.open.is_empty() {
            let mut input = &self.unread[..];
            let Ok(length) = input.try_get_u8().and_then(|_compression| input.try_get_u32()) else {
                return Ok(Progress::NeedsInput);
            };
            self.unread = self.unread.slice_ref(input);
            self.message_bytes = length as usize;
            self.open.push(OpenMessage::begin(self.fields, self.message_bytes, json));
        }
        while let Some(message) = self.open.last() {
            if message.remaining_bytes == 0 {
                message.end_list(json);
                json.push('}');
                self.open.pop();
            } else if json.len() >= length_max {
                return Ok(Progress::OutputFull);
            } else if !self.print_field(json)? {
                return Ok(Progress::NeedsInput);
            }
        }
        Ok(Progress::MessageEnded)
    }

    /// Prints a scalar or begins a message. Returns false, and changes nothing, if that needs more input.
    fn print_field(&mut self, json: &mut String) -> Result<bool, Error> {
        let mut input = &self.unread[..];
        let Ok((number, wire_type)) = decode_key(&mut input) else { return Ok(false) };
        let Ok(varint) = decode_varint(&mut input) else { return Ok(false) };
        let length = if wire_type == WireType::LengthDelimited { varint as usize } else { 0 };
        let message = self.open.last_mut().ok_or(Error::IncompleteReply)?;
        let field = message.fields.iter().find(|field| field.number().unsigned_abs() == number);
        let field = field.ok_or(Error::IncompleteReply)?;
        let is_message = field.r#type() == Type::Message;
        let Some((bytes, rest)) = input.split_at_checked(if is_message { 0 } else { length }) else { return Ok(false) };
        let field_bytes = length.saturating_add(self.unread.len() - input.len());
        message.remaining_bytes = message.remaining_bytes.checked_sub(field_bytes).ok_or(Error::IncompleteReply)?;
        message.begin_value(field, json);
        if is_message {
            self.open.push(OpenMessage::begin(schema::fields(field.type_name()), length, json));
        } else {
            print_scalar(field, varint, bytes, json);
        }
        self.unread = self.unread.slice_ref(rest);
        Ok(true)
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a test checks that the schema's only other type is int64")]
fn print_scalar(field: &Field, varint: u64, bytes: &[u8], json: &mut String) {
    match field.r#type() {
        Type::Bool => json.push_str(if varint == 0 { "false" } else { "true" }),
        Type::String => json.push_str(&Value::from(String::from_utf8_lossy(bytes)).to_string()),
        Type::Bytes => {
            json.push('"');
            STANDARD.encode_string(bytes, json);
            json.push('"');
        }
        Type::Enum => match schema::enum_values(field).iter().find(|value| value.number() == varint as i32) {
            Some(value) => json.extend(["\"", value.name(), "\""]),
            None => json.push_str(&(varint as i32).to_string()),
        },
        Type::Uint64 => json.extend(["\"", &varint.to_string(), "\""]),
        _ => json.extend(["\"", &varint.cast_signed().to_string(), "\""]),
    }
}
