//! An etcd snapshot imports into an unused etcd keyspace, with its leases and with higher revisions.
//!
//! Not here: snapshots of a running etcd, a killed import, and Kubernetes (`tests/etcd/test_migration.py`).

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kv_backup::etcd_import::{Fingerprint, Import, LeaseTtls, Source};
use kv_client::latest::admin::UpdateKeyspaceRequest;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_tests::cluster::Cluster;
use kv_tests::source_tree::workspace;
use kv_workloads::etcd::{pb, revision_of};
use serde_json::Value;

use super::support::{
    LEASE, STORE, await_closed, check_lease_written_last, compacted_for, connect, create, deletion, one_node, prints,
    range, run,
};

fn recorded(name: &str) -> PathBuf {
    workspace().join("kv-client/dumps/tests/files").join(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_etcd_snapshot_has_its_keys_leases_and_higher_revisions() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let file = tempfile::NamedTempFile::new()?;
    let path = file.path().display();
    // The state after an import that was interrupted at its start.
    let close = UpdateKeyspaceRequest { name: STORE.to_owned(), is_restoring: Some(true), ..Default::default() };
    cluster.client().await?.admin().latest().update_keyspace(close).await?;
    await_closed(&etcd, "unfinished").await?;
    fs::copy(recorded("etcd-3.7.db"), file.path())?;
    run(&cluster, &format!("-k store import {path}"), 0).await?;

    let original: Value = serde_json::from_slice(&fs::read(recorded("etcd-history.json"))?)?;
    let seen = original["header"]["revision"].as_i64().context("no revision")?;
    let mut expected = BTreeMap::new();
    for kv in original["kvs"].as_array().context("no keys")? {
        let bytes = |name: &str| STANDARD.decode(kv[name].as_str().unwrap_or_default());
        // The id of each lease is its TTL.
        let numbers = ["lease", "create_revision", "version"].map(|name| kv[name].as_i64());
        expected.insert(bytes("key")?, (bytes("value")?, numbers));
    }
    let etcd = connect(&cluster, 1).await?;
    let all = etcd.call(pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }).await?;
    let revision = revision_of(all.header);
    let mut found = BTreeMap::new();
    for kv in all.kvs {
        let ttl = match kv.lease {
            0 => None,
            id => Some(etcd.call(pb::LeaseTimeToLiveRequest { id, keys: false }).await?.granted_ttl),
        };
        ensure!(kv.mod_revision > seen && ttl.unwrap_or(0) == kv.lease, "{kv:?}");
        found.insert(kv.key.to_vec(), (kv.value.to_vec(), [ttl, Some(kv.create_revision), Some(kv.version)]));
    }
    ensure!(found == expected);
    ensure!(compacted_for(&etcd, seen + 1).await? == revision);

    let id = etcd.get("leased/hour").await?.context("the key is missing")?.lease;
    check_lease_written_last(&cluster, id, "leased/hour").await?;
    prints(&cluster, "-k store ttl leased/hour", 0, &format!("unless lease {id:016x} is renewed")).await?;
    etcd.call(pb::LeaseRevokeRequest { id }).await?;
    ensure!(etcd.get("leased/hour").await?.is_none());
    let revisions = format!("revision: {}\ncompacted revision: {revision}", revision + 1);
    prints(&cluster, "keyspace describe store", 0, &revisions).await?;
    prints(&cluster, &format!("-k store import {path}"), 1, "is not empty").await?;

    // The second keyspace has the name of a deleted one, so it starts at a raised revision.
    let name = "other";
    for version in ["3.4", "3.6-member"] {
        fs::copy(recorded(&format!("etcd-{version}.db")), file.path())?;
        run(&cluster, &format!("keyspace create {name} --etcd"), 0).await?;
        prints(&cluster, &format!("-k {name} import {path} --prefix old/"), 0, "serves etcd clients").await?;
        run(&cluster, &format!("-k {name} get old/empty"), 0).await?;
        run(&cluster, &format!("keyspace delete {name} --yes"), 0).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_another_has_overtaken_does_not_close_the_live_store() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let client = cluster.client().await?;
    let admin = client.admin().latest();
    let inspect = || {
        let source = Source {
            command: String::new(),
            revision: 1,
            fingerprint: Fingerprint::default(),
            leases: LeaseTtls::default(),
        };
        Import::check(&client, STORE, source)
    };
    // Two imports are delayed after their checks: one has found the store unused, and one has found it closed.
    let found_unused = inspect().await?;
    let mut close = UpdateKeyspaceRequest { name: STORE.to_owned(), is_restoring: Some(true), ..Default::default() };
    let closed = admin.update_keyspace(close.clone()).await?.keyspace;
    await_closed(&etcd, "unfinished").await?;
    let found_closed = inspect().await?;
    let file = tempfile::NamedTempFile::new()?;
    fs::copy(recorded("etcd-3.7.db"), file.path())?;
    run(&cluster, &format!("-k store import {}", file.path().display()), 0).await?;
    let etcd = connect(&cluster, 1).await?;
    let revision = etcd.put("/live", "1").await?;

    for mut delayed in [found_unused, found_closed] {
        let error = delayed.begin().await.err().context("the delayed import has begun")?;
        ensure!(error.to_string().contains("opened keyspace"), "{error}");
    }
    // The request itself may be what is delayed.
    close.etcd_generation = closed.and_then(|keyspace| keyspace.etcd).map(|etcd| etcd.generation);
    ensure!(admin.update_keyspace(close).await.is_err(), "a delayed request has closed the store");
    ensure!(etcd.put("/live", "2").await? == revision + 1, "the revisions were raised again");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_import_neither_changes_nor_closes_an_etcd_keyspace() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    let file = tempfile::NamedTempFile::new()?;
    let import = format!("-k store import --format etcd {}", file.path().display());
    let snapshot = fs::read(recorded("etcd-3.7.db"))?;
    let mut flipped = snapshot.clone();
    flipped[snapshot.len() / 2] ^= 1;
    let unusable: [(&[u8], &str); 5] = [
        (&flipped, "checksum"),
        (&snapshot[..10_000], "truncated"),
        (b"\x1f\x8b\x08", "decompress it to a file"),
        (b"\xfd7zXZ\0", "compressed by xz"),
        (b"", "is empty"),
    ];
    for (content, refusal) in unusable {
        fs::write(file.path(), content)?;
        prints(&cluster, &import, 2, refusal).await?;
    }
    prints(&cluster, "-k store import --format etcd -", 2, "cannot come from a pipe").await?;
    fs::write(file.path(), &snapshot)?;
    let too_long_for_some = "p".repeat(KEY_BYTES_MAX - 10);
    prints(&cluster, &format!("{import} --prefix {too_long_for_some}"), 2, "invalid; nothing was written").await?;
    prints(&cluster, &format!("{import} --if-absent"), 2, "does not apply").await?;
    prints(&cluster, &format!("{import} --dry-run"), 0, "2 leases").await?;
    run(&cluster, "tenant create small --bytes 10B", 0).await?;
    run(&cluster, "keyspace create limited --etcd --tenant small", 0).await?;
    let limited = format!("-k limited import {} --dry-run", file.path().display());
    prints(&cluster, &limited, 0, "kvctl tenant update small --bytes").await?;
    run(&cluster, "tenant update small --bytes 1GiB", 0).await?;
    ensure!(!run(&cluster, &limited, 0).await?.contains("NOSPACE"));

    etcd.call(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;
    prints(&cluster, &import, 1, "is not empty").await?;
    etcd.call(pb::LeaseRevokeRequest { id: LEASE }).await?;
    ensure!(etcd.put("/live", "v").await? == 2);
    prints(&cluster, &format!("{import} --dry-run"), 1, "is not empty").await?;
    etcd.call(deletion("/")).await?;
    prints(&cluster, &import, 1, "may be in use").await?;
    ensure!(revision_of(etcd.call(range("/")).await?.header) == 3);
    cluster.finish().await
}
