//! Translates one JSON object to protobuf, by the ProtoJSON rules. As in etcd, unknown fields and unknown names of enum
//! values are ignored.
//!
//! Invariants: an error never repeats a value, which may be large or secret.
//!
//! Not here: the limits of a request (`requests`).

use std::fmt;

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint, uint64};
use prost_types::field_descriptor_proto::{Label, Type};
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Number;
use tonic::Code;

use super::schema::{self, Field};
use crate::error::Error;

/// Returns the encoding of a message with these fields.
pub(super) fn parse(fields: &'static [Field], object: &[u8]) -> Result<Vec<u8>, Error> {
    serde_json::Deserializer::from_slice(object).deserialize_map(MessageVisitor(fields)).map_err(invalid_json)
}

pub(super) fn invalid_json(why: impl fmt::Display) -> Error {
    Error::Other(Code::InvalidArgument, format!("invalid JSON request: {why}"))
}

struct MessageVisitor(&'static [Field]);

impl<'de> Visitor<'de> for MessageVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let mut encoded = Vec::new();
        let mut seen_numbers = Vec::new();
        let mut seen_oneofs = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            let Some(field) = self.0.iter().find(|field| field.name() == name || field.json_name() == name) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen_numbers.contains(&field.number()) {
                return Err(de::Error::duplicate_field(field.name()));
            }
            seen_numbers.push(field.number());
            let length_before = encoded.len();
            map.next_value_seed(FieldVisitor { field, is_element: false, encoded: &mut encoded })?;
            if let Some(oneof) = field.oneof_index.filter(|_| encoded.len() > length_before) {
                if seen_oneofs.contains(&oneof) {
                    return Err(de::Error::custom(format!("`{name}` conflicts with an earlier field of its oneof")));
                }
                seen_oneofs.push(oneof);
            }
        }
        Ok(encoded)
    }
}

/// Appends the value of a field, or one element of its list, to a message.
struct FieldVisitor<'a> {
    field: &'static Field,
    is_element: bool,
    encoded: &'a mut Vec<u8>,
}

impl FieldVisitor<'_> {
    /// Returns the type that the value must have, or `None` if it must be a list.
    fn value_type(&self) -> Option<Type> {
        (self.is_element || self.field.label() != Label::Repeated).then(|| self.field.r#type())
    }

    fn expected(&self) -> &'static str {
        match self.value_type() {
            None => "an array",
            Some(Type::Message) => "an object",
            Some(Type::Bool) => "true or false",
            Some(Type::String) => "a string",
            Some(Type::Bytes) => "a base64 string",
            Some(Type::Enum) => "the name or number of an enum value",
            Some(Type::Uint64) => "an unsigned 64-bit integer",
            Some(_) => "a 64-bit integer",
        }
    }

    fn mismatch<E: de::Error>(&self) -> E {
        E::custom(format!("expected {} in `{}`", self.expected(), self.field.name()))
    }

    fn put_varint<E: de::Error>(self, value: Option<u64>) -> Result<(), E> {
        let Some(value) = value else { return Err(self.mismatch()) };
        uint64::encode(self.field.number().unsigned_abs(), &value, self.encoded);
        Ok(())
    }

    fn put_integer<E: de::Error>(self, value: Option<i128>) -> Result<(), E> {
        let fits = |value: &i128| match self.value_type() {
            Some(Type::Int64) => i64::try_from(*value).is_ok(),
            Some(Type::Uint64) => u64::try_from(*value).is_ok(),
            Some(Type::Enum) => i32::try_from(*value).is_ok(),
            Some(_) | None => false,
        };
        // Protobuf encodes a negative number as its two's complement.
        let value = value.filter(fits).map(|value| value as u64);
        self.put_varint(value)
    }

    fn put_bytes<E: de::Error>(self, value: Option<&[u8]>) -> Result<(), E> {
        let Some(value) = value else { return Err(self.mismatch()) };
        encode_key(self.field.number().unsigned_abs(), WireType::LengthDelimited, self.encoded);
        encode_varint(value.len() as u64, self.encoded);
        self.encoded.extend_from_slice(value);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for FieldVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldVisitor<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.expected())
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        if self.is_element { Err(self.mismatch()) } else { Ok(()) }
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        let is_bool = self.value_type() == Some(Type::Bool);
        self.put_varint(is_bool.then_some(value.into()))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.put_integer(Some(value.into()))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.put_integer(Some(value.into()))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.put_integer(integer_of_float(value))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        match self.value_type() {
            Some(Type::String) => self.put_bytes(Some(text.as_bytes())),
            Some(Type::Bytes) => self.put_bytes(decode_base64(text).as_deref()),
            Some(Type::Enum) => match schema::enum_values(self.field).iter().find(|value| value.name() == text) {
                Some(value) => self.put_integer(Some(value.number().into())),
                None => Ok(()),
            },
            Some(_) | None => self.put_integer(integer_of_text(text)),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if self.value_type().is_some() {
            return Err(self.mismatch());
        }
        let Self { field, encoded, .. } = self;
        while list.next_element_seed(FieldVisitor { field, is_element: true, encoded })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        if self.value_type() != Some(Type::Message) {
            return Err(self.mismatch());
        }
        let message = MessageVisitor(schema::fields(self.field.type_name())).visit_map(map)?;
        self.put_bytes(Some(&message))
    }
}

/// Accepts a number such as `1e3` or `30.0`, unless it has more digits than a double preserves.
fn integer_of_float(value: f64) -> Option<i128> {
    let text = value.to_string();
    text.parse().ok().filter(|_| text.trim_matches(['-', '0']).len() <= f64::DIGITS as usize)
}

fn integer_of_text(text: &str) -> Option<i128> {
    let number: Number = text.parse().ok()?;
    number.as_i128().or_else(|| integer_of_float(number.as_f64()?))
}

/// Accepts either alphabet, with or without padding. Line breaks are ignored, but count toward the padded length.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let alphabet = if text.contains('-') || text.contains('_') { &URL_SAFE } else { &STANDARD };
    let is_padded = text.len().is_multiple_of(4);
    let padding = if is_padded { DecodePaddingMode::RequireCanonical } else { DecodePaddingMode::RequireNone };
    let config = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true).with_decode_padding_mode(padding);
    let engine = GeneralPurpose::new(alphabet, config);
    engine.decode(text).or_else(|_| engine.decode(text.replace(['\r', '\n'], ""))).ok()
}
