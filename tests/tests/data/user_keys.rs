//! Scans and counts with `user_keys_only` omit exactly the internal rows, at every node and through every API.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::{Consumer, Keyspace, Lock};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{Consistency, ReadOptions, RequestHeader, ScanRequest, ScanStreamRequest};
use kv_tests::clients::raw;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;
use tonic::transport::Channel;

use crate::combinations::site::{HOUR, Site, large_list};

/// In key order. Three of them look like internal rows.
const USER_KEYS: [&str; 6] = ["a", "consumer:{42}", "consumer:{42}:email", "lock:{7}", "session", "z"];

/// Writes [`USER_KEYS`], and the rows of a lease, a lock and a consumer group, which last as long as the result.
async fn fill(keyspace: &Keyspace) -> Result<(Lock, Consumer)> {
    for key in ["a", "consumer:{42}", "consumer:{42}:email", "z"] {
        keyspace.put(key, "12 Main Street").await?;
    }
    keyspace.put("lock:{7}", "a user's value").ttl(HOUR).await?;
    keyspace.put("session", "attached").lease(keyspace.lease(HOUR).grant().await?).await?;
    Ok((keyspace.lock("job").await?, keyspace.consumer("mails").parts(2).await?))
}

/// Returns the sorted keys and the total count of all pages.
async fn read_all(kv: &KvServiceClient<Channel>, mut scan: ScanRequest) -> Result<(Vec<Bytes>, u64)> {
    let mut keys = Vec::new();
    let mut count = 0;
    loop {
        let read = || async { Ok(kv.clone().scan(scan.clone()).await?.into_inner()) };
        let page = wait::until("a page", HANG_TIMEOUT, read).await?;
        ensure!(page.user_keys_only == scan.user_keys_only, "{scan:?} got {page:?}");
        ensure!(page.entries.len() <= usize::try_from(scan.page_size)?, "{scan:?} got {page:?}");
        count += page.count();
        keys.extend(page.entries.into_iter().map(|entry| entry.key));
        if page.cursor.is_empty() {
            keys.sort();
            return Ok((keys, count));
        }
        scan.cursor = page.cursor;
    }
}

/// Checks listings, counts and streams at each node, so that some are forwarded.
async fn check_grpc(site: &Site, keyspace: &str, read: Option<ReadOptions>, reverse: bool) -> Result<()> {
    let header = raw::header().map(|header| RequestHeader { keyspace: keyspace.to_owned(), ..header });
    let scan = ScanRequest { header, read, reverse, user_keys_only: true, page_size: 100, ..Default::default() };
    for (page_size, node) in (1..).zip(site.cluster.nodes()) {
        let mut kv = raw::kv(&node.address()).await?;
        let (listed, _) =
            read_all(&kv, ScanRequest { page_size, keys_only: page_size % 2 == 0, ..scan.clone() }).await?;
        ensure!(listed == USER_KEYS, "{keyspace} lists {listed:?} in pages of {page_size}");
        let (_, count) = read_all(&kv, ScanRequest { count_only: true, ..scan.clone() }).await?;
        let (_, rows) = read_all(&kv, ScanRequest { count_only: true, user_keys_only: false, ..scan.clone() }).await?;
        ensure!(count == USER_KEYS.len() as u64 && rows > count, "{keyspace} counts {count} of {rows} rows");
        let stream = kv.scan_stream(ScanStreamRequest { scan: Some(scan.clone()), limit: 5 }).await?.into_inner();
        let pages: Vec<_> = stream.map_ok(|response| response.page.unwrap_or_default()).try_collect().await?;
        let streamed: Vec<_> = pages.iter().flat_map(|page| &page.entries).map(|entry| &entry.key).collect();
        ensure!(streamed.len() == 5 && streamed.iter().all(|key| listed.contains(key)), "{pages:?}");
        ensure!(pages.iter().all(|page| page.user_keys_only), "{pages:?}");
    }
    Ok(())
}

async fn check_rest(site: &Site, keyspace: &str) -> Result<()> {
    let get = async |path: String| {
        let path = format!("/v1/keyspaces/{keyspace}/{path}&user_keys_only=true");
        let (status, body) = http::get(&site.cluster.node(5).http_address(), &path).await?;
        ensure!(status == 200, "{path}: {body}");
        Ok(serde_json::from_str::<Value>(&body)?)
    };
    let first = get("keys?limit=4".to_owned()).await?;
    let rest =
        get(format!("keys?cursor={}", first["cursor"].as_str().context("the first page has no cursor")?)).await?;
    let entries = [&first, &rest].into_iter().filter_map(|page| page["entries"].as_array()).flatten();
    let mut listed: Vec<_> = entries.filter_map(|entry| entry["key"].as_str()).collect();
    listed.sort_unstable();
    ensure!(listed == USER_KEYS && first["entries"].as_array().map(Vec::len) == Some(4), "{first} {rest}");
    ensure!(get("count?pattern=*".to_owned()).await?["count"] == USER_KEYS.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_lists_and_counts_only_users_keys_also_after_splits() -> Result<()> {
    let site = Site::start(Settings::default().nodes(5).shards(2)).await?;
    let ordered = site.keyspace("ordered", "--range").await?;
    let held = (fill(&ordered).await?, fill(&site.client.keyspace("default")).await?);
    let shard = site.cluster.admin().await?.first_shard("ordered").await?;
    // The second split separates a group's definition from its positions.
    for at in ["lock:{job}:", "consumer:{mails}:"] {
        site.cluster.admin().await?.split_and_wait(shard, at).await?;
    }
    for (keyspace, reverse) in [("default", false), ("ordered", false), ("ordered", true)] {
        check_grpc(&site, keyspace, None, reverse).await?;
        check_rest(&site, keyspace).await?;
    }

    let snapshot_timestamp = site.client.snapshot().keep(HOUR).await?.timestamp().0;
    drop(held);
    site.run("consumer delete mails").await?;
    site.client.put("consumer:{42}:part:0", "makes its key a definition").await?;
    let read = ReadOptions { consistency: Consistency::Snapshot.into(), snapshot_timestamp, ..Default::default() };
    check_grpc(&site, "default", Some(read), false).await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_rows_are_omitted_under_encryption_for_a_limited_role_and_in_a_redis_database() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("tenant create acme --encrypted").await?;
    let shop = site.keyspace("shop", "--range --tenant acme").await?;
    let held = fill(&shop).await?;
    for scan in [shop.scan(), shop.scan().keys_only()] {
        let listed: Vec<_> = scan.user_keys_only().stream().map_ok(|entry| entry.key).try_collect().await?;
        ensure!(listed == USER_KEYS, "{listed:?}");
    }
    drop(held);

    let own = site.user("app", "shop", &["read,write:shop:app/"]).await?.client.keyspace("shop");
    own.lease(HOUR).grant().await?;
    let leases = || own.scan().prefix("lease:");
    ensure!((leases().count().await?, leases().user_keys_only().count().await?) == (1, 0));

    let database = site.keyspace("redis3", "--shards 1").await?;
    large_list(&site.client.redis(3), "list").await?;
    ensure!(database.scan().user_keys_only().count().await? == 1);
    site.cluster.finish().await
}
