use std::io::Read as _;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};

use super::grpc::{BodyHooks, compress_body};
use super::*;

fn text(bytes: usize) -> Vec<u8> {
    (0..).flat_map(|id| format!(r#"{{"id":{id},"status":"paid"}}"#).into_bytes()).take(bytes).collect()
}

fn random(bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    aws_lc_rs::rand::fill(&mut data).unwrap();
    data
}

fn compressor(compression: Compression) -> Compressor {
    Compressor::new(Encoding::Zstd, compression)
}

#[tokio::test]
async fn standard_decoders_read_any_number_of_blocks() {
    for bytes in [1, 5000, 128 << 10, (128 << 10) + 1, 700_000] {
        for input in [text(bytes), random(bytes), vec![0; bytes]] {
            let packed = Encoding::Zstd.compress(&input).await.unwrap();
            assert!(zstd::decode_all(&packed[..]).unwrap() == input);
            assert!(decompress_zstd(&packed, bytes).unwrap() == input);
            let packed = Encoding::Gzip.compress(&input).await.unwrap();
            let mut output = Vec::new();
            flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut output).unwrap();
            assert!(output == input);
        }
    }
}

#[tokio::test]
async fn each_mode_has_its_minimum_size_and_saving() {
    let two_thirds_random = [random(8000), vec![0; 4000]].concat();
    for (message, expected) in [
        (text(1023), [false, false, false]),
        (text(1024), [false, false, true]),
        (text(4096), [false, true, true]),
        (two_thirds_random, [false, false, true]),
        (random(100_000), [false, false, false]),
    ] {
        for (mode, expected) in [Compression::Off, Compression::Auto, Compression::Eager].into_iter().zip(expected) {
            assert_eq!(compressor(mode).compress(&message).await.is_some(), expected, "{mode:?}, {}", message.len());
        }
    }
}

#[tokio::test]
async fn an_incompressible_stream_is_rarely_tried_and_recovers_when_its_data_changes() {
    let mut compressor = compressor(Compression::Auto);
    let noise = random(8192);
    let mut attempts = 0;
    for _ in 0..10_000 {
        let encode = || {
            attempts += 1;
            &noise
        };
        assert_eq!(compressor.compress_with(noise.len(), encode).await, None);
    }
    assert!(attempts <= 20, "{attempts}");
    let document = text(64 << 10);
    for _ in 0..BACKOFF_BYTES_MAX / document.len() {
        compressor.compress(&document).await;
    }
    for _ in 0..3 {
        assert!(compressor.compress(&document).await.is_some());
    }
}

struct Accepts(bool);

impl BodyHooks for Accepts {
    fn is_accepted(&self) -> bool {
        self.0
    }
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// Passes chunks through a body that stays open, so that a delayed chunk would never arrive.
async fn pass(chunks: Vec<Vec<u8>>, is_accepted: bool) -> Vec<Bytes> {
    let count = chunks.len();
    let frames = stream::iter(chunks).map(|chunk| Ok::<_, tonic::Status>(Frame::data(Bytes::from(chunk))));
    let body = StreamBody::new(frames.chain(stream::pending()));
    let body = compress_body(body, compressor(Compression::Eager), Accepts(is_accepted));
    body.into_data_stream().take(count).map(Result::unwrap).collect().await
}

#[tokio::test]
async fn a_body_compresses_only_large_whole_messages_for_a_receiver_that_accepts_them() {
    let small = framed(0, b"small");
    let large = framed(0, &text(5000));
    let packed = framed(1, &Encoding::Zstd.compress(&text(5000)).await.unwrap());
    let chunks = |large: &[u8]| vec![small.clone(), [&small[..], large, large, &small[..]].concat(), large.to_vec()];
    assert_eq!(pass(chunks(&large), true).await, chunks(&packed));
    assert_eq!(pass(chunks(&large), false).await, chunks(&large));

    // The second chunk looks like a message, but is the content of one.
    let divided = vec![framed(0, &large)[..5].to_vec(), large];
    assert_eq!(pass(divided.clone(), true).await, divided);
}
