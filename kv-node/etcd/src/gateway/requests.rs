//! Divides a request body into JSON objects, and bounds their size, structure, memory and time.
//!
//! Invariants: nothing is read until the frontend asks for a message, so the body of a refused call is not parsed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_proto::etcd::TXN_ELEMENTS_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::Code;

use super::parser::{invalid_json, parse};
use super::schema::{self, Field};
use crate::error::Error;
use crate::framing::{Body, MESSAGE_BYTES_MAX, prefix};
use crate::method::Method;

/// Leaves room for the largest message in base64.
const TEXT_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

/// The limit for the methods that read requests of unauthenticated callers. It fits a watch with the longest keys.
const UNAUTHENTICATED_TEXT_BYTES_MAX: usize = 32 << 10;

/// The objects of the largest transaction. An empty one has two bytes, but over a hundred once it is decoded.
const OBJECTS_MAX: usize = 2 * TXN_ELEMENTS_MAX + 1;

/// serde_json's limit. A transaction needs three levels for each of its own.
const DEPTH_MAX: usize = 127;

/// How long one request may take to arrive. A stream may be idle between its requests.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// A node's memory for objects that wait for their next piece. Nothing has authorized them yet, so they must not use the
/// budget of responses. An object that arrives in one piece needs none of it. Clones share it.
#[derive(Clone)]
pub struct UploadBudget {
    authenticated: Arc<Semaphore>,
    unauthenticated: Arc<Semaphore>,
}

impl UploadBudget {
    /// Creates a budget that fits at least one request of the largest size.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).clamp(TEXT_BYTES_MAX, Semaphore::MAX_PERMITS);
        Self {
            authenticated: Arc::new(Semaphore::new(bytes)),
            unauthenticated: Arc::new(Semaphore::new(TEXT_BYTES_MAX)),
        }
    }
}

/// Translates the JSON body of a call to the messages that the frontend reads.
#[must_use]
pub fn to_protobuf(method: Method, json: Body, budget: &UploadBudget) -> Body {
    let signature = schema::signature(method);
    let is_open = method.is_public() || method == Method::Watch;
    let reader = ObjectReader {
        body: json.fuse().boxed(),
        unread: Bytes::new(),
        fields: schema::fields(signature.input_type()),
        text_bytes_max: if is_open { UNAUTHENTICATED_TEXT_BYTES_MAX } else { TEXT_BYTES_MAX },
        budget: Arc::clone(if is_open { &budget.unauthenticated } else { &budget.authenticated }),
        charge: None,
        text_bytes: 0,
    };
    if signature.client_streaming() {
        stream::try_unfold(reader, ObjectReader::next).boxed()
    } else {
        stream::once(in_time(reader.single())).boxed()
    }
}

async fn in_time(reading: impl Future<Output = Result<Bytes, Error>>) -> Result<Bytes, Error> {
    timeout(ARRIVAL_TIMEOUT, reading).await.unwrap_or_else(|_| {
        Err(Error::Other(Code::DeadlineExceeded, format!("the request did not arrive within {ARRIVAL_TIMEOUT:?}")))
    })
}

struct ObjectReader {
    body: Body,
    unread: Bytes,
    fields: &'static [Field],
    text_bytes_max: usize,
    budget: Arc<Semaphore>,
    charge: Option<OwnedSemaphorePermit>,
    /// The text of the current request so far, including whitespace and ignored text.
    text_bytes: usize,
}

impl ObjectReader {
    /// As in etcd, an empty body is an empty message, and text after the first object is ignored.
    async fn single(mut self) -> Result<Bytes, Error> {
        if !self.skip_whitespace().await? {
            return Ok(prefix(0, 0).into());
        }
        let message = self.read_object().await?;
        // An HTTP/1.1 server notices a disconnect, and can reuse the connection, only after the whole body.
        while let Some(piece) = self.body.try_next().await? {
            self.count(piece.len())?;
        }
        Ok(message)
    }

    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Error> {
        if !self.skip_whitespace().await? {
            return Ok(None);
        }
        let message = in_time(self.read_object()).await?;
        self.charge = None;
        self.text_bytes = 0;
        Ok(Some((message, self)))
    }

    fn count(&mut self, bytes: usize) -> Result<(), Error> {
        self.text_bytes += bytes;
        if self.text_bytes > self.text_bytes_max { Err(Error::TooLarge) } else { Ok(()) }
    }

    fn grow_charge(&mut self, bytes: usize) -> Result<(), Error> {
        let more = Arc::clone(&self.budget).try_acquire_many_owned(bytes as u32).map_err(|_| Error::TooManyRequests)?;
        match &mut self.charge {
            Some(charge) => charge.merge(more),
            None => self.charge = Some(more),
        }
        Ok(())
    }

    /// Returns false at the end of the body.
    async fn skip_whitespace(&mut self) -> Result<bool, Error> {
        loop {
            let rest = self.unread.slice_ref(self.unread.trim_ascii_start());
            self.count(self.unread.len() - rest.len())?;
            self.unread = rest;
            if !self.unread.is_empty() {
                return Ok(true);
            }
            let Some(piece) = self.body.try_next().await? else { return Ok(false) };
            self.unread = piece;
        }
    }

    async fn read_object(&mut self) -> Result<Bytes, Error> {
        if !self.unread.starts_with(b"{") {
            return Err(invalid_json("expected an object"));
        }
        let mut scanner = ObjectScanner::default();
        let mut text = Vec::new();
        loop {
            let end = scanner.find_end(&self.unread)?;
            let length = end.unwrap_or(self.unread.len());
            self.count(length)?;
            text.extend_from_slice(&self.unread.split_to(length));
            if end.is_some() {
                break;
            }
            self.grow_charge(length)?;
            self.unread = self.body.try_next().await?.ok_or_else(|| invalid_json("the body ends inside an object"))?;
        }
        let message = parse(self.fields, &text)?;
        let mut framed = prefix(message.len(), message.len());
        framed.extend_from_slice(&message);
        Ok(framed.into())
    }
}

/// Finds the end of an object that arrives in pieces. The parser checks its syntax afterwards.
#[derive(Default)]
struct ObjectScanner {
    depth: usize,
    objects: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ObjectScanner {
    /// Returns the length of the object's part of `piece`, if the object ends there.
    fn find_end(&mut self, piece: &[u8]) -> Result<Option<usize>, Error> {
        for (index, byte) in piece.iter().enumerate() {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => self.is_escaped = *byte == b'\\',
                b'{' | b'[' => {
                    self.depth += 1;
                    self.objects += usize::from(*byte == b'{');
                    if self.depth > DEPTH_MAX || self.objects > OBJECTS_MAX {
                        return Err(Error::TooLarge);
                    }
                }
                b'}' | b']' if self.depth <= 1 => return Ok(Some(index + 1)),
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
        Ok(None)
    }
}
