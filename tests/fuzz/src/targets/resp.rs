//! RESP requests and replies.

use bytes::BytesMut;
use kv_redis::request::{Decoded, Decoder};
use kv_resp::{Protocol, Reply};

use crate::support::{Seeds, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "resp",
    parsers: &[Parser { check: requests, seeds: request_seeds }, Parser { check: reply, seeds: reply_seeds }],
    words: "*1 $0 $-1 *-1 $70000000 $16385 POST Host: \\x",
};

fn decode(input: &[u8], chunk_bytes: usize, is_authenticated: bool) -> Vec<Decoded> {
    let mut decoder = Decoder::default();
    let mut all = Vec::new();
    for chunk in input.chunks(chunk_bytes) {
        decoder.read_buffer().extend_from_slice(chunk);
        while let Some(decoded) = decoder.next(&|| is_authenticated) {
            all.push(decoded);
            if matches!(all.last(), Some(Decoded::Broken(_))) {
                return all;
            }
        }
    }
    all
}

/// Requests do not depend on how the bytes arrive, and survive a round trip.
fn requests(input: &[u8]) -> Option<()> {
    let is_authenticated = input.len().is_multiple_of(2);
    let all = decode(input, usize::MAX, is_authenticated);
    assert_eq!(decode(input, 1 + input.len() % 7, is_authenticated), all);
    let Decoded::Request(request) = all.first()? else { return None };
    let mut encoded = BytesMut::new();
    kv_resp::encode_command(&request.words, &mut encoded);
    assert!(
        matches!(&decode(&encoded, usize::MAX, true)[..], [Decoded::Request(again)] if again.words == request.words)
    );
    Some(())
}

fn request_seeds() -> Seeds {
    texts(&["*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*0\r\n*1\r\n$0\r\n\r\n", "SET \"a\\x41\\n\" 'b\\'c'\r\n\nPING\n"])
}

fn encode(reply: &Reply, protocol: Protocol) -> Vec<u8> {
    let mut encoded = BytesMut::new();
    reply.encode(protocol, &mut encoded);
    encoded.into()
}

/// A truncated reply is incomplete, and a whole one survives a round trip in both protocols.
fn reply(input: &[u8]) -> Option<()> {
    let (reply, length) = kv_resp::decode(input).ok()??;
    for end in [length / 2, length - 1] {
        assert_eq!(kv_resp::decode(&input[..end]), Ok(None));
    }
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let encoded = encode(&reply, protocol);
        let (again, _) = kv_resp::decode(&encoded).unwrap().unwrap();
        assert_eq!(encode(&again, protocol), encoded);
    }
    Some(())
}

fn reply_seeds() -> Seeds {
    let scalars = vec![Reply::OK, Reply::error("ERR"), Reply::Null, Reply::NullArray, Reply::Integer(-1), 1.5.into()];
    let reply =
        Reply::record([("a", Reply::Set(scalars)), ("b", Reply::Boolean(true)), ("c", Reply::Text("t".into()))]);
    vec![encode(&reply, Protocol::Resp2), encode(&reply, Protocol::Resp3)]
}
