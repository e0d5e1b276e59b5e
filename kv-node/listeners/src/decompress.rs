//! Decompresses the messages of gRPC requests (gzip, zstd) before any service decodes them, so all services accept
//! both.
//!
//! Invariants:
//! - no message is expanded beyond [`MESSAGE_BYTES_MAX`]; a service's own, lower limit then applies to the result;
//! - the part of a message's size which the client has not actually sent is charged to the memory account until the
//!   next message is due, so a few bytes on each of many calls cannot exhaust memory;
//! - an async thread decompresses at most [`INLINE_BYTES_MAX`] before other tasks run;
//! - a caller that is not authenticated uses none of the account, so it cannot take memory from other callers.
//!
//! Not here: responses (`compress`).

use std::io::Read;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kv_memory::{Account, Charge, Class, Owner};
use kv_net::compression::Encoding;
use kv_net::compression::grpc::{COMPRESSED, ENCODING, PREFIX_BYTES, REQUEST_ENCODING};
use kv_node_state::errors::overloaded;
use kv_proto::errors::ServiceError;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_raft::blocking::spawn_blocking;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::elements::ElementCounter;
use super::partial_messages::is_of_client;
use super::streaming::{MessageReader, invalid};

pub(super) const ACCEPT_ENCODING: &str = "grpc-accept-encoding";
const ACCEPTED: &str = "gzip,zstd,identity";

/// Expansion that is not charged, so that an exhausted budget never refuses small requests.
const FREE_BYTES: usize = 16 << 10;

/// Longer compressed messages go to a blocking thread. The size of the output does not bound the time: gzip that
/// consists of empty blocks takes milliseconds for each KiB.
const INLINE_BYTES_MAX: usize = 1 << 10;

/// A permit for each blocking thread that decompresses. The other threads are left to the disk.
static THREADS: Semaphore = Semaphore::const_new(2);

/// Replaces the body of a compressed request with an uncompressed one. Returns whether the request was compressed.
///
/// `memory` is called only for a compressed request, and returns None if the caller is not authenticated.
pub fn request(request: &mut Request, memory: impl FnOnce(&Request) -> Option<Account>) -> Result<bool, Status> {
    let headers = request.headers();
    let encoding = match headers.get(REQUEST_ENCODING).or(headers.get(ENCODING)).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => return Ok(false),
        Some(name) => Encoding::named(name).ok_or_else(|| unsupported(name))?,
    };
    request.headers_mut().remove(ENCODING);
    let memory = memory(request);
    let messages = Messages::new(std::mem::take(request.body_mut()), encoding, memory);
    let state = (messages, request.uri().clone());
    *request.body_mut() = Body::from_stream(stream::try_unfold(state, |(mut messages, uri)| async move {
        let Some(message) = messages.next().await? else { return Ok::<_, Status>(None) };
        let payload = message.get(PREFIX_BYTES..).unwrap_or_default();
        if let Some(mut counter) = ElementCounter::new(uri.path(), payload.len()).filter(|_| is_of_client(uri.path())) {
            counter.feed(payload)?;
        }
        Ok(Some((message, (messages, uri))))
    }));
    Ok(true)
}

/// Lists the accepted encodings in the headers of a response.
pub(super) fn advertise(headers: &mut HeaderMap) {
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(ACCEPTED));
}

/// The gRPC specification prescribes the code and the header.
fn unsupported(encoding: &[u8]) -> Status {
    let message = format!("the compression \"{}\" is not supported: use gzip or zstd", encoding.escape_ascii());
    let mut status = Status::unimplemented(message);
    status.metadata_mut().insert(ACCEPT_ENCODING, MetadataValue::from_static(ACCEPTED));
    status
}

fn unauthenticated() -> Status {
    let why = format!(
        "without valid credentials, a compressed message may have {INLINE_BYTES_MAX} bytes and expand to {FREE_BYTES}: \
         log in, or send it uncompressed"
    );
    ServiceError::Unauthenticated { why }.into()
}

/// The messages of one compressed request.
struct Messages {
    reader: MessageReader,
    encoding: Encoding,
    /// None for a caller that is not authenticated.
    charge: Option<Charge>,
}

impl Messages {
    fn new(body: Body, encoding: Encoding, memory: Option<Account>) -> Self {
        let charge = memory.map(|memory| memory.charge(Class::Uploads, Owner::default()));
        Self { reader: MessageReader::new(body), encoding, charge }
    }

