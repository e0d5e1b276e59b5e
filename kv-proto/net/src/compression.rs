//! Adaptive compression of the messages of one stream.
//!
//! A message is compressed only if it is large and shrinks enough. Unless the previous attempt succeeded, a sample
//! decides that for a long message. After a failed attempt the stream skips an exponentially growing number of bytes,
//! so incompressible traffic costs almost nothing.
//!
//! Invariants: messages are compressed independently, and a stream holds no buffer between them.
//!
//! Not here: the formats (`codec`); gRPC's framing (`grpc`); negotiation (kv-raft, kv-node, kv-client).

pub mod grpc;
mod codec;

#[cfg(test)]
mod tests;

pub use self::codec::{Encoding, decompress_zstd};

/// Long enough to show the repetition between documents.
const SAMPLE_BYTES: usize = 8 << 10;

/// The most bytes that a stream skips between two attempts.
const BACKOFF_BYTES_MAX: usize = 8 << 20;

/// Which messages are worth compressing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// No message.
    Off,
    /// Messages from 4 KiB that shrink to half.
    #[default]
    Auto,
    /// Messages from 1 KiB that shrink to three quarters.
    Eager,
}

impl Compression {
    fn message_bytes_min(self) -> usize {
        match self {
            Self::Off => usize::MAX,
            Self::Auto => 4 << 10,
            Self::Eager => 1 << 10,
        }
    }

    fn is_worthwhile(self, input_bytes: usize, output_bytes: usize) -> bool {
        match self {
            Self::Off => false,
            Self::Auto => output_bytes <= input_bytes / 2,
            Self::Eager => output_bytes <= input_bytes / 4 * 3,
        }
    }
}

/// Decides which messages of one stream to compress, and compresses them.
#[derive(Debug)]
pub struct Compressor {
    encoding: Encoding,
    compression: Compression,
    /// Whether the previous attempt succeeded.
    is_compressible: bool,
    /// Doubles with each failed attempt, and halves with each successful one.
    backoff_bytes: usize,
    /// The bytes of large messages that remain to be skipped.
    skip_bytes: usize,
}

impl Compressor {
    /// Creates the compressor of a new stream.
    #[must_use]
    pub fn new(encoding: Encoding, compression: Compression) -> Self {
        Self { encoding, compression, is_compressible: false, backoff_bytes: 0, skip_bytes: 0 }
    }

    /// Compresses the next message, or returns `None` if it is to be sent as it is.
    pub async fn compress(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        self.compress_with(message.len(), || message).await
    }

    /// Like [`Self::compress`] for a message of length `bytes`, which is encoded only if it is not skipped.
    pub async fn compress_with<M: AsRef<[u8]>>(&mut self, bytes: usize, encode: impl FnOnce() -> M) -> Option<Vec<u8>> {
        if bytes < self.compression.message_bytes_min() {
            return None;
        }
        if bytes <= self.skip_bytes {
            self.skip_bytes -= bytes;
            return None;
        }
        let message = encode();
        let message: &[u8] = message.as_ref();
        let compressed = self.attempt(message).await;
        self.is_compressible = compressed.is_some();
        if self.is_compressible {
            self.backoff_bytes /= 2;
            self.skip_bytes = 0;
        } else {
            self.backoff_bytes = (2 * self.backoff_bytes).clamp(SAMPLE_BYTES, BACKOFF_BYTES_MAX);
            self.skip_bytes = self.backoff_bytes;
        }
        compressed
    }

    async fn attempt(&self, message: &[u8]) -> Option<Vec<u8>> {
        let middle = message.len() / 2;
        if !self.is_compressible
            && let Some(sample) = message.get(middle..middle + SAMPLE_BYTES)
        {
            self.shrink(sample).await?;
        }
        self.shrink(message).await
    }

    async fn shrink(&self, input: &[u8]) -> Option<Vec<u8>> {
        // An encoder's failure costs only the saving.
        let output = self.encoding.compress(input).await.ok()?;
        self.compression.is_worthwhile(input.len(), output.len()).then_some(output)
    }
}
