//! The JSON bodies of responses and errors.
//!
//! Invariants:
//! - a result of a stream is one piece unless it is very large, because some clients parse every HTTP chunk by itself;
//! - a unary response relies on the frontend's charge, so the gateway never refuses the response to an applied write.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_memory::Charge;
use serde_json::Value;
use tonic::Code;

use super::printer::{Printer, Progress};
use super::schema;
use crate::error::Error;
use crate::framing::Body;
use crate::method::Method;

/// About this much JSON is printed at a time.
const PIECE_BYTES: usize = 64 << 10;

/// A larger message of a stream is sent in pieces, under the frontend's charge. Any single event is smaller.
const WHOLE_RESULT_BYTES_MAX: usize = 4 << 20;

/// The body of a call that has begun successfully.
pub enum JsonResponse {
    /// A body whose length is known.
    Whole(Bytes),
    /// The pieces of a large unary response. An error must abort the response.
    Pieces(Body),
    /// The lines of a stream. An error must be sent as the last line, with [`error_body`].
    Results(Body),
}

/// Translates the frontend's response. Waits for its first message, because an earlier error sets the HTTP status.
/// The results of a stream get charges like the empty `charge`.
pub async fn to_json(method: Method, body: Body, mut charge: Charge) -> Result<JsonResponse, Error> {
    let signature = schema::signature(method);
    let reader = ResponseReader { body, printer: Printer::new(schema::fields(signature.output_type())) };
    if signature.server_streaming() {
        let mut results = stream::try_unfold(reader, move |reader| reader.next_result(charge.take())).boxed();
        return Ok(match results.try_next().await? {
            Some(first) => JsonResponse::Results(stream::iter([Ok(first)]).chain(results).boxed()),
            None => JsonResponse::Whole(Bytes::new()),
        });
    }
    let (first, rest) = reader.next_piece().await?;
    if rest.is_none() {
        return Ok(JsonResponse::Whole(first));
    }
    let next = |rest: Option<ResponseReader>| async move {
        let Some(reader) = rest else { return Ok(None) };
        reader.next_piece().await.map(Some)
    };
    Ok(JsonResponse::Pieces(stream::iter([Ok(first)]).chain(stream::try_unfold(rest, next)).boxed()))
}

struct ResponseReader {
    body: Body,
    printer: Printer,
}

impl ResponseReader {
    /// Appends a piece to `json`. Needs input only if the body has ended between two messages.
    async fn print(&mut self, json: &mut String) -> Result<Progress, Error> {
        let length_max = json.len() + PIECE_BYTES;
        loop {
            let progress = self.printer.print(json, length_max)?;
            if progress == Progress::OutputFull {
                tokio::task::yield_now().await;
            }
            if progress != Progress::NeedsInput {
                return Ok(progress);
            }
            match self.body.try_next().await? {
                Some(piece) => self.printer.feed(piece),
                None if self.printer.is_between_messages() => return Ok(progress),
                None => return Err(Error::IncompleteReply),
            }
        }
    }

    /// Returns a piece of a unary response, and the reader if more pieces follow.
    async fn next_piece(mut self) -> Result<(Bytes, Option<Self>), Error> {
        let mut json = String::new();
        match self.print(&mut json).await? {
            Progress::NeedsInput => Err(Error::IncompleteReply),
            Progress::OutputFull => Ok((json.into(), Some(self))),
            Progress::MessageEnded => Ok((Bytes::from_owner(ChargedJson { json, _charge: self.body }), None)),
        }
    }

    /// Returns the next result of a stream, or a piece of a very large one.
    async fn next_result(mut self, mut charge: Charge) -> Result<Option<(Bytes, Self)>, Error> {
        if self.printer.open_message_bytes().is_some() {
            let mut json = String::new();
            if self.print(&mut json).await? == Progress::MessageEnded {
                json.push_str("}\n");
            }
            return Ok(Some((json.into(), self)));
        }
        let mut json = String::from(r#"{"result":"#);
        loop {
            let progress = self.print(&mut json).await?;
            if self.printer.open_message_bytes() > Some(WHOLE_RESULT_BYTES_MAX) {
                return Ok(Some((json.into(), self)));
            }
            if !charge.try_resize(json.len()) {
                return Err(Error::TooManyRequests.for_stream());
            }
            match progress {
                Progress::NeedsInput => return Ok(None),
                Progress::OutputFull => {}
                Progress::MessageEnded => break,
            }
        }
        json.push_str("}\n");
        Ok(Some((Bytes::from_owner(ChargedJson { json, _charge: charge }), self)))
    }
}

/// Keeps a charge, or the body that owns one, until the transport has sent the text.
struct ChargedJson<C> {
    json: String,
    _charge: C,
}

impl<C> AsRef<[u8]> for ChargedJson<C> {
    fn as_ref(&self) -> &[u8] {
        self.json.as_bytes()
    }
}

/// Returns the JSON of an error. `method` is `None` if no call has begun.
#[must_use]
pub fn error_body(method: Option<Method>, error: &Error) -> Bytes {
    let status = format!(r#"{{"code":{},"message":{}}}"#, i32::from(error.code()), Value::from(error.text()));
    let is_stream = method.is_some_and(|method| schema::signature(method).server_streaming());
    Bytes::from(if is_stream { format!("{{\"error\":{status}}}\n") } else { status })
}

/// Returns the HTTP status that `google.rpc.Code` specifies for an error.
#[must_use]
pub fn http_status(error: &Error) -> u16 {
    match error.code() {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    }
}
