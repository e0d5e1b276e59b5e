//! Validates an RDB file's header, format version and trailing CRC-64 checksum.
//!
//! Not here: the contents (records, value).

use std::io::{Read, Seek, SeekFrom};

use crc::{CRC_64_REDIS, Crc, Table};

use crate::error::DumpError;
use crate::foreign;

pub(super) static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
const CHECKSUM_BYTES: u64 = 8;
/// The name of the format and its version.
const HEADER_BYTES: usize = 9;
/// Read size, large enough to keep a disk busy.
const CHUNK_BYTES: usize = 256 << 10;
/// Every dump ends with this record, before the checksum.
pub(super) const END: u8 = 255;

/// Versions before this one have no checksum.
const CHECKSUM_SINCE: u32 = 5;
/// The format version of Redis 8.10.
pub(super) const REDIS_NEWEST: u32 = 15;
/// The format version of Valkey 10.
pub(super) const VALKEY_NEWEST: u32 = 82;

/// The RDB dialect. Redis and Valkey use some type numbers for different types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Redis,
    Valkey,
}

/// The layout of a validated dump.
#[derive(Clone, Copy, Debug)]
pub(super) struct DumpLayout {
    pub(super) family: Family,
    /// The byte offset at which the records end.
    pub(super) end: u64,
    /// Whether there was a checksum to compare.
    pub(super) has_checksum: bool,
}

/// Returns whether these first bytes of a file (9 are enough) indicate a Redis or Valkey dump.
#[must_use]
pub fn is_redis(first_bytes: &[u8]) -> bool {
    family_and_version(first_bytes).is_some()
}

fn family_and_version(first_bytes: &[u8]) -> Option<(Family, u32)> {
    let header = first_bytes.get(..HEADER_BYTES)?;
    let (family, digits) = match header.strip_prefix(b"REDIS") {
        Some(digits) => (Family::Redis, digits),
        None => (Family::Valkey, header.strip_prefix(b"VALKEY")?),
    };
    let digits =
        std::str::from_utf8(digits).ok().filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()))?;
    Some((family, digits.parse().ok()?))
}

/// Validates the whole source, and leaves it positioned after the header.
pub(super) fn check<R: Read + Seek>(source: &mut R) -> Result<DumpLayout, DumpError> {
    let length = source.seek(SeekFrom::End(0))?;
    source.rewind()?;
    let mut first_bytes = Vec::new();
    source.by_ref().take(64).read_to_end(&mut first_bytes)?;
    let Some((family, found)) = family_and_version(&first_bytes) else {
        return Err(foreign::why(&first_bytes, DumpError::NotRedis));
    };
    let known = if family == Family::Redis { REDIS_NEWEST } else { VALKEY_NEWEST };
    if found > known {
        return Err(DumpError::Newer { found, known });
    }

    source.rewind()?;
    let checked = if found < CHECKSUM_SINCE {
        DumpLayout { family, end: length, has_checksum: false }
    } else {
        let end = length.checked_sub(CHECKSUM_BYTES).ok_or(DumpError::CutShort)?;
        DumpLayout { family, end, has_checksum: compare_checksum(source, end)? }
    };
    source.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
    Ok(checked)
}

/// Verifies the checksum. Returns false if it is zero, which means that checksums were disabled.
fn compare_checksum<R: Read>(source: &mut R, end: u64) -> Result<bool, DumpError> {
    let mut digest = CRC64.digest();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut covered = source.by_ref().take(end);
    let mut last_covered = 0;
    loop {
        let count = covered.read(&mut chunk)?;
        let Some(read @ [.., last]) = chunk.get(..count) else { break };
        digest.update(read);
        last_covered = *last;
    }
    let mut stored = [0; CHECKSUM_BYTES as usize];
    source.read_exact(&mut stored)?;
    match u64::from_le_bytes(stored) {
        0 => Ok(false),
        checksum if checksum == digest.finalize() => Ok(true),
        // An AOF ends with a RESP command, and therefore with CRLF.
        _ if stored.ends_with(b"\r\n") => Err(DumpError::AppendOnly),
        _ if last_covered != END => Err(DumpError::CutShort),
        _ => Err(DumpError::Checksum),
    }
}
