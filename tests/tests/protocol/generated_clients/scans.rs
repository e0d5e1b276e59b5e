//! Reverse scans and counts agree with forward listings, in every read mode and across splits and merges.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::Keyspace;
use kv_proto::errors::ServiceError;
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::{
    Consistency, ReadOptions, RequestHeader, ScanRequest, ScanResponse, ScanStreamRequest, ScannedRange,
};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use super::{Kv, keys};

const KEYSPACE: &str = "ordered";

/// Includes a shard's first key and its direct successor. The shard from "h" to "q" stays empty.
const KEYS: [&str; 10] = ["a1", "a2", "b1", "g", "g\0", "g1", "q", "r1", "r2", "z"];

async fn create_ordered(cluster: &Cluster) -> Result<Keyspace> {
    let request = CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        kind: KeyspaceKind::Range.into(),
        shards: 4,
        split_keys: vec!["g".into(), "h".into(), "q".into()],
        ..Default::default()
    };
    cluster.admin().await?.create_keyspace(request).await?;
    let keyspace = cluster.client().await?.keyspace(KEYSPACE);
    KEYS.into_iter().fold(keyspace.batch(), |batch, key| batch.put(key, "v")).await?;
    Ok(keyspace)
}

fn scan_of(shard_id: u64) -> ScanRequest {
    let header = raw::header().map(|header| RequestHeader { keyspace: KEYSPACE.to_owned(), shard_id, ..header });
    ScanRequest { header, page_size: 2, ..Default::default() }
}

async fn page(kv: &Kv, scan: &ScanRequest) -> Result<ScanResponse> {
    let read = || async { Ok(kv.clone().scan(scan.clone()).await?.into_inner()) };
    let page = wait::until("a page", HANG_TIMEOUT, read).await?;
    ensure!(page.reverse == scan.reverse && page.count.is_some() == scan.count_only, "{page:?}");
    Ok(page)
}

/// Returns the keys and the total count of all remaining pages.
async fn read_all(kv: &Kv, mut scan: ScanRequest) -> Result<(Vec<Bytes>, usize)> {
    let mut listed = Vec::new();
    let mut count = 0;
    let mut position = None;
    loop {
        let page = page(kv, &scan).await?;
        let ScannedRange { start, end } = page.covered.as_deref().context("the page states no range")?.clone();
        let keyspace_id = start.get(..4).context("the range has no keyspace")?;
        let is_covered = |key: &Bytes| (&start..&end).contains(&&Bytes::from([keyspace_id, key].concat()));
        ensure!(page.entries.iter().all(|entry| is_covered(&entry.key)), "{page:?}");
        let (from, to) = if scan.reverse { (end, start) } else { (start, end) };
        ensure!(position.replace(to).is_none_or(|position| position == from), "a gap precedes {page:?}");
        listed.extend(keys(&page.entries));
        count += usize::try_from(page.count())?;
        if page.cursor.is_empty() {
            return Ok((listed, count));
        }
        scan.cursor = page.cursor;
    }
}

