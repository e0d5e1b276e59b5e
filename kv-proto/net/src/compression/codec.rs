//! The zstd and gzip formats.
//!
//! Input is compressed in independent blocks, between which other tasks run. No state outlives a block, so one encoder
//! per thread serves any number of streams. A block is a zstd frame, or a flushed part of one gzip member.
//!
//! Not here: requests of other gRPC libraries, whose size is unknown in advance (kv-node, `listen::decompress`).

use std::cell::RefCell;
use std::io;

use flate2::{Compress, Crc, FlushCompress};
use zstd::zstd_safe::{CCtx, DCtx, compress_bound, get_error_name};

/// Takes about a millisecond to compress.
const BLOCK_BYTES: usize = 128 << 10;

/// The fastest level with entropy coding, without which JSON barely halves.
const ZSTD_LEVEL: i32 = 1;

/// Deflate without a name, a time or an operating system (RFC 1952).
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty block that is marked as the last (RFC 1951).
const DEFLATE_END: [u8; 2] = [3, 0];

thread_local! {
    static ZSTD_ENCODER: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static ZSTD_DECODER: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    static DEFLATE_ENCODER: RefCell<Compress> = RefCell::new(Compress::new(flate2::Compression::fast(), false));
}

/// A compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Available in every language.
    Gzip,
    /// Faster and smaller.
    Zstd,
}

impl Encoding {
    /// The format with this name in a header.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<Self> {
        [Self::Gzip, Self::Zstd].into_iter().find(|encoding| encoding.name().as_bytes() == name)
    }

    /// The format's name in headers.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }

    pub(super) async fn compress(self, input: &[u8]) -> io::Result<Vec<u8>> {
        let mut output = Vec::new();
        match self {
            Self::Zstd => append_blocks(input, zstd_block, &mut output).await?,
            Self::Gzip => {
                output.extend(GZIP_HEADER);
                append_blocks(input, deflate_block, &mut output).await?;
                let mut crc = Crc::new();
                crc.update(input);
                output.extend(DEFLATE_END);
                output.extend(crc.sum().to_le_bytes());
                output.extend(crc.amount().to_le_bytes());
            }
        }
        // Memory budgets count lengths.
        output.shrink_to_fit();
        Ok(output)
    }
}

async fn append_blocks(input: &[u8], encode: fn(&[u8]) -> io::Result<Vec<u8>>, output: &mut Vec<u8>) -> io::Result<()> {
    for (index, block) in input.chunks(BLOCK_BYTES).enumerate() {
        if index > 0 {
            tokio::task::yield_now().await;
        }
        output.append(&mut encode(block)?);
    }
    Ok(())
}

fn zstd_block(block: &[u8]) -> io::Result<Vec<u8>> {
    let mut output = Vec::with_capacity(compress_bound(block.len()));
    ZSTD_ENCODER.with_borrow_mut(|encoder| encoder.compress(&mut output, block, ZSTD_LEVEL)).map_err(zstd_error)?;
    Ok(output)
}

fn deflate_block(block: &[u8]) -> io::Result<Vec<u8>> {
    DEFLATE_ENCODER.with_borrow_mut(|encoder| {
        // More than any block expands to.
        let mut output = Vec::with_capacity(2 * block.len() + 1024);
        encoder.reset();
        encoder.compress_vec(block, &mut output, FlushCompress::Sync)?;
        if encoder.total_in() != block.len() as u64 || output.len() == output.capacity() {
            return Err(io::Error::other("the deflate encoder did not finish a block"));
        }
        Ok(output)
    })
}

/// Decompresses a message of length `bytes`. It allocates no more than that, whatever the input's headers claim.
///
/// # Errors
/// If the input is damaged or expands to another length.
pub fn decompress_zstd(input: &[u8], bytes: usize) -> io::Result<Vec<u8>> {
    let mut output = Vec::with_capacity(bytes);
    let length = ZSTD_DECODER.with_borrow_mut(|decoder| decoder.decompress(&mut output, input)).map_err(zstd_error)?;
    if length != bytes {
        return Err(io::Error::other(format!("the data expands to {length} bytes instead of {bytes}")));
    }
    Ok(output)
}

fn zstd_error(code: usize) -> io::Error {
    io::Error::other(get_error_name(code))
}
