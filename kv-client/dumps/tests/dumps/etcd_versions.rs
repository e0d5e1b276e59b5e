//! Files that etcd 3.5, 3.6 and 3.7 saved after `tests/files/etcd-history.sh`, compared with the output of `etcdctl get`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kv_dumps::etcd;
use serde_json::Value;

const NOW_MS: u64 = 1_800_000_000_000;

#[test]
fn snapshots_of_current_versions_match_the_listing_of_etcdctl() -> Result<()> {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files");
    let listing: Value = serde_json::from_slice(&std::fs::read(files.join("etcd-history.json"))?)?;
    let mut expected = BTreeMap::new();
    for entry in listing.get("kvs").and_then(Value::as_array).context("a list of keys")? {
        let bytes = |name: &str| STANDARD.decode(entry.get(name).and_then(Value::as_str).unwrap_or_default());
        // The id of each lease is its TTL in seconds.
        let expires_ms = entry.get("lease").and_then(Value::as_u64).map(|seconds| NOW_MS + 1000 * seconds);
        expected.insert(bytes("key")?, (bytes("value")?, expires_ms));
    }
    assert_eq!(expected.values().filter(|(_, expires_ms)| expires_ms.is_some()).count(), 2);

    for file in ["etcd-3.5.db", "etcd-3.6.db", "etcd-3.7.db", "etcd-3.6-member.db"] {
        let mut snapshot = etcd::open(&files.join(file))?.at(NOW_MS);
        let entries = snapshot.by_ref().collect::<Result<Vec<_>, _>>()?;
        assert_eq!(entries.len(), expected.len(), "{file}");
        let found = entries.iter().map(|entry| (entry.key.to_vec(), (entry.value.to_vec(), entry.expires_ms)));
        assert_eq!(found.collect::<BTreeMap<_, _>>(), expected, "{file}");
        assert_eq!(snapshot.summary().has_checksum, !file.contains("member"), "{file}");
        assert_eq!((snapshot.summary().lost_leases, snapshot.users()), (0, 2), "{file}");
        assert_eq!(Some(snapshot.revision()), listing.pointer("/header/revision").and_then(Value::as_i64), "{file}");
    }
    Ok(())
}

#[test]
fn neither_the_memory_limit_nor_rewinding_changes_the_entries() -> Result<()> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files/etcd-3.7.db");
    let expected = etcd::open(&file)?.at(NOW_MS).collect::<Result<Vec<_>, _>>()?;
    for bytes in [0, 200, 1000, usize::MAX] {
        let mut snapshot = etcd::open(&file)?.at(NOW_MS).key_memory(bytes);
        assert_eq!(snapshot.by_ref().take(10).count(), 10);
        for _ in 0..2 {
            snapshot.rewind();
            assert_eq!(snapshot.by_ref().collect::<Result<Vec<_>, _>>()?, expected, "{bytes} bytes");
        }
    }
    Ok(())
}
