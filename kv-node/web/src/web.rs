//! The entry point for HTTP requests: checks the origin, dispatches to REST or the console, and adds security headers.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderName, HeaderValue};
use axum::response::{IntoResponse as _, Response};
use futures::FutureExt as _;
use kv_memory::Account;
use kv_net::http::{OriginRefusal, origin};

use crate::call::{Call, Node, Shared};
use crate::{console, responses, rest};

/// The Content Security Policy: pages load resources only from this node, and cannot be framed.
const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";
const ALWAYS: [(HeaderName, &str); 3] =
    [(CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff"), (CONTENT_SECURITY_POLICY, POLICY)];

/// REST and the console of one node.
pub struct Web {
    shared: Arc<Shared>,
    summaries: crate::summary::Cache,
}

impl Web {
    /// Creates the handler. Request bodies and unread responses are charged to `memory`.
    #[must_use]
    pub fn new(node: Arc<dyn Node>, memory: Account) -> Self {
        Self { shared: Arc::new(Shared::new(node, memory)), summaries: Default::default() }
    }

    /// Handles a request. Its extensions are passed along with each gRPC call to the node.
    pub fn answer(&self, request: Request) -> futures::future::BoxFuture<'_, Response> {
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let is_rest = head.uri.path().starts_with("/v1/");
            let guarded = origin::check(&head, is_rest, |host| self.shared.node.answers_to(host));
            let refusal = guarded.as_ref().err().map(|error| OriginRefusal(error.to_string()));
            let call = Call::new(Arc::clone(&self.shared), head);
            let answered = match guarded {
                Ok(()) if is_rest => rest::answer(call, body).await,
                Ok(()) => responses::read(&call, || console::answer(call.clone(), &self.summaries).boxed()).await,
                Err(error) => Err(error.into()),
            };
            let mut response = answered.into_response();
            if let Some(refusal) = refusal {
                response.extensions_mut().insert(refusal);
            }
            response.headers_mut().extend(ALWAYS.map(|(name, value)| (name, HeaderValue::from_static(value))));
            response
        })
    }
}
