//! Responses that contain stored entries. Validating, copying and escaping megabytes of values would occupy an async
//! thread, so a large response becomes a [`DeferredBody`].
//!
//! Not here: reserving its memory (`responses`); running the encoder (the node).

use std::sync::Arc;

use axum::Extension;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use kv_proto::pb::v1::KeyValue;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::Value;

use super::route::{RestResponse, RestResult, document};
use crate::call::{Call, DeferredBody};
use crate::responses::SMALL_BYTES;

/// The usual JSON of an entry, apart from its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// One byte in this many is examined for escapes. It is prime, so that fixed-size records do not bias the sample.
const SAMPLE_STEP: usize = 61;

/// Estimates the size of an entry in JSON. Base64 adds a third, and escapes add up to five bytes for each.
pub(super) fn json_bytes(entry: &KeyValue) -> usize {
    let added = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
        ..b' ' => 5,
        _ => 0,
    };
    let escapes = entry.value.iter().step_by(SAMPLE_STEP).map(added).sum::<usize>() * SAMPLE_STEP;
    let bytes = entry.key.len() + entry.value.len();
    bytes + escapes.clamp(bytes / 3, 5 * bytes) + ENTRY_OVERHEAD_BYTES
}

/// A document that is built only when it is encoded. Only the handler of a read may return it.
pub(super) struct LazyDocument<T> {
    /// The sum of [`json_bytes`] over its entries.
    pub(super) bytes: usize,
    pub(super) build: Box<dyn Fn() -> T + Send + Sync>,
}

impl<T: Serialize + JsonSchema + 'static> RestResponse for LazyDocument<T> {
    fn describe(schemas: &mut SchemaGenerator) -> Value {
        T::describe(schemas)
    }

    fn respond(self, call: &Call) -> RestResult<Response> {
        let Self { bytes, build } = self;
        if bytes <= SMALL_BYTES {
            return build().respond(call);
        }
        // A boxed slice has no spare capacity, which the account would overlook.
        let encode = Arc::new(move || Bytes::from(document(&build(), false).into_bytes().into_boxed_slice()));
        let body = DeferredBody { bytes, encode };
        Ok(([(CONTENT_TYPE, "application/json")], Extension(body), ()).into_response())
    }
}

#[cfg(test)]
mod tests {
    use kv_view::entries::EntryView;

    use super::*;
    use crate::responses::tests::call;

    #[test]
    fn only_a_large_document_is_deferred_and_its_expected_size_covers_base64_and_escapes() {
        for (byte, length, is_large) in
            [(0xff, SMALL_BYTES / 2, false), (0xff, SMALL_BYTES, true), (0, SMALL_BYTES, true)]
        {
            let entry = KeyValue { value: vec![byte; length].into(), ..KeyValue::default() };
            let json = document(&EntryView::of(&entry, true), false);
            let bytes = json_bytes(&entry);
            let lazy = LazyDocument { bytes, build: Box::new(move || EntryView::of(&entry, true)) };
            let response = lazy.respond(&call()).unwrap();
            assert_eq!(response.headers()[CONTENT_TYPE], "application/json");
            let deferred = response.extensions().get::<DeferredBody>();
            assert_eq!(deferred.is_some(), is_large);
            assert!(deferred.is_none_or(|body| (body.encode)() == json && json.len() <= body.bytes));
        }
    }
}
