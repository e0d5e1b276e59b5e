//! Requests, however they are cut.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// Up to what is broken.
fn decoded(bytes: &[u8], cut: usize, is_known: bool) -> Vec<String> {
    let (mut decoder, mut all) = (Decoder::default(), Vec::new());
    for part in bytes.chunks(cut) {
        decoder.read_buffer().extend_from_slice(part);
        while let Some(next) = decoder.next(&|| is_known) {
            match next {
                Decoded::Request(Request { words, frame }) => {
                    assert_eq!(words_of(&frame), words);
                    all.push(words.iter().map(|word| word.escape_ascii().to_string()).collect::<Vec<_>>().join("|"));
                }
                Decoded::Skipped(failure) => all.push(format!("{failure:?}")),
                Decoded::Broken(failure) => return [all, vec![format!("{failure:?}")]].concat(),
            }
        }
    }
    all
}

#[test]
fn requests_decode_the_same_however_they_are_chunked() {
    let bytes =
        b"*2\r\n$3\r\nGET\r\n$0\r\n\r\n*0\r\n*-1\r\n\r\n set \"a \\x41\\n\" 'it\\'s' b\"c\"\n*1\r\n$2\r\n\r\n\r\n";
    for cut in 1..=bytes.len() {
        assert_eq!(decoded(bytes, cut, true), ["GET|", "set|a A\\n|it\\'s|bc", "\\r\\n"]);
    }
}

#[test]
fn a_malformed_request_gets_the_same_error_as_in_redis() {
    let long = "1".repeat(70_000);
    for (bytes, expected) in [
        ("*x\r\n", "invalid multibulk length"),
        ("*5000000\r\n", "invalid multibulk length"),
        ("*1\r\n:1\r\n", "expected '$', got ':'"),
        ("*1\r\n$-1\r\n", "invalid bulk length"),
        ("*1\r\n$9223372036854775807\r\n", "invalid bulk length"),
        ("get \"a\r\n", "unbalanced quotes in request"),
        ("get 'a'b\r\n", "unbalanced quotes in request"),
        (&long, "too big inline request"),
        (&format!("*{long}"), "too big mbulk count string"),
        (&format!("*1\r\n${long}"), "too big bulk count string"),
    ] {
        assert_eq!(decoded(bytes.as_bytes(), 1, true), [format!("{:?}", broken(expected))]);
    }
    assert_eq!(decoded(b"POST / HTTP/1.1\r\nflushall\r\n", 99, true), ["Close"]);
    assert_eq!(decoded(b"GET / HTTP/1.1\r\nhost: a\r\nflushall\r\n", 99, true), ["GET|/|HTTP/1.1", "Close"]);
}

#[test]
fn a_request_that_is_too_long_is_skipped_and_the_next_is_read() {
    let (longest, mut bytes) = (vec![b'x'; BULK_BYTES_MAX + 1], BytesMut::new());
    kv_resp::encode_command(&[b"SET", &longest[..], b"NX"], &mut bytes);
    kv_resp::encode_command(&[&longest[1..], &longest[1..], b"k"], &mut bytes);
    bytes.extend_from_slice(b"PING\r\n");
    assert_eq!(decoded(&bytes, 5000, true), [format!("{TOO_LONG:?}"), format!("{TOO_LARGE:?}"), "PING".into()]);
}

#[test]
fn an_unauthenticated_request_is_limited_in_size_even_with_many_arguments() {
    for words in
        [vec!["x".repeat(20_000)], vec![String::new(); 4000], vec!["x".to_owned(); 4000], vec!["xx".to_owned(); 4000]]
    {
        let mut bytes = BytesMut::new();
        kv_resp::encode_command(&words, &mut bytes);
        assert_eq!(decoded(&bytes, 1000, false), [format!("{:?}", broken("unauthenticated bulk length"))]);
    }
}

#[test]
fn random_bytes_decode_the_same_however_they_are_chunked() {
    let (pieces, mut chance) = (
        ["*", "$", "1", "2", "0", "-", "\r\n", "\r\n", "\n", "\"", "\\", " ", "*1\r\n$1\r\n"],
        StdRng::seed_from_u64(1),
    );
    for _ in 0..5000 {
        let noise: String = (0..12).map(|_| pieces[chance.random_range(0..pieces.len())]).collect();
        assert_eq!(decoded(noise.as_bytes(), 1, true), decoded(noise.as_bytes(), 999, true), "{noise:?}");
    }
}
