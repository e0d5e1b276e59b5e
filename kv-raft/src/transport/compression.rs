//! Compresses the frames (Raft messages) of one transport message together, so that many small appends compress as well
//! as one large append. In the mode `auto`, it does so only between zones and while the link is the bottleneck.
//!
//! Invariants: each stream negotiates for itself, so a peer that was rolled back never gets compressed frames; no
//! message expands beyond the limit of an uncompressed one; the catalog's frames are never compressed, because a
//! compressed length reveals how much its secrets have in common with user data.
//!
//! Not here: deciding which messages are worth compressing (kv-net); judging the link (`bottleneck`); snapshots, whose
//! files are already compressed.

use std::mem::take;
use std::time::Duration;

use bytes::Bytes;
use kv_net::compression::{Compression, Compressor, Encoding, decompress_zstd};
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::raft::v1::{CompressedFrames, ExchangeRequest, Frame, Hello, TimedRequests};
use prost::Message as _;

use super::TRANSPORT_MESSAGE_BYTES_MAX;
use super::bottleneck::{LinkLoad, Sample};
use super::congestion::Transfer;
use crate::metrics::CompressionMetrics;

/// Builds the messages of one stream.
pub(super) struct Packer {
    compressor: Compressor,
    is_eager: bool,
    /// Traffic between zones is often metered.
    crosses_zones: bool,
    /// `None` while the peer has not timed any messages. Earlier builds never do, so their link may be slow.
    load: Option<LinkLoad>,
    /// The observations since the last heartbeat.
    input_bytes: u64,
    arrived: Transfer,
}

impl Packer {
    /// Creates the packer of a stream whose receiver sent this handshake.
    pub(super) fn negotiate(own: Compression, peer: &Hello) -> Self {
        Self {
            compressor: Compressor::new(Encoding::Zstd, if peer.accepts_zstd { own } else { Compression::Off }),
            is_eager: own == Compression::Eager,
            crosses_zones: false,
            load: None,
            input_bytes: 0,
            arrived: Transfer::default(),
        }
    }

    /// Records a report of the receiver.
    pub(super) fn note_timed(&mut self, timed: TimedRequests) {
        self.load.get_or_insert(LinkLoad::IDLE);
        self.arrived = self.arrived.plus(Transfer::from_wire(timed));
    }

    /// Decides whether to compress until the next heartbeat. `elapsed` is the time since the last one.
    pub(super) fn review(&mut self, elapsed: Duration, is_backlogged: bool, crosses_zones: bool) {
        let (input_bytes, arrived) = (take(&mut self.input_bytes), take(&mut self.arrived));
        self.load = self.load.map(|load| load.next(Sample { elapsed, input_bytes, arrived, is_backlogged }));
        self.crosses_zones = crosses_zones;
    }

    /// Builds the message that carries `frames`.
    pub(super) async fn pack(&mut self, mut frames: Vec<Frame>, metrics: &CompressionMetrics) -> ExchangeRequest {
        let catalog: Vec<Frame> = frames.extract_if(.., |frame| frame.shard_id == SYSTEM_SHARD.0).collect();
        let mut message = ExchangeRequest { frames, ..ExchangeRequest::default() };
        let bytes = message.encoded_len();
        self.input_bytes += bytes as u64;
        let compressed = if self.is_eager || self.crosses_zones || self.load.is_none_or(LinkLoad::is_bottleneck) {
            self.compressor.compress_with(bytes, || message.encode_to_vec()).await
        } else {
            None
        };
        metrics.count(bytes, compressed.as_ref().map_or(bytes, Vec::len));
        if let Some(zstd) = compressed {
            message.frames.clear();
            message.compressed = Some(CompressedFrames { zstd: zstd.into(), bytes: bytes as u64 });
        }
        message.frames.extend(catalog);
        message
    }
}

