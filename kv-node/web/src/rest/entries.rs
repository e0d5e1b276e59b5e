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

/// The least JSON of an entry, apart from its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Returns the least size of an entry in JSON.
pub(super) fn json_bytes_min(entry: &KeyValue) -> usize {
    entry.key.len() + entry.value.len() + ENTRY_OVERHEAD_BYTES
}

/// Returns the size to reserve for a document. Base64 adds a third, and the rest is a margin for the other fields.
pub(super) fn expected_bytes(bytes_min: usize) -> usize {
    bytes_min + bytes_min * 3 / 8
}

/// A document that is built only when it is encoded. Only the handler of a read may return it.
pub(super) struct LazyDocument<T> {
    /// The sum of [`json_bytes_min`] over its entries.
    pub(super) bytes_min: usize,
    pub(super) build: Box<dyn Fn() -> T + Send + Sync>,
}

impl<T: Serialize + JsonSchema + 'static> RestResponse for LazyDocument<T> {
    fn describe(schemas: &mut SchemaGenerator) -> Value {
        T::describe(schemas)
    }

    fn respond(self, call: &Call) -> RestResult<Response> {
        let Self { bytes_min, build } = self;
        if bytes_min <= SMALL_BYTES {
            return build().respond(call);
        }
        // A boxed slice has no spare capacity, which the account would overlook.
        let encode = Arc::new(move || Bytes::from(document(&build(), false).into_bytes().into_boxed_slice()));
        let body = DeferredBody { bytes: expected_bytes(bytes_min), encode };
        Ok(([(CONTENT_TYPE, "application/json")], Extension(body), ()).into_response())
    }
}

#[cfg(test)]
mod tests {
    use kv_view::entries::EntryView;

    use super::*;
    use crate::responses::tests::call;

    #[test]
    fn only_a_large_document_is_deferred_and_its_expected_size_covers_base64() {
        for (length, is_large) in [(SMALL_BYTES / 2, false), (SMALL_BYTES, true)] {
            let entry = KeyValue { value: vec![0xff; length].into(), ..KeyValue::default() };
            let json = document(&EntryView::of(&entry, true), false);
            let bytes_min = json_bytes_min(&entry);
            let lazy = LazyDocument { bytes_min, build: Box::new(move || EntryView::of(&entry, true)) };
            let response = lazy.respond(&call()).unwrap();
            assert_eq!(response.headers()[CONTENT_TYPE], "application/json");
            let deferred = response.extensions().get::<DeferredBody>();
            assert_eq!(deferred.is_some(), is_large);
            assert!(deferred.is_none_or(|body| (body.encode)() == json && json.len() <= body.bytes));
        }
    }
}