/// Lists and counts in both directions.
async fn check(kv: &Kv, scan: ScanRequest, expected: &[&str]) -> Result<()> {
    let mut expected = expected.to_vec();
    for reverse in [false, true] {
        let scan = ScanRequest { reverse, ..scan.clone() };
        let counted = read_all(kv, ScanRequest { count_only: true, ..scan.clone() }).await?;
        ensure!(counted == (Vec::new(), expected.len()), "{scan:?} counts {counted:?}");
        let (listed, _) = read_all(kv, scan.clone()).await?;
        ensure!(listed == expected, "{scan:?} lists {listed:?}");
        expected.reverse();
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reverse_scans_and_counts_agree_with_listings_across_splits_and_merges() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let keyspace = create_ordered(&cluster).await?;
    let kv = raw::kv(&cluster.node(2).address()).await?;
    keyspace.put("r3", "expired").await?;
    keyspace.expire_at("r3", SystemTime::now() - Duration::from_secs(60)).await?;
    let snapshot_timestamp = keyspace.snapshot().keep(Duration::from_secs(3600)).await?.timestamp().0;
    let mode = |consistency: Consistency| ReadOptions { consistency: consistency.into(), ..Default::default() };
    let snapshot = ReadOptions { snapshot_timestamp, ..mode(Consistency::Snapshot) };
    let stale = ReadOptions { max_staleness_ms: 1, ..mode(Consistency::Stale) };
    for read in [mode(Consistency::Linearizable), mode(Consistency::Lease), stale, snapshot] {
        let all = || ScanRequest { read: Some(read), ..scan_of(0) };
        check(&kv, all(), &KEYS).await?;
        check(&kv, ScanRequest { start: "g".into(), end: "q".into(), ..all() }, &["g", "g\0", "g1"]).await?;
        check(&kv, ScanRequest { prefix: "r".into(), ..all() }, &["r1", "r2"]).await?;
        check(&kv, ScanRequest { pattern: "*1".into(), ..all() }, &["a1", "b1", "g1", "r1"]).await?;
        check(&kv, ScanRequest { pattern: "i*".into(), ..all() }, &[]).await?;
    }

    let reverse = ScanRequest { reverse: true, ..scan_of(0) };
    let first = page(&kv, &reverse).await?;
    let last_shard = first.header.context("no header")?.shard_id;
    check(&kv, scan_of(last_shard), &["q", "r1", "r2", "z"]).await?;
    let first_key = page(&kv, &scan_of(0)).await?.covered.map(|covered| covered.start);
    let refusal = raw::refusal(kv.clone().scan(ScanRequest { route_key: first_key, ..scan_of(last_shard) }).await)?;
    ensure!(matches!(refusal, ServiceError::StaleRoute { .. }), "{refusal:?}");
    let rest = ScanRequest { cursor: first.cursor, ..reverse };
    let expected: Vec<&str> = KEYS.into_iter().rev().skip(first.entries.len()).collect();
    let mut admin = cluster.admin().await?;
    admin.split_and_wait(last_shard, "r1").await?;
    ensure!(read_all(&kv, rest.clone()).await?.0 == expected);
    admin.merge_and_wait(last_shard).await?;
    ensure!(read_all(&kv, rest).await?.0 == expected);

    keyspace.batch().delete("a1").delete("r1").put("r2", "new").put("s", "new").await?;
    check(&kv, ScanRequest { read: Some(snapshot), ..scan_of(0) }, &KEYS).await?;
    cluster.finish().await
}

async fn streamed(kv: &mut Kv, scan: ScanRequest, limit: u64) -> Result<Vec<ScanResponse>> {
    let stream = kv.scan_stream(ScanStreamRequest { scan: Some(scan), limit }).await?.into_inner();
    Ok(stream.map_ok(|response| response.page.unwrap_or_default()).try_collect().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_count_in_bounded_pages_and_reverse_only_range_keyspaces() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    create_ordered(&cluster).await?;
    let mut kv = raw::kv(&cluster.node(1).address()).await?;
    let pages = streamed(&mut kv, ScanRequest { reverse: true, ..scan_of(0) }, 5).await?;
    ensure!(pages.iter().flat_map(|page| keys(&page.entries)).eq(["z", "r2", "r1", "q", "g1"]), "{pages:?}");

    for group in 0..6 {
        (0..2000).fold(client.batch(), |batch, key| batch.put(format!("k{group}/{key}"), "")).await?;
    }
    let count = ScanRequest { header: raw::header(), count_only: true, ..scan_of(0) };
    let filtered = ScanRequest { prefix: "k1/".into(), pattern: "*7".into(), ..count.clone() };
    for (scan, limit, expected) in [(&count, 0, 12_000), (&count, 10_500, 10_500), (&filtered, 0, 200)] {
        let counts: Vec<u64> = streamed(&mut kv, scan.clone(), limit).await?.iter().map(ScanResponse::count).collect();
        ensure!(counts.iter().sum::<u64>() == expected, "{counts:?} instead of {expected}");
        ensure!(counts.iter().all(|count| *count <= PAGE_ENTRIES_MAX as u64), "{counts:?}");
    }
    let refusal = raw::refusal(kv.scan(ScanRequest { reverse: true, ..count }).await)?;
    ensure!(matches!(refusal, ServiceError::Invalid { .. }) && refusal.to_string().contains("range keyspace"));
    cluster.finish().await
}
