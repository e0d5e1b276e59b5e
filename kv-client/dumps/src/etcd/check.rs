//! Whether a file is a whole snapshot: its two heads and the checksum behind it.
//!
//! A bolt database begins with two pages that each describe all of it; the one of the later transaction counts. What
//! follows them is not sealed by bolt, only by the checksum that `etcdctl snapshot save` puts behind the last page.
//!
//! Not here: the other pages (pages).

use std::io::{Read, Seek, SeekFrom};

use aws_lc_rs::digest;
use bytes::Buf as _;

use crate::error::DumpError;
use crate::foreign;

/// Before the description in a page: the number of the page, what it is, and how many pages long.
const PAGE_HEADER_BYTES: usize = 16;
/// The description, without its own checksum.
const HEAD_BYTES: usize = 56;
const MAGIC: u32 = 0xed0c_daed;
/// The only version of bolt's format that etcd ever used.
const VERSION: u32 = 2;
/// Bolt takes the page size of the machine.
const PAGE_BYTES: std::ops::RangeInclusive<u32> = 1 << 10..=1 << 16;
/// Pages are multiples of this, so a checksum shows in the length of the file.
const SECTOR_BYTES: u64 = 512;
const CHECKSUM_BYTES: u64 = 32;
/// How much is read at once: enough to keep a disk busy.
const CHUNK_BYTES: usize = 256 << 10;

/// What is known of a snapshot before its pages are read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checked {
    pub(super) page_bytes: u64,
    /// How many pages are in use; those behind are none of the database.
    pub(super) pages: u64,
    /// The page that the names of the buckets begin at.
    pub(super) root: u64,
    /// Whether there was a checksum to compare.
    pub(super) has_checksum: bool,
}

#[derive(Clone, Copy, Debug)]
struct Head {
    page_bytes: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// Whether a file that begins with these bytes (20 are enough) is a snapshot of etcd, or at least a database of bolt.
#[must_use]
pub fn is_etcd(first_bytes: &[u8]) -> bool {
    first_bytes.get(PAGE_HEADER_BYTES..).is_some_and(|mut head| head.try_get_u32_le() == Ok(MAGIC))
}

/// Reads the whole source, if it has a checksum.
pub(super) fn check<R: Read + Seek>(source: &mut R) -> Result<Checked, DumpError> {
    let length = source.seek(SeekFrom::End(0))?;
    let Some(head) = newest_head(source)? else {
        let first_bytes = read_at(source, 0)?;
        return Err(match is_etcd(&first_bytes) {
            true if length < 2 * u64::from(*PAGE_BYTES.start()) => DumpError::CutShort,
            true => DumpError::Damaged { at: 0, what: "neither description of the database is whole" },
            false => foreign::why(&first_bytes, DumpError::NotEtcd),
        });
    };
    let page_bytes = u64::from(head.page_bytes);
    if head.pages.checked_mul(page_bytes).is_none_or(|end| end > length) {
        return Err(DumpError::CutShort);
    }
    let has_checksum = match length % SECTOR_BYTES {
        0 => false,
        CHECKSUM_BYTES => true,
        _ => return Err(DumpError::CutShort),
    };
    if has_checksum {
        compare_checksum(source, length - CHECKSUM_BYTES)?;
    }
    Ok(Checked { page_bytes, pages: head.pages, root: head.root, has_checksum })
}

/// The second head is one page behind the first; if the first is damaged, pages of every size are tried.
fn newest_head<R: Read + Seek>(source: &mut R) -> Result<Option<Head>, DumpError> {
    let first = parse_head(&read_at(source, 0)?);
    let sizes = match first {
        Some(head) => vec![head.page_bytes],
        None => (PAGE_BYTES.start().ilog2()..=PAGE_BYTES.end().ilog2()).map(|bits| 1 << bits).collect(),
    };
    let mut newest = first;
    for size in sizes {
        let second = parse_head(&read_at(source, size.into())?).filter(|head| head.page_bytes == size);
        newest = newest.into_iter().chain(second).max_by_key(|head| head.transaction);
    }
    Ok(newest)
}

/// As much as a head needs, or less at the end of the file.
fn read_at<R: Read + Seek>(source: &mut R, at: u64) -> Result<Vec<u8>, DumpError> {
    let mut bytes = Vec::new();
    source.seek(SeekFrom::Start(at))?;
    source.take((PAGE_HEADER_BYTES + HEAD_BYTES + 8) as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn parse_head(page: &[u8]) -> Option<Head> {
    let (head, mut checksum) = page.get(PAGE_HEADER_BYTES..)?.split_at_checked(HEAD_BYTES)?;
    if checksum.try_get_u64_le().ok()? != fnv1a(head) {
        return None;
    }
    let mut rest = head;
    let (magic, version) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    let (page_bytes, _flags) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    let (root, _sequence) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
    let _free_pages = rest.try_get_u64_le().ok()?;
    let (pages, transaction) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
    let is_known = magic == MAGIC && version == VERSION;
    let is_sound = is_known && page_bytes.is_power_of_two() && PAGE_BYTES.contains(&page_bytes);
    is_sound.then_some(Head { page_bytes, root, pages, transaction })
}

/// The 64-bit FNV-1a hash, which bolt seals its heads with.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

fn compare_checksum<R: Read + Seek>(source: &mut R, end: u64) -> Result<(), DumpError> {
    source.rewind()?;
    let mut sha256 = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut covered = source.by_ref().take(end);
    loop {
        let count = covered.read(&mut chunk)?;
        let Some(read @ [_, ..]) = chunk.get(..count) else { break };
        sha256.update(read);
    }
    let mut stored = [0; CHECKSUM_BYTES as usize];
    source.read_exact(&mut stored)?;
    if sha256.finish().as_ref() == stored { Ok(()) } else { Err(DumpError::Checksum) }
}
