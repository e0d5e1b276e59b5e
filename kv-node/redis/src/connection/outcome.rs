//! Converts the result of a request into its reply, and records its outcome in the connection's retry guard.
//!
//! Not here: which errors libraries may retry (`retries`).

use std::borrow::Cow;

use kv_resp::Reply;
use kv_values::errors::is_refusal;
use tokio::time::Instant;

use super::timeout::TIMED_OUT;
use super::{Connection, InFlightRequest};
use crate::commands::{Command, Handler};
use crate::failure::{Failure, Result};

impl Connection {
    /// Returns whether a command that is about to start may write, and fails if it must not start.
    pub(super) fn check_start(&mut self, command: &'static Command) -> Result<bool> {
        if !command.uses_data() {
            return Ok(false);
        }
        let is_transaction = self.transaction.run_by(command).any(|(queued, _)| queued.may_write());
        let may_write = is_transaction || command.may_write();
        let database = self.settings.database;
        let allowed = if self.burst.has_timed_out {
            Err(TIMED_OUT)
        } else if may_write {
            self.retries.expire_fence(Instant::now);
            self.retries.check_write(database, || self.session.shared.node.is_standby(database))
        } else {
            Ok(())
        };
        if let Err(failure) = allowed {
            if matches!(command.run, Handler::Exec) {
                drop(self.transaction.close(database));
            }
            return Err(failure);
        }
        if is_transaction {
            self.retries.note_transaction();
        }
        self.burst.commands += 1;
        self.burst.may_write |= may_write;
        Ok(may_write)
    }

    /// Returns the reply to a request that has left the pipeline, if it has one.
    #[inline]
    pub(super) fn reply_to(&mut self, request: &InFlightRequest, result: Result<Reply>) -> Option<Reply> {
        let reply = match result {
            // A script may return any error after its writes, so the code alone does not identify a refusal.
            Ok(Reply::Error(text)) if is_refusal(&text) => return Some(self.refusal(request, text)),
            Err(Failure::Error(text)) => return Some(self.refusal(request, text)),
            Ok(reply) => Some(reply),
            Err(Failure::Silent) => None,
            // A stopping node is about to close the connection, and the library can repeat a read on another node.
            Err(Failure::MaybeApplied(text))
                if !request.is_muted && (request.may_write || !self.session.shared.stop.is_cancelled()) =>
            {
                self.retries.note_unknown_outcome();
                Some(Reply::Error(text))
            }
            Err(Failure::MaybeApplied(_) | Failure::Close) => {
                self.is_dropping_replies = true;
                None
            }
        };
        if request.may_write {
            self.retries.note_write();
        }
        reply
    }

    #[cold]
    fn refusal(&mut self, request: &InFlightRequest, text: Cow<'static, str>) -> Reply {
        // Libraries log in before they send a pipeline.
        if request.is_muted || request.command.is_some_and(|command| matches!(command.spec.name, "auth" | "hello")) {
            return Reply::Error(text);
        }
        // Most clients choose another node only when their connection ends.
        if text.starts_with("LOADING") && self.in_flight.is_empty() && self.session.shared.node.is_cut_off() {
            self.session.client.state.lock().settings.is_quitting = true;
            self.settings.is_quitting = true;
        }
        let database = self.settings.database;
        let is_writing = self.in_flight.iter().any(|later| later.may_write);
        let is_standby = self.session.shared.node.is_standby(database);
        Reply::Error(self.retries.refuse(text, database, is_writing, is_standby, Instant::now()))
    }
}
