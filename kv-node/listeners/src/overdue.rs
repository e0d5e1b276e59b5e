//! Middleware that returns `DEADLINE_EXCEEDED` just before a call's `grpc-timeout` expires, whether the request body or
//! the handler is late. The client would otherwise see `CANCELLED` from its transport, without a reason.
//!
//! Invariants: a call that is already overdue on arrival is not started; a handler has until [`due`] to return a more
//! specific error.
//!
//! Not here: deadlines of fully received requests (`serve`, `services`).

use std::future::Future;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use kv_node_state::errors;
use kv_node_state::timeouts::{GrpcTimeout, due, grpc_timeout};
use kv_proto::errors::Outcome;
use tonic::Status;

/// Runs a call within its `grpc-timeout`.
pub(super) async fn answer(request: Request, next: Next) -> Response {
    let header = request.headers().get("grpc-timeout").map(|value| value.as_bytes());
    match grpc_timeout(header) {
        GrpcTimeout::Given(given) => in_time(given, next.run(request)).await,
        // The service reports a missing or malformed timeout.
        GrpcTimeout::Absent | GrpcTimeout::Malformed => next.run(request).await,
    }
}

async fn in_time(given: Duration, serve: impl Future<Output = Response>) -> Response {
    let due = due(given);
    if due.is_zero() {
        return late(Outcome::NotApplied);
    }
    let last_moment = (due + given) / 2;
    // The handler may have started, so the outcome is unknown.
    tokio::time::timeout(last_moment, serve).await.unwrap_or_else(|_| late(Outcome::Unknown))
}

fn late(outcome: Outcome) -> Response {
    Status::from(errors::deadline("transport", outcome)).into_http()
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use kv_proto::errors::ServiceError;
    use tokio::time::{Instant, sleep};

    use super::*;

    fn told(response: &Response) -> Option<ServiceError> {
        Status::from_header_map(response.headers()).map(|status| ServiceError::from_status(&status))
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_call_gets_an_error_before_its_caller_times_out() {
        for millis in [3, 10, 100] {
            let (given, began) = (Duration::from_millis(millis), Instant::now());
            // Timers that are ready together fire in this order.
            let answer = told(&tokio::time::timeout(given, in_time(given, pending())).await.unwrap());
            assert_eq!(answer, Some(errors::deadline("transport", Outcome::Unknown)));
            assert!(began.elapsed() >= due(given), "{:?} of {given:?}", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_that_is_ready_at_the_deadline_is_delivered() {
        let given = Duration::from_millis(100);
        let serve = async {
            sleep(due(given)).await;
            Response::default()
        };
        assert_eq!(told(&in_time(given, serve).await), None);
    }

    #[tokio::test]
    async fn a_call_that_arrives_past_its_deadline_is_not_started() {
        for given in [Duration::ZERO, Duration::from_nanos(1), Duration::from_millis(2)] {
            let answer = told(&in_time(given, ready(Response::default())).await);
            assert_eq!(answer, Some(errors::deadline("transport", Outcome::NotApplied)));
        }
    }
}
