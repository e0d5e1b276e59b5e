//! Contains a panic in an HTTP handler, or in the body that the handler streams.
//!
//! Not here: the gRPC calls that REST and the console make, whose panics are contained as gRPC errors (grpc).

use std::task::Poll;

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::{StreamExt as _, stream};
use kv_proto::errors::{Outcome, ServiceError};
use kv_raft::panic_failpoint;
use kv_raft::panics::{Scope, contain, contain_future};

use super::ErrorRenderer;

/// Answers with status 500 if the handler panics.
pub(super) async fn respond(State(render_error): State<ErrorRenderer>, request: Request, next: Next) -> Response {
    let outcome = if request.method().is_safe() { Outcome::NotApplied } else { Outcome::Unknown };
    let handler = async move {
        panic_failpoint!("http.request", request.uri());
        next.run(request).await
    };
    match contain_future(Scope::Request, handler).await {
        // A body of known length is complete, and runs no more code of the handler.
        Ok(response) if response.body().size_hint().exact().is_some() => response,
        Ok(response) => response.map(contain_body),
        Err(panicked) => render_error(ServiceError::Internal { why: panicked.to_string(), outcome }),
    }
}

/// The status has been sent by the time a body panics, so the error aborts the response.
fn contain_body(body: Body) -> Body {
    let mut chunks = body.into_data_stream();
    Body::from_stream(stream::poll_fn(move |context| {
        contain(Scope::Request, || chunks.poll_next_unpin(context))
            .unwrap_or_else(|panicked| Poll::Ready(Some(Err(axum::Error::new(panicked)))))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_body_that_panics_ends_with_an_error() {
        let chunks = stream::iter([Some("first"), None]).map(|chunk| Ok::<_, axum::Error>(chunk.expect("expected")));
        let mut chunks = contain_body(Body::from_stream(chunks)).into_data_stream();
        assert_eq!(chunks.next().await.unwrap().unwrap(), "first");
        assert!(chunks.next().await.unwrap().is_err());
    }
}
