//! Snapshots that etcd saved after the commands in `tests/files/etcd.sh`.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::{Path, PathBuf};

use anyhow::Result;
use kv_dumps::{Entry, etcd, is_etcd, is_redis};

const NOW_MS: u64 = 1_800_000_000_000;

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files").join(file)
}

/// What the commands left.
fn expected() -> BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)> {
    let long = "x".repeat(5000);
    let few: [(&[u8], &[u8], Option<u64>); 7] = [
        (b"text", b"hello, world", None),
        (b"again", b"second", None),
        (b"empty", b"", None),
        (b"\xff\x01", b"\xfe", None),
        (b"long", long.as_bytes(), None),
        (b"leased", b"value", Some(NOW_MS + 3_600_000)),
        (b"many/100", b"value 100, as long as it takes to fill more than a page", None),
    ];
    let mut entries: BTreeMap<_, _> =
        few.into_iter().map(|(key, value, expires_ms)| (key.to_vec(), (value.to_vec(), expires_ms))).collect();
    for number in 101..180 {
        let value = format!("value {number}, as long as it takes to fill more than a page");
        entries.insert(format!("many/{number}").into(), (value.into(), None));
    }
    entries
}

fn by_key(entries: Vec<Entry>) -> BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)> {
    entries.into_iter().map(|entry| (entry.key.to_vec(), (entry.value.to_vec(), entry.expires_ms))).collect()
}

#[test]
fn the_newest_revision_of_each_key_counts() -> Result<()> {
    let mut snapshot = etcd::open(&path("etcd-3.4.db"))?.at(NOW_MS);
    let entries = snapshot.by_ref().collect::<Result<Vec<_>, _>>()?;
    assert_eq!(entries.first().map(|entry| &entry.key[..]), Some(&b"many/179"[..]), "the latest changed comes first");
    assert_eq!(entries.len(), expected().len(), "no key comes twice");
    assert_eq!(by_key(entries), expected());
    assert!(snapshot.summary().has_checksum);
    assert!(snapshot.summary().left_out().is_empty());
    Ok(())
}

#[test]
fn a_copied_database_has_no_checksum_but_the_same_keys() -> Result<()> {
    let mut file = std::fs::read(path("etcd-3.4.db"))?;
    file.truncate(file.len() - 32);
    let mut database = etcd::Reader::new(Cursor::new(file))?.at(NOW_MS);
    assert!(!database.summary().has_checksum);
    assert_eq!(by_key(database.by_ref().collect::<Result<Vec<_>, _>>()?), expected());
    Ok(())
}

#[test]
fn a_snapshot_is_recognised_by_its_first_bytes() -> Result<()> {
    let file = std::fs::read(path("etcd-3.4.db"))?;
    assert!(is_etcd(&file[..20]) && !is_redis(&file[..20]));
    assert!(!is_etcd(&file[..19]));
    assert!(!is_etcd(b"REDIS0011 and more than twenty bytes"));
    Ok(())
}
