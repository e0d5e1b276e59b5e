//! RDB files of Redis and Valkey, and snapshots of etcd. The seeds are files of real servers.

use std::io::Cursor;

use kv_dumps::{DumpError, Entry, etcd, redis};

use crate::database::NOW_MS;
use crate::support::Seeds;
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "dumps",
    parsers: &[Parser { check: rdb, seeds: rdb_seeds }, Parser { check: etcd_snapshot, seeds: etcd_seeds }],
    words: "REDIS0004 REDIS0015 VALKEY082",
};

macro_rules! recorded {
    ($name:literal) => {
        include_bytes!(concat!("../../../../kv-client/dumps/tests/files/", $name))
    };
}

pub(super) const REDIS_FILES: [&[u8]; 3] =
    [recorded!("redis-6.2.rdb"), recorded!("redis-8.8.rdb"), recorded!("valkey-9.1.rdb")];
/// A member's database, which has no checksum.
const ETCD_FILE: &[u8] = recorded!("etcd-3.6-member.db");
const ETCD_BLOCK_BYTES: usize = 512;
/// Zeros in place of an RDB file's checksum turn its verification off.
const NO_CHECKSUM: [u8; 8] = [0; 8];

/// A reader yields nothing after its end or an error.
fn drain(mut reader: impl Iterator<Item = Result<Entry, DumpError>>) -> Option<()> {
    let result = reader.try_for_each(|entry| entry.map(drop));
    assert!(reader.next().is_none());
    result.ok()
}

fn rdb(input: &[u8]) -> Option<()> {
    let file = [input, &NO_CHECKSUM].concat();
    let open = || Some(redis::Reader::new(Cursor::new(&file)).ok()?.at(NOW_MS));
    let mut typed = open()?;
    while let Ok(Some(_)) = typed.next_key() {}
    drain(open()?)
}

fn rdb_seeds() -> Seeds {
    REDIS_FILES.map(|file| file[..file.len() - NO_CHECKSUM.len()].to_vec()).into()
}

/// The input is the number of a block, and bytes that overwrite the file from there.
fn etcd_snapshot(input: &[u8]) -> Option<()> {
    let (block, bytes) = input.split_first()?;
    let mut file = ETCD_FILE.to_vec();
    file.get_mut(usize::from(*block) * ETCD_BLOCK_BYTES..)?.get_mut(..bytes.len())?.copy_from_slice(bytes);
    drain(etcd::Reader::new(Cursor::new(file)).ok()?.at(NOW_MS))
}

fn etcd_seeds() -> Seeds {
    let used = (0..).zip(ETCD_FILE.chunks(ETCD_BLOCK_BYTES)).filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0));
    used.map(|(block, bytes)| [&[block], bytes].concat()).collect()
}
