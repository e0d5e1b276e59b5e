//! Backpressure for large replies. The size of a reply is known only once its command has run. If the node has no memory
//! for it and the command only read, the reply is dropped, and the command is repeated once the memory is reserved.
//!
//! Invariants: the later reads of the pipeline are repeated too, in order and before any new command starts, so that
//! none returns an older state than the read before it. A read is charged to rate limits and audited only once.

use kv_resp::Reply;

use super::reservation::STEP_BYTES;
use super::{Connection, InFlightRequest, RequestState};
use crate::commands::Handler;
use crate::failure::Result;
use crate::pipeline::Dependency;
use crate::request::words_of;

/// Smaller replies are not worth repeating their commands. Each connection may exceed the account by one of them.
pub(super) const LARGE_REPLY_BYTES: usize = STEP_BYTES;

impl InFlightRequest {
    fn is_plain_read(&self) -> bool {
        self.dependency.read_queue().is_some()
            && self.command.is_some_and(|command| matches!(command.run, Handler::Job))
            && !matches!(self.work, RequestState::Refused(_) | RequestState::Held(_))
    }
}

impl Connection {
    /// Returns this result of the first request, unless it must wait for memory. A read's result is then dropped. Another
    /// result waits only if it is about as large as its request, whose charge then stands for it.
    pub(super) fn unless_deferred(&mut self, result: Result<Reply>) -> Option<Result<Reply>> {
        let bytes = result.as_ref().map_or(0, Reply::bytes);
        if bytes <= LARGE_REPLY_BYTES || self.wire.expect_reply(bytes) {
            return Some(result);
        }
        if self.in_flight.front().is_some_and(InFlightRequest::is_plain_read) && self.repeat_reads() {
            return None;
        }
        let Some(first) = self.in_flight.front_mut().filter(|first| 2 * first.frame.len() >= bytes) else {
            return Some(result);
        };
        first.work = RequestState::Done(result);
        None
    }

    /// Drops the results of all reads in flight, each of which then runs again in its turn. Returns false, and changes
    /// nothing, if another request depends on their order.
    pub(super) fn repeat_reads(&mut self) -> bool {
        let is_repeatable =
            |request: &InFlightRequest| request.is_plain_read() || request.dependency == Dependency::Free;
        if !self.in_flight.iter().all(is_repeatable) || !self.in_flight.iter().any(InFlightRequest::is_plain_read) {
            return false;
        }
        let database = self.settings.database;
        for request in self.in_flight.iter_mut().filter(|request| request.is_plain_read()) {
            let session = self.session.clone();
            let words = words_of(&request.frame);
            let began = request.began;
            let read = async move { session.repeat(database, words, began).await };
            request.work = RequestState::Repeat(Box::pin(read));
        }
        self.is_repeating = true;
        true
    }
}