    /// The next message, uncompressed and with its prefix.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.charge_expansion(0)?;
        let Some(sent) = self.reader.next().await.transpose()? else { return Ok(None) };
        if sent.first() != Some(&COMPRESSED) {
            return Ok(Some(sent));
        }
        let message = self.decompress(sent.slice(PREFIX_BYTES..)).await?;
        self.charge_expansion(message.len().saturating_sub(sent.len() + FREE_BYTES))?;
        Ok(Some(message))
    }

    async fn decompress(&mut self, compressed: Bytes) -> Result<Bytes, Status> {
        let encoding = self.encoding;
        let is_inline = compressed.len() <= INLINE_BYTES_MAX;
        if is_inline {
            // One HTTP/2 frame can hold hundreds of these messages.
            tokio::task::yield_now().await;
        }
        let expanded = match &self.charge {
            None if is_inline => return expand(encoding, &compressed, FREE_BYTES)?.ok_or_else(unauthenticated),
            None => return Err(unauthenticated()),
            Some(_) if is_inline => expand(encoding, &compressed, MESSAGE_BYTES_MAX)?,
            Some(_) => {
                let thread = THREADS.acquire().await;
                let job = spawn_blocking(move || {
                    let _thread = thread;
                    expand(encoding, &compressed, MESSAGE_BYTES_MAX)
                });
                job.await.map_err(|error| undecodable(&error))??
            }
        };
        expanded.ok_or_else(|| {
            invalid(&format!("has a message of more than {MESSAGE_BYTES_MAX} bytes after decompression"))
        })
    }

    fn charge_expansion(&mut self, bytes: usize) -> Result<(), Status> {
        let Some(charge) = &mut self.charge else { return Ok(()) };
        if charge.try_overdraw(bytes) {
            Ok(())
        } else {
            Err(overloaded("the node's budget of decompressed requests").into())
        }
    }
}

fn undecodable(cause: &dyn std::error::Error) -> Status {
    invalid(&format!("cannot be decompressed as {ENCODING} says: {cause}"))
}