/// Returns all frames of a message.
pub fn unpack(message: ExchangeRequest) -> Result<Vec<Frame>, String> {
    let mut frames = message.frames;
    if let Some(CompressedFrames { zstd, bytes }) = message.compressed {
        if bytes > TRANSPORT_MESSAGE_BYTES_MAX as u64 {
            return Err(format!("compressed frames expand to {bytes} bytes; at most {TRANSPORT_MESSAGE_BYTES_MAX}"));
        }
        let encoded = decompress_zstd(&zstd, bytes as usize).map_err(|e| format!("cannot decompress frames: {e}"))?;
        frames.extend(ExchangeRequest::decode(Bytes::from(encoded)).map_err(|e| e.to_string())?.frames);
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(shard_id: u64) -> Vec<Frame> {
        (0..20)
            .map(|request_id| Frame { shard_id, request_id, body: vec![7; 500].into(), ..Frame::default() })
            .collect()
    }

    async fn packed(frames: Vec<Frame>, own: Compression, accepts_zstd: bool) -> ExchangeRequest {
        let mut packer = Packer::negotiate(own, &Hello { accepts_zstd, ..Hello::default() });
        packer.pack(frames, &CompressionMetrics::default()).await
    }

    #[tokio::test]
    async fn auto_compresses_unless_the_link_is_known_to_be_fast_and_within_a_zone() {
        let (fast, slow) = (Some(1000), Some(1_000_000));
        for (own, duration_us, crosses_zones, expected) in [
            (Compression::Auto, fast, false, false),
            (Compression::Auto, fast, true, true),
            (Compression::Auto, slow, false, true),
            (Compression::Auto, None, false, true),
            (Compression::Eager, fast, false, true),
            (Compression::Off, slow, true, false),
        ] {
            let mut packer = Packer::negotiate(own, &Hello { accepts_zstd: true, ..Hello::default() });
            if let Some(duration_us) = duration_us {
                packer.note_timed(TimedRequests { bytes: 1 << 20, duration_us });
            }
            packer.review(Duration::from_secs(1), false, crosses_zones);
            let message = packer.pack(frames(2), &CompressionMetrics::default()).await;
            assert_eq!(message.compressed.is_some(), expected, "{own:?}, {duration_us:?}, {crosses_zones}");
        }
    }

    #[tokio::test]
    async fn frames_are_compressed_only_if_both_nodes_agree() {
        for (own, accepts, expected) in
            [(Compression::Auto, true, true), (Compression::Eager, false, false), (Compression::Off, true, false)]
        {
            let message = packed(frames(2), own, accepts).await;
            assert_eq!(message.compressed.is_some(), expected);
            assert_eq!(unpack(message).unwrap(), frames(2));
        }
    }

    #[tokio::test]
    async fn frames_of_the_catalog_stay_uncompressed() {
        let all = [frames(SYSTEM_SHARD.0), frames(2)].concat();
        let message = packed(all.clone(), Compression::Auto, true).await;
        assert_eq!(message.frames, frames(SYSTEM_SHARD.0));
        assert_eq!(unpack(message).unwrap(), all);
    }

    #[tokio::test]
    async fn a_false_size_and_damaged_data_are_refused() {
        let CompressedFrames { zstd, bytes } = packed(frames(2), Compression::Auto, true).await.compressed.unwrap();
        let refusal = |zstd, bytes| {
            let compressed = Some(CompressedFrames { zstd, bytes });
            unpack(ExchangeRequest { compressed, ..ExchangeRequest::default() }).unwrap_err()
        };
        for claimed in [TRANSPORT_MESSAGE_BYTES_MAX as u64 + 1, u64::MAX] {
            assert!(refusal(zstd.clone(), claimed).contains("at most"));
        }
        for claimed in [0, bytes - 1, bytes + 1] {
            assert!(refusal(zstd.clone(), claimed).contains("cannot decompress"));
        }
        assert!(refusal(zstd.slice(..zstd.len() - 1), bytes).contains("cannot decompress"));
    }
}
