//! Divides a request body into JSON objects, and bounds their size, structure, memory and time.
//!
//! Invariants: nothing is read until the frontend asks for a message, so the body of a refused call is not parsed.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_memory::{Account, Charge, Class, Owner, StallTimer};
use kv_proto::etcd::TXN_ELEMENTS_MAX;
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

/// Translates the JSON body of a call to the messages that the frontend reads.
pub fn to_protobuf(method: Method, json: Body, memory: &Account) -> Body {
    let signature = schema::signature(method);
    let is_open = method.is_public() || method == Method::Watch;
    let reader = ObjectReader {
        body: json.fuse().boxed(),
        unread: Bytes::new(),
        fields: schema::fields(signature.input_type()),
        text_bytes_max: if is_open { UNAUTHENTICATED_TEXT_BYTES_MAX } else { TEXT_BYTES_MAX },
        charge: memory.charge(if is_open { Class::Anonymous } else { Class::Uploads }, Owner::default()),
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
    /// Covers an object while it waits for its next piece.
    charge: Charge,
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
        self.charge.set(0);
        self.text_bytes = 0;
        Ok(Some((message, self)))
    }

    fn count(&mut self, bytes: usize) -> Result<(), Error> {
        self.text_bytes += bytes;
        if self.text_bytes > self.text_bytes_max { Err(Error::TooLarge) } else { Ok(()) }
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
        let mut stall = StallTimer::default();
        loop {
            let end = scanner.find_end(&self.unread)?;
            let length = end.unwrap_or(self.unread.len());
            self.count(length)?;
            text.extend_from_slice(&self.unread.split_to(length));
            if end.is_some() {
                break;
            }
            if !self.charge.try_overdraw(text.len()) {
                return Err(Error::TooManyRequests);
            }
            stall.moved(length, text.len());
            let piece = stall.unless_stalled(&self.charge, self.body.try_next()).await.ok_or(Error::TooManyRequests)?;
            self.unread = piece?.ok_or_else(|| invalid_json("the body ends inside an object"))?;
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
