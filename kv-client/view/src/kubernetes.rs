//! Names the objects that Kubernetes stores in binary form, such as `(Pod default/web, 2.1 KiB)`.
//!
//! Invariants: plain text, including the JSON of custom resources, has no summary; a summary is safe for a terminal.

use bytes::Bytes;
use prost::Message;

use crate::human;
use crate::text::{is_harmless_text, shorten, show};

const PROTOBUF_PREFIX: &[u8] = b"k8s\0";
/// The provider's name and a colon follow.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// The longest name that Kubernetes allows for most kinds.
const NAME_CHARS_MAX: usize = 253;

/// The fields of Kubernetes' `runtime.Unknown` that a summary needs.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(bytes = "bytes", tag = "2")]
    object: Bytes,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "2")]
    kind: String,
}

/// The field that objects of all kinds share.
#[derive(Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
}

/// Returns the kind, name and size of a Kubernetes object, or `None` for any other value.
#[must_use]
pub fn summary(value: &[u8]) -> Option<String> {
    let title = kind_and_name(value).or_else(|| encryption(value))?;
    Some(format!("({title}, {})", human::size(value.len() as u64)))
}

fn kind_and_name(value: &[u8]) -> Option<String> {
    let envelope = Envelope::decode(value.strip_prefix(PROTOBUF_PREFIX)?).ok()?;
    let kind = word(&envelope.type_meta?.kind)?;
    let metadata = Object::decode(envelope.object).ok()?.metadata?;
    Some(match (word(&metadata.namespace), word(&metadata.name)) {
        (Some(namespace), Some(name)) => format!("{kind} {namespace}/{name}"),
        (None, Some(name)) => format!("{kind} {name}"),
        (_, None) => kind,
    })
}

fn encryption(value: &[u8]) -> Option<String> {
    let provider = value.strip_prefix(ENCRYPTED_PREFIX)?.split(|byte| *byte == b':').next()?;
    let provider = word(std::str::from_utf8(provider).ok()?)?;
    let is_text = std::str::from_utf8(value).is_ok_and(is_harmless_text);
    (!is_text).then(|| format!("encrypted by Kubernetes with {provider}"))
}

fn word(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| show(shorten(text, NAME_CHARS_MAX).as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &[u8] = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x11\x0a\x0d\x0a\x03web\x12\0\x1a\x04shop\x12\0";

    #[test]
    fn an_object_is_named_with_the_parts_that_it_has() {
        let cases: [(&[u8], &str); 5] = [
            (POD, "Pod shop/web"),
            (b"k8s\0\x0a\x06\x12\x04Node\x12\x05\x0a\x03\x0a\x01a", "Node a"),
            (b"k8s\0\x0a\x06\x12\x04Node\x12\x05\x0a\x03\x0a\x01\x1b", "Node \"\\u{1b}\""),
            (b"k8s\0\x0a\x11\x12\x0fRangeAllocation\x12\x02\x0a\0", "RangeAllocation"),
            (b"k8s:enc:aescbc:v1:key1:\xff\x01", "encrypted by Kubernetes with aescbc"),
        ];
        for (value, title) in cases {
            assert_eq!(summary(value), Some(format!("({title}, {} B)", value.len())));
        }
    }

    #[test]
    fn text_and_truncated_objects_have_no_summary() {
        for text in ["k8s", "k8s:enc:aescbc:v1:my note", r#"{"kind":"Pod","metadata":{"name":"web"}}"#] {
            assert_eq!(summary(text.as_bytes()), None);
        }
        for length in 0..POD.len() {
            assert_eq!(summary(POD.split_at(length).0), None, "{length}");
        }
    }
}
