//! Snapshots of etcd: one that is changed in any places is entries or an error, and nothing follows an error.

#![no_main]

use std::io::Cursor;

use kv_dumps::etcd::Reader;
use libfuzzer_sys::fuzz_target;

/// Saved by a real etcd: pages that lead to others would take long to guess.
const SNAPSHOT: &[u8] = include_bytes!("../../../../kv-client/dumps/tests/files/etcd-3.4.db");
const CHECKSUM_BYTES: usize = 32;

fuzz_target!(|changes: Vec<(u16, Vec<u8>)>| {
    let mut database = SNAPSHOT[..SNAPSHOT.len() - CHECKSUM_BYTES].to_vec();
    for (at, bytes) in changes {
        let changed = database.iter_mut().skip(at.into());
        changed.zip(bytes).for_each(|(old, new)| *old = new);
    }
    if let Ok(mut reader) = Reader::new(Cursor::new(database)) {
        let _ = reader.by_ref().last();
        assert!(reader.next().is_none());
    }
});
