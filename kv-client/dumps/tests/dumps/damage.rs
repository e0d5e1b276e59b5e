//! Files that are not as they were saved: each is an error that says what to do, or reads as if it were whole.

use std::io::{Cursor, Read, Seek};
use std::path::Path;

use anyhow::Result;
use kv_dumps::{DumpError, Entry, etcd, redis};

const REDIS: [&str; 3] = ["redis-6.2.rdb", "redis-7.0.rdb", "redis-8.2.rdb"];
/// In larger files not every zero is changed.
const LARGE: usize = 10_000;
const NOW_MS: u64 = 1_800_000_000_000;

fn file(name: &str) -> Result<Vec<u8>> {
    Ok(std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files").join(name))?)
}

fn read_redis(source: impl Read + Seek) -> Result<Vec<Entry>, DumpError> {
    redis::Reader::new(source)?.at(NOW_MS).collect()
}

fn read_etcd(source: impl Read + Seek) -> Result<Vec<Entry>, DumpError> {
    etcd::Reader::new(source)?.at(NOW_MS).collect()
}

/// Whether a file is damaged at this offset. In a large file the gate tries one offset in 13, chosen by the seed.
fn is_tried(file: &[u8]) -> impl Fn(usize) -> bool + use<> {
    let stride = if file.len() > LARGE { kv_tier::choose(13, 1) } else { 1 };
    let remainder = kv_tier::seed() % stride;
    move |at| at as u64 % stride == remainder
}

/// Files that differ from this one in one byte, for each byte that is tried.
fn with_one_byte_changed(file: &[u8], mut judge: impl FnMut(usize, &[u8])) {
    let mut changed = file.to_vec();
    let is_tried = is_tried(file);
    for (at, original) in file.iter().enumerate().filter(|(at, _)| is_tried(*at)) {
        // Pages of bolt are mostly empty, and each of these zeros would take as long as a byte that means something.
        if *original == 0 && file.len() > LARGE && at % 64 != 0 {
            continue;
        }
        for change in [1 << (at % 8), 0xff] {
            changed.splice(at..=at, [original ^ change]);
            judge(at, &changed);
        }
        changed.splice(at..=at, [*original]);
    }
}

#[test]
fn a_redis_dump_truncated_anywhere_is_refused() -> Result<()> {
    for name in REDIS {
        let whole = file(name)?;
        for length in 0..whole.len() {
            let error = read_redis(Cursor::new(&whole[..length])).expect_err("a part is no dump");
            let is_told =
                matches!(error, DumpError::Empty | DumpError::NotRedis | DumpError::CutShort | DumpError::Checksum);
            assert!(is_told, "{name} cut at {length}: {error:?}");
        }
    }
    Ok(())
}

#[test]
fn a_redis_dump_with_a_changed_byte_is_refused() -> Result<()> {
    for name in REDIS {
        with_one_byte_changed(&file(name)?, |at, changed| {
            assert!(read_redis(Cursor::new(changed)).is_err(), "{name} changed at {at}");
        });
    }
    Ok(())
}

/// With `rdbchecksum no`. Wrong entries cannot be told then, but nothing worse happens.
#[test]
fn reading_a_corrupt_redis_dump_without_a_checksum_terminates() -> Result<()> {
    for name in REDIS {
        let mut unchecked = file(name)?;
        let whole = read_redis(Cursor::new(&unchecked))?;
        let end = unchecked.len() - 8;
        unchecked[end..].fill(0);
        assert_eq!(read_redis(Cursor::new(&unchecked))?, whole);
        with_one_byte_changed(&unchecked, |_, changed| drop(read_redis(Cursor::new(changed))));
    }
    Ok(())
}

#[test]
fn an_etcd_snapshot_truncated_anywhere_is_refused() -> Result<()> {
    let whole = file("etcd-3.4.db")?;
    let without_checksum = whole.len() - 32;
    let is_tried = is_tried(&whole);
    for length in (0..whole.len()).filter(|length| *length != without_checksum && is_tried(*length)) {
        let error = read_etcd(Cursor::new(&whole[..length])).expect_err("a part is no snapshot");
        let is_told = matches!(error, DumpError::Empty | DumpError::NotEtcd | DumpError::CutShort);
        assert!(is_told, "cut at {length}: {error:?}");
    }
    Ok(())
}

#[test]
fn an_etcd_snapshot_with_a_changed_byte_is_refused() -> Result<()> {
    with_one_byte_changed(&file("etcd-3.4.db")?, |at, changed| {
        assert!(read_etcd(Cursor::new(changed)).is_err(), "changed at {at}");
    });
    Ok(())
}

/// A copied `member/snap/db`. Wrong entries cannot be told then, but nothing worse happens.
#[test]
fn reading_a_corrupt_etcd_database_without_a_checksum_terminates() -> Result<()> {
    let mut unchecked = file("etcd-3.4.db")?;
    unchecked.truncate(unchecked.len() - 32);
    with_one_byte_changed(&unchecked, |_, changed| drop(read_etcd(Cursor::new(changed))));
    Ok(())
}

#[test]
fn a_foreign_file_is_refused_with_a_remedy() -> Result<()> {
    let text = |bytes: &[u8]| {
        let redis = read_redis(Cursor::new(bytes)).expect_err("no dump").to_string();
        let etcd = read_etcd(Cursor::new(bytes)).expect_err("no snapshot").to_string();
        (redis, etcd)
    };
    for (bytes, part) in [
        (&b""[..], "is empty"),
        (b"\x1f\x8b\x08\0", "compressed by gzip: unpack it first"),
        (b"Salted__12345678", "encrypted by openssl: decrypt it first"),
    ] {
        let (redis, etcd) = text(bytes);
        assert!(redis.contains(part) && etcd.contains(part), "{redis}; {etcd}");
    }
    let (redis, etcd) = text(b"key,value\n");
    assert!(redis.contains("redis-cli --rdb FILE") && etcd.contains("etcdctl snapshot save FILE"));

    let mut newer = file("redis-8.2.rdb")?;
    newer[5..9].copy_from_slice(b"0099");
    assert!(matches!(read_redis(Cursor::new(newer)), Err(DumpError::Newer { found: 99, .. })));

    let mut append_only = file("redis-8.2.rdb")?;
    append_only.extend(b"*1\r\n$4\r\nPING\r\n");
    assert!(matches!(read_redis(Cursor::new(append_only)), Err(DumpError::AppendOnly)));
    Ok(())
}
