//! Adds credentials to the attempts of one gRPC call, and decides whether a refused attempt is repeated.
//!
//! Not here: calls on a `Pipeline` stream, which carries one token for all of them (pipeline).

use std::sync::Arc;

use kv_proto::errors::Explained;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::credentials::{Credentials, REAUTHENTICATIONS_MAX};
use super::token::Token;

/// The authentication state of one call.
pub(crate) struct Authorizer<'a> {
    credentials: &'a Credentials,
    deadline: Instant,
    /// The token of the last attempt.
    sent: Option<Arc<Token>>,
    repeats: u32,
}

impl<'a> Authorizer<'a> {
    pub(super) fn new(credentials: &'a Credentials, deadline: Instant) -> Self {
        Self { credentials, deadline, sent: None, repeats: 0 }
    }

    /// The request of the next attempt over this channel.
    pub(crate) async fn request<T>(&mut self, channel: &Channel, message: T) -> Result<Request<T>, Status> {
        self.sent = self.credentials.current_token(channel).await?;
        let mut request = Request::new(message);
        if let Some(token) = &self.sent {
            token.add_to(&mut request);
        }
        Ok(request)
    }

    /// The token of the last attempt, if it is from a file or a provider.
    pub(crate) fn rotating_token(&self) -> Option<&Arc<Token>> {
        self.sent.as_ref().filter(|_| self.credentials.rotates())
    }

    /// Records the token of an attempt on a stream that was already open.
    pub(crate) fn used(&mut self, token: Option<Arc<Token>>) {
        self.sent = token;
    }

    /// Succeeds if the failed attempt is to be repeated: the node refused its token, and there is another one.
    pub(crate) async fn recover(&mut self, failure: Status) -> Result<(), Status> {
        let may_repeat = failure.code() == Code::Unauthenticated && self.repeats < REAUTHENTICATIONS_MAX;
        let Some(refused) = self.sent.take().filter(|_| may_repeat) else { return Err(failure) };
        self.repeats += 1;
        let refusal = Explained::from_status(&failure);
        self.credentials.replace(&refused, &refusal, self.deadline).await.map_err(Status::from)
    }
}
