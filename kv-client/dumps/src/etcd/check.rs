//! Validates an etcd snapshot's two meta pages and its trailing SHA-256 checksum.
//!
//! A bbolt database starts with two meta pages, of which the one with the higher transaction id is current. bbolt has
//! no checksums for other pages. They are covered only by the checksum that `etcdctl snapshot save` appends.
//!
//! Not here: branch and leaf pages (pages).

use std::io::{Read, Seek, SeekFrom};

use aws_lc_rs::digest;
use bytes::Buf as _;

use crate::error::DumpError;
use crate::foreign;

/// The page header, with the page's number, type and length.
const PAGE_HEADER_BYTES: usize = 16;
/// The meta record, excluding its checksum.
const META_BYTES: usize = 56;
const MAGIC: u32 = 0xed0c_daed;
/// The only version of bolt's format that etcd ever used.
const VERSION: u32 = 2;
/// Bolt takes the page size of the machine.
const PAGE_BYTES: std::ops::RangeInclusive<u32> = 1 << 10..=1 << 16;
/// Page sizes are multiples of this, so the file's length reveals whether a checksum is appended.
const SECTOR_BYTES: u64 = 512;
const CHECKSUM_BYTES: u64 = 32;
/// Read size, large enough to keep a disk busy.
const CHUNK_BYTES: usize = 256 << 10;

/// The layout of a validated snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotLayout {
    pub(super) page_bytes: u64,
    /// The number of pages in use. Later pages are not part of the database.
    pub(super) pages: u64,
    /// The root page of the tree of bucket names.
    pub(super) root: u64,
    /// Whether there was a checksum to compare.
    pub(super) has_checksum: bool,
}

#[derive(Clone, Copy, Debug)]
struct MetaPage {
    page_bytes: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// Returns whether these first bytes of a file (20 are enough) indicate a bbolt database, such as an etcd snapshot.
#[must_use]
pub fn is_etcd(first_bytes: &[u8]) -> bool {
    first_bytes.get(PAGE_HEADER_BYTES..).is_some_and(|mut meta| meta.try_get_u32_le() == Ok(MAGIC))
}

/// Validates the snapshot. Reads all of it if it has a checksum.
pub(super) fn check<R: Read + Seek>(source: &mut R) -> Result<SnapshotLayout, DumpError> {
    let length = source.seek(SeekFrom::End(0))?;
    let Some(meta) = newest_meta(source)? else {
        let first_bytes = read_at(source, 0)?;
        return Err(match is_etcd(&first_bytes) {
            true if length < 2 * u64::from(*PAGE_BYTES.start()) => DumpError::CutShort,
            true => DumpError::Damaged { at: 0, what: "both meta pages are invalid" },
            false => foreign::why(&first_bytes, DumpError::NotEtcd),
        });
    };
    let page_bytes = u64::from(meta.page_bytes);
    if meta.pages.checked_mul(page_bytes).is_none_or(|end| end > length) {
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
    Ok(SnapshotLayout { page_bytes, pages: meta.pages, root: meta.root, has_checksum })
}

/// Returns the newest valid meta page. If the first is damaged, tries every page size to locate the second.
fn newest_meta<R: Read + Seek>(source: &mut R) -> Result<Option<MetaPage>, DumpError> {
    let first = parse_meta(&read_at(source, 0)?);
    let sizes = match first {
        Some(meta) => vec![meta.page_bytes],
        None => (PAGE_BYTES.start().ilog2()..=PAGE_BYTES.end().ilog2()).map(|bits| 1 << bits).collect(),
    };
    let mut newest = first;
    for size in sizes {
        let second = parse_meta(&read_at(source, size.into())?).filter(|meta| meta.page_bytes == size);
        newest = newest.into_iter().chain(second).max_by_key(|meta| meta.transaction);
    }
    Ok(newest)
}

/// Reads a meta page's bytes at an offset, or fewer at the end of the file.
fn read_at<R: Read + Seek>(source: &mut R, at: u64) -> Result<Vec<u8>, DumpError> {
    let mut bytes = Vec::new();
    source.seek(SeekFrom::Start(at))?;
    source.take((PAGE_HEADER_BYTES + META_BYTES + 8) as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn parse_meta(page: &[u8]) -> Option<MetaPage> {
    let (meta, mut checksum) = page.get(PAGE_HEADER_BYTES..)?.split_at_checked(META_BYTES)?;
    if checksum.try_get_u64_le().ok()? != fnv1a(meta) {
        return None;
    }
    let mut rest = meta;
    let magic = rest.try_get_u32_le().ok()?;
    let version = rest.try_get_u32_le().ok()?;
    let page_bytes = rest.try_get_u32_le().ok()?;
    let _flags = rest.try_get_u32_le().ok()?;
    let root = rest.try_get_u64_le().ok()?;
    let _sequence = rest.try_get_u64_le().ok()?;
    let _free_pages = rest.try_get_u64_le().ok()?;
    let pages = rest.try_get_u64_le().ok()?;
    let transaction = rest.try_get_u64_le().ok()?;
    let is_known = magic == MAGIC && version == VERSION;
    let is_sound = is_known && page_bytes.is_power_of_two() && PAGE_BYTES.contains(&page_bytes);
    is_sound.then_some(MetaPage { page_bytes, root, pages, transaction })
}

/// Returns the 64-bit FNV-1a hash, bbolt's checksum for meta pages.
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
