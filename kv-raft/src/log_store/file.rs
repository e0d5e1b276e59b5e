//! The bytes of one Raft log segment, on disk or in memory.
//!
//! A file in memory is sparse. It has the offsets of a file on disk, but does not store the zeros that pad a record.
//!
//! Not here: creating and deleting files (`directory`).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::{Bytes, BytesMut};
use parking_lot::RwLock;

/// The unit in which a file in memory drops padding.
const ZEROS: [u8; 32] = [0; 32];

/// An open segment file.
#[derive(Debug)]
pub(super) enum LogFile {
    Disk(File),
    Memory(RwLock<SparseFile>),
}

impl LogFile {
    /// Reads `bytes` at `offset`. The result is shorter only at the end of the file.
    pub(super) fn read(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
        match self {
            Self::Disk(file) => read_from_disk(file, offset, bytes),
            Self::Memory(file) => Ok(file.read().read(offset as usize, bytes)),
        }
    }

    /// Writes whole blocks. A file in memory accepts them only at its end.
    pub(super) fn write(&self, blocks: &[u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Disk(file) => file.write_all_at(blocks, offset),
            Self::Memory(file) => file.write().append(blocks, offset as usize),
        }
    }

    /// Makes all writes to a disk durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        match self {
            Self::Disk(file) => file.sync_data(),
            Self::Memory(_) => Ok(()),
        }
    }
}

fn read_from_disk(file: &File, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let mut out = BytesMut::zeroed(bytes);
    let mut read = 0;
    while let Some(rest) = out.get_mut(read..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, offset + read as u64) {
            Ok(0) => break,
            Ok(more) => read += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    out.truncate(read);
    Ok(out.freeze())
}

/// An append-only file in memory.
#[derive(Debug, Default)]
pub(super) struct SparseFile {
    /// The offset of each write and its bytes without trailing zeros, in order.
    writes: Vec<(usize, Box<[u8]>)>,
    length: usize,
}

impl SparseFile {
    fn append(&mut self, blocks: &[u8], offset: usize) -> io::Result<()> {
        if offset != self.length {
            return Err(io::Error::other("a log file in memory is append-only"));
        }
        let mut stored = blocks;
        while let Some(shorter) = stored.strip_suffix(&ZEROS) {
            stored = shorter;
        }
        self.writes.push((offset, stored.into()));
        self.length += blocks.len();
        Ok(())
    }

    fn read(&self, offset: usize, bytes: usize) -> Bytes {
        let end = offset.saturating_add(bytes).min(self.length).max(offset);
        let mut out = BytesMut::with_capacity(end - offset);
        let first = self.writes.partition_point(|(at, stored)| at + stored.len() <= offset);
        for (at, stored) in self.writes.iter().skip(first).take_while(|(at, _)| *at < end) {
            out.resize(at.saturating_sub(offset), 0);
            let wanted = offset.saturating_sub(*at)..stored.len().min(end - at);
            out.extend_from_slice(stored.get(wanted).unwrap_or_default());
        }
        out.resize(end - offset, 0);
        out.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_in_memory_reads_like_a_file_on_disk_and_stores_no_padding() {
        let disk = LogFile::Disk(tempfile::tempfile().unwrap());
        let mut memory = SparseFile::default();
        for (block, bytes) in [100, 0, 4096, 1].into_iter().enumerate() {
            let mut written: Vec<u8> = (1..=255).cycle().take(bytes).collect();
            written.resize(4096, 0);
            disk.write(&written, block as u64 * 4096).unwrap();
            memory.append(&written, block * 4096).unwrap();
        }
        for offset in [0, 50, 128, 4095, 4096, 8192, 9000, 12_288, 16_384, 20_000] {
            for bytes in [0, 1, 100, 4096, 9000, 65_536] {
                assert_eq!(memory.read(offset, bytes), disk.read(offset as u64, bytes).unwrap(), "{bytes} at {offset}");
            }
        }
        assert_eq!(memory.writes.iter().map(|(_, stored)| stored.len()).collect::<Vec<_>>(), [128, 0, 4096, 32]);
        assert!(memory.append(&[1; 4096], 0).is_err());
    }
}