/// Decompresses one message, and gives it the prefix of an uncompressed one. None if it expands beyond `bytes_max`.
fn expand(encoding: Encoding, compressed: &[u8], bytes_max: usize) -> Result<Option<Bytes>, Status> {
    let mut message = vec![0; PREFIX_BYTES];
    let mut read = |decoder: &mut dyn Read| Read::take(decoder, bytes_max as u64 + 1).read_to_end(&mut message);
    let length = match encoding {
        Encoding::Gzip => read(&mut flate2::bufread::MultiGzDecoder::new(compressed)),
        // Some encoders write no frame for an empty message.
        Encoding::Zstd if compressed.is_empty() => Ok(0),
        Encoding::Zstd => zstd::Decoder::with_buffer(compressed).and_then(|mut decoder| read(&mut decoder)),
    };
    let length = length.map_err(|error| undecodable(&error))?;
    if let Some(field) = message.get_mut(1..PREFIX_BYTES) {
        field.copy_from_slice(&(length as u32).to_be_bytes());
    }
    Ok((length <= bytes_max).then(|| message.into()))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::io::Write as _;

    use super::*;

    const ENCODINGS: [Encoding; 2] = [Encoding::Gzip, Encoding::Zstd];

    fn framed(flag: u8, payload: &[u8]) -> Vec<u8> {
        [&[flag][..], &(payload.len() as u32).to_be_bytes(), payload].concat()
    }

    fn compress(encoding: Encoding, message: &[u8]) -> Vec<u8> {
        match encoding {
            Encoding::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
                encoder.write_all(message).unwrap();
                encoder.finish().unwrap()
            }
            Encoding::Zstd => zstd::encode_all(message, 1).unwrap(),
        }
    }

    fn messages(encoding: Encoding, chunks: Vec<Vec<u8>>, budget: &Account) -> Messages {
        let body = Body::from_stream(stream::iter(chunks).map(Ok::<_, Infallible>));
        Messages::new(body, encoding, Some(budget.clone()))
    }

    async fn first(encoding: Encoding, body: Vec<u8>) -> Result<Option<Bytes>, Status> {
        messages(encoding, vec![body], &Account::new(MESSAGE_BYTES_MAX)).next().await
    }

    #[tokio::test]
    async fn compressed_and_plain_messages_are_read_however_the_body_is_chunked() {
        for encoding in ENCODINGS {
            let two_members = [compress(encoding, b"th"), compress(encoding, b"ree")].concat();
            let empty = compress(encoding, b"");
            let body =
                [framed(1, &compress(encoding, b"one")), framed(0, b"two"), framed(1, &two_members), framed(1, &empty)];
            for chunk_bytes in [1, 7, 1000] {
                let chunks = body.concat().chunks(chunk_bytes).map(<[u8]>::to_vec).collect();
                let mut messages = messages(encoding, chunks, &Account::new(0));
                for expected in ["one", "two", "three", ""] {
                    assert_eq!(messages.next().await.unwrap().unwrap(), framed(0, expected.as_bytes()));
                }
                assert_eq!(messages.next().await.unwrap(), None);
            }
        }
    }

    #[tokio::test]
    async fn the_size_limit_applies_after_decompression() {
        for encoding in ENCODINGS {
            let largest = compress(encoding, &vec![0; MESSAGE_BYTES_MAX]);
            let accepted = first(encoding, framed(1, &largest)).await.unwrap().unwrap();
            assert_eq!(accepted.len(), PREFIX_BYTES + MESSAGE_BYTES_MAX);
            let refused = first(encoding, framed(1, &[largest, compress(encoding, b"x")].concat())).await.unwrap_err();
            assert!(refused.message().contains("after decompression"), "{refused}");
        }
    }

    #[tokio::test]
    async fn a_damaged_message_is_an_invalid_request() {
        for encoding in ENCODINGS {
            let whole = compress(encoding, b"some message");
            let cut = &whole[..whole.len() - 1];
            for body in [framed(1, b"not compressed"), framed(1, cut), vec![1, 0, 0], vec![1, 255, 255, 255, 255]] {
                let refused = first(encoding, body).await.unwrap_err();
                assert_eq!(ServiceError::from_status(&refused).reason(), "INVALID_REQUEST", "{refused}");
            }
        }
    }

    #[tokio::test]
    async fn open_streams_share_a_budget_for_bytes_that_were_not_sent() {
        let budget = Account::new(1 << 20);
        let large = framed(1, &compress(Encoding::Zstd, &vec![0; 1 << 20]));
        let open = |chunks: &[&Vec<u8>]| messages(Encoding::Zstd, chunks.iter().copied().cloned().collect(), &budget);
        let mut holder = open(&[&large, &framed(0, &vec![0; 1 << 20])]);
        holder.next().await.unwrap();
        assert_eq!(ServiceError::from_status(&open(&[&large]).next().await.unwrap_err()).reason(), "OVERLOADED");
        open(&[&framed(1, &compress(Encoding::Zstd, &[0; FREE_BYTES]))]).next().await.unwrap();

        holder.next().await.unwrap();
        assert_eq!(budget.used(Class::Uploads), 0, "the next message was sent uncompressed");
        open(&[&large]).next().await.unwrap();
        assert_eq!(budget.used(Class::Uploads), 0, "a stream that ends returns its charge");
    }

    /// Gzip of the empty message, longer than [`INLINE_BYTES_MAX`].
    fn long_gzip() -> Vec<u8> {
        framed(1, &compress(Encoding::Gzip, b"").repeat(INLINE_BYTES_MAX))
    }

    #[tokio::test]
    async fn only_a_long_message_waits_for_a_blocking_thread() {
        let budget = Account::new(0);
        let count = 2;
        let threads = THREADS.acquire_many(count).await.unwrap();
        let chunks = vec![framed(1, &compress(Encoding::Gzip, b"short")), long_gzip()];
        let mut messages = messages(Encoding::Gzip, chunks, &budget);
        assert_eq!(messages.next().await.unwrap().unwrap(), framed(0, b"short"));
        let mut long = std::pin::pin!(messages.next());
        for _ in 0..3 {
            assert!(futures::poll!(&mut long).is_pending());
        }
        drop(threads);
        assert_eq!(long.await.unwrap().unwrap(), framed(0, b""));
    }

    #[tokio::test]
    async fn a_caller_without_credentials_can_send_only_small_compressed_messages() {
        let read = async |body: Vec<u8>| Messages::new(body.into(), Encoding::Gzip, None).next().await;
        let zeros = |count: usize| framed(1, &compress(Encoding::Gzip, &vec![0; count]));
        assert_eq!(read(zeros(FREE_BYTES)).await.unwrap().unwrap().len(), PREFIX_BYTES + FREE_BYTES);
        assert_eq!(read(framed(0, &vec![0; 1 << 20])).await.unwrap().unwrap().len(), PREFIX_BYTES + (1 << 20));
        for body in [zeros(FREE_BYTES + 1), long_gzip()] {
            assert_eq!(read(body).await.unwrap_err().code(), tonic::Code::Unauthenticated);
        }
    }

    #[tokio::test]
    async fn zstd_without_a_frame_is_the_empty_message() {
        assert_eq!(first(Encoding::Zstd, framed(1, b"")).await.unwrap().unwrap(), framed(0, b""));
    }
}
