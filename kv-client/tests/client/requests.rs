//! The results of requests on a healthy cluster, over one shard and over many.

use std::time::{Duration, UNIX_EPOCH};

use futures::{StreamExt as _, TryStreamExt as _};
use kv_client::{BatchResult, Bytes, CasResult, Client, Consistency, Cursor, Entry, Error, ServiceError, TimeToLive};
use kv_proto::ids::ShardId;
use kv_proto::keys::{self, Layout};
use kv_proto::limits::BATCH_OPERATIONS_MAX;
use kv_spec::fake::{self, Act, Fake};

fn name(number: usize) -> String {
    format!("key:{number:04}")
}

async fn fill(client: &Client, count: usize) {
    let mut batch = client.batch();
    for number in 0..count {
        batch = batch.put(name(number), format!("value {number}"));
    }
    for part in batch.spread().await.expect("routes are known") {
        assert!(part.result.expect("every part is written").applied());
    }
}

fn keys_of(entries: &[Entry]) -> Vec<Bytes> {
    entries.iter().map(|entry| entry.key.clone()).collect()
}

fn sorted_by_slot(count: usize) -> Vec<Bytes> {
    let mut names: Vec<Bytes> = (0..count).map(|number| Bytes::from(name(number))).collect();
    names.sort_by_key(|key| keys::encode(fake::KEYSPACE, Layout::Hash, key));
    names
}

#[tokio::test]
async fn a_put_key_is_read_back_and_a_deleted_key_is_absent() {
    let cluster = Fake::hashed(3, 6);
    let client = cluster.client().await;
    let version = client.put("a", "1").await.unwrap();
    let entry = client.get("a").await.unwrap().unwrap();
    assert_eq!((&entry.key[..], &entry.value[..], entry.version), (&b"a"[..], &b"1"[..], version));
    assert!(client.delete("a").await.unwrap().existed);
    assert!(!client.delete("a").await.unwrap().existed);
    assert_eq!(client.get("a").await.unwrap(), None);
}

#[tokio::test]
async fn a_failed_compare_and_set_returns_the_current_state_of_the_key() {
    let cluster = Fake::hashed(3, 6);
    let client = cluster.client().await;
    let applied = client.compare_and_set("k").expect_absent().set("1").await.unwrap();
    let CasResult::Applied { version } = applied else { panic!("the key is absent") };
    let refused = client.compare_and_set("k").expect_value("2").set("3").await.unwrap();
    let CasResult::Refused { current } = refused else { panic!("the value differs") };
    assert_eq!(current.unwrap().value, "1");
    assert!(client.compare_and_set("k").expect_version(version).delete().await.unwrap().applied());
    assert!(!client.compare_and_set("k").expect_exists().set("4").await.unwrap().applied());
}

#[tokio::test]
async fn every_write_accepts_a_ttl_and_gets_and_scans_return_it() {
    let cluster = Fake::ranged(1, &[]);
    let client = cluster.client().await;
    let (minute, expiry) = (Duration::from_secs(60), UNIX_EPOCH + Duration::from_secs(70));
    client.put("a", "1").ttl(minute).await.unwrap();
    client.batch().put("b", "1").put_for("c", "1", minute).await.unwrap();
    client.compare_and_set("d").expect_absent().set("1").expires_at(expiry).await.unwrap();
    client.put("e", "1").await.unwrap();
    assert!(client.expire_at("e", expiry).await.unwrap());
    let (page, ttls) = client.scan().page(None).with_ttl().await.unwrap();
    assert_eq!(keys_of(&page.entries), ["a", "b", "c", "d", "e"]);
    let expected = [Some(60), None, Some(60), Some(70), Some(70)]
        .map(|seconds| seconds.map_or(TimeToLive::Forever, |seconds| TimeToLive::Left(Duration::from_secs(seconds))));
    assert_eq!(ttls, expected);
    for (entry, ttl) in page.entries.into_iter().zip(ttls) {
        assert_eq!(client.ttl(&entry.key).consistency(Consistency::Lease).await.unwrap(), Some(ttl));
        assert_eq!(client.get(&entry.key).with_ttl().await.unwrap(), Some((entry, ttl)));
    }
    assert_eq!(client.get("f").with_ttl().await.unwrap(), None);
}

#[tokio::test]
async fn a_batch_reports_which_condition_failed() {
    let cluster = Fake::hashed(3, 6);
    let client = cluster.client().await;
    let open = || client.batch().require_absent("{o}:a").require_absent("{o}:b").put("{o}:b", "1").delete("{o}:c");
    assert!(matches!(open().await.unwrap(), BatchResult::Applied { deleted: 0, .. }));
    let BatchResult::Refused { condition, current } = open().await.unwrap() else { panic!("b exists") };
    assert_eq!((condition, current.unwrap().value), (1, Bytes::from("1")));
}

#[tokio::test]
async fn a_batch_over_several_shards_is_one_request() {
    let cluster = Fake::hashed(3, 6);
    let client = cluster.client().await;
    let batch = client.batch().require_absent("d").put("a", "1").put("b", "2").put("c", "3");
    assert!(matches!(batch.await.unwrap(), BatchResult::Applied { .. }));
    assert_eq!(cluster.sent().len(), 1);
    assert_eq!(client.get("c").await.unwrap().unwrap().value, "3");
}

#[tokio::test]
async fn an_empty_batch_and_a_spread_batch_with_conditions_are_refused() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    assert!(client.batch().await.is_err());
    let conditional = client.batch().require_absent("a").put("a", "1").spread();
    assert!(matches!(conditional.await, Err(Error::Usage { .. })));
    assert_eq!(cluster.sent(), []);
}

#[tokio::test]
async fn a_batch_get_keeps_the_request_order_also_for_absent_and_repeated_keys() {
    let cluster = Fake::hashed(3, 6);
    let client = cluster.client().await;
    fill(&client, 50).await;
    let asked = ["key:0007", "none", "key:0001", "key:0007"];
    let found = client.batch_get(asked).await.unwrap();
    let values: Vec<_> = found.into_iter().map(|entry| entry.map(|entry| entry.value)).collect();
    let value = |number: usize| Some(Bytes::from(format!("value {number}")));
    assert_eq!(values, [value(7), None, value(1), value(7)]);
    assert!(client.batch_get(Vec::<&str>::new()).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_batch_get_that_is_too_large_for_one_response_is_retried_in_halves() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    fill(&client, 8).await;
    cluster.with(|inner| inner.sent.clear());
    let too_much = || Act::Fail(ServiceError::invalid("keys", "hold more than one answer"));
    cluster.script(1, [too_much(), too_much()]);
    let found = client.batch_get((0..8).map(name)).await.unwrap();
    assert!(found.iter().all(Option::is_some), "{found:?}");
    assert_eq!(cluster.sent().len(), 1 + 2 + 2, "the whole batch, two halves, and two quarters of one half");
    cluster.script(1, [too_much()]);
    assert!(client.batch_get(["key:0001"]).await.is_err(), "a single key cannot be halved");
}

#[tokio::test]
async fn a_spread_batch_keeps_the_write_order_of_a_key_when_a_part_is_retried() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    let mut batch = client.batch().put("twice", "old");
    for number in 0..BATCH_OPERATIONS_MAX {
        batch = batch.put(name(number), "");
    }
    batch = batch.put("twice", "new");
    let retry_after = Duration::from_millis(50);
    cluster.script(1, [Act::Fail(ServiceError::NoLeader { shard: ShardId(0), retry_after })]);
    let parts = batch.spread().await.unwrap();
    assert_eq!(parts.iter().map(|part| part.operations.len()).collect::<Vec<_>>(), [BATCH_OPERATIONS_MAX, 2]);
    assert!(parts.iter().all(|part| part.result.as_ref().is_ok_and(BatchResult::applied)), "{parts:?}");
    assert_eq!(client.get("twice").await.unwrap().unwrap().value, "new");
}

#[tokio::test]
async fn a_scan_of_a_hash_keyspace_gives_every_key_in_slot_order() {
    let cluster = Fake::hashed(3, 6);
    let client = cluster.client().await;
    fill(&client, 300).await;
    let entries: Vec<Entry> = client.scan().page_size(7).stream().try_collect().await.unwrap();
    assert_eq!(keys_of(&entries), sorted_by_slot(300));
    let none: Vec<Entry> = client.scan().prefix("other").stream().try_collect().await.unwrap();
    assert!(none.is_empty());
}

#[tokio::test]
async fn a_scan_of_a_range_keyspace_is_ordered_and_touches_only_shards_in_its_bounds() {
    let cluster = Fake::ranged(3, &["key:0050", "key:0100", "key:0150"]);
    let client = cluster.client().await;
    fill(&client, 200).await;
    cluster.with(|inner| inner.sent.clear());
    let scan = client.scan().start("key:0040").end("key:0120").page_size(9).keys_only();
    let entries: Vec<Entry> = scan.stream().try_collect().await.unwrap();
    assert_eq!(keys_of(&entries), (40..120).map(|number| Bytes::from(name(number))).collect::<Vec<_>>());
    assert!(entries.iter().all(|entry| entry.value.is_empty()));
    assert!(cluster.sent().iter().all(|sent| sent.shard != 13), "the last shard lies beyond the bounds");
}

#[tokio::test]
async fn a_limited_scan_reads_no_shard_it_does_not_need() {
    let cluster = Fake::ranged(3, &["key:0050", "key:0100", "key:0150"]);
    let client = cluster.client().await;
    fill(&client, 200).await;
    cluster.with(|inner| inner.sent.clear());
    let entries: Vec<Entry> = client.scan().limit(5).stream().try_collect().await.unwrap();
    assert_eq!(entries.len(), 5);
    assert_eq!(cluster.sent().len(), 1);
    assert!(client.scan().limit(0).stream().next().await.is_none());
    assert_eq!(client.scan().limit(0).page(None).await.unwrap().entries, []);
}

#[tokio::test]
async fn a_page_resumes_after_the_last_one_even_if_the_shard_was_split() {
    for split_after in [0, 1, 3, 8] {
        let cluster = Fake::hashed(2, 2);
        let client = cluster.client().await;
        fill(&client, 100).await;
        let (mut cursor, mut entries, mut pages): (Option<Cursor>, Vec<Entry>, usize) = (None, vec![], 0);
        loop {
            let stored = cursor.map(|cursor| Cursor::from_bytes(cursor.as_bytes()));
            let page = client.scan().page_size(10).page(stored).await.unwrap();
            entries.extend(page.entries);
            cursor = page.next;
            if pages == split_after {
                let third = sorted_by_slot(100)[35].clone();
                cluster.split(10, keys::encode(fake::KEYSPACE, Layout::Hash, &third));
            }
            pages += 1;
            if cursor.is_none() {
                break;
            }
        }
        assert_eq!(keys_of(&entries), sorted_by_slot(100), "split after page {split_after}");
    }
}

#[tokio::test]
async fn a_stream_gives_each_key_once_when_shards_split_while_it_is_read() {
    let cluster = Fake::hashed(3, 3);
    let client = cluster.client().await;
    fill(&client, 300).await;
    let mut stream = client.scan().page_size(10).stream();
    let mut entries = vec![];
    while let Some(entry) = stream.try_next().await.unwrap() {
        entries.push(entry);
        if entries.len() == 15 {
            for (shard, position) in [(10, 60), (11, 150), (12, 280)] {
                let at = sorted_by_slot(300)[position].clone();
                cluster.split(shard, keys::encode(fake::KEYSPACE, Layout::Hash, &at));
            }
        }
    }
    assert_eq!(keys_of(&entries), sorted_by_slot(300));
}

#[tokio::test]
async fn a_batch_get_and_a_spread_batch_follow_a_split() {
    let cluster = Fake::hashed(2, 2);
    let client = cluster.client().await;
    fill(&client, 100).await;
    let at = sorted_by_slot(100)[20].clone();
    cluster.split(10, keys::encode(fake::KEYSPACE, Layout::Hash, &at));
    let found = client.batch_get((0..100).map(name)).await.unwrap();
    assert!(found.iter().all(Option::is_some));
    let at = sorted_by_slot(100)[80].clone();
    cluster.split(11, keys::encode(fake::KEYSPACE, Layout::Hash, &at));
    let applied = cluster.with(|inner| inner.store.applied);
    fill(&client, 100).await;
    assert_eq!(cluster.with(|inner| inner.store.applied), applied + 4, "one batch for each of the four shards");
}

#[tokio::test]
async fn a_spread_batch_with_an_unknown_outcome_keeps_its_session_through_a_split() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    fill(&client, 1).await;
    cluster.split(10, keys::encode(fake::KEYSPACE, Layout::Hash, &sorted_by_slot(100)[50]));
    cluster.with(|inner| inner.sent.clear());
    cluster.script(1, [Act::DropBefore]);
    fill(&client, 100).await;
    let sessions: Vec<_> = cluster.sent().into_iter().filter_map(|sent| sent.session).collect();
    assert!(sessions.len() > 1 && sessions.iter().all(|session| *session == sessions[0]), "{sessions:?}");
    assert!(client.batch_get((0..100).map(name)).await.unwrap().iter().all(Option::is_some));
}

#[tokio::test]
async fn a_foreign_cursor_and_impossible_pages_are_refused() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    let foreign = client.scan().page(Cursor::from_bytes("nonsense")).await.unwrap_err();
    assert_eq!(foreign.service(), Some(&ServiceError::CursorMismatch));
    for size in [0, 10_001] {
        assert!(client.scan().page_size(size).page(None).await.is_err());
        assert!(client.scan().page_size(size).stream().next().await.unwrap().is_err());
    }
    assert!(client.scan().prefix("a").start("b").page(None).await.is_err());
}

#[tokio::test]
async fn a_range_deletion_that_fails_midway_reports_its_count() {
    let cluster = Fake::hashed(1, 2);
    let client = cluster.client().await;
    fill(&client, 5).await;
    let refusal = ServiceError::Refused { why: "closed".to_owned(), force: String::new() };
    cluster.script(1, [Act::Serve, Act::Serve, Act::Fail(refusal)]);
    let failed = client.delete_prefix("key:").await.unwrap_err();
    assert_eq!((failed.deleted, failed.outcome()), (2, kv_client::Outcome::Unknown));
    assert!(failed.to_string().contains("at least 2"), "{failed}");
    assert_eq!(client.delete_all().await.unwrap().deleted, 3);
}

#[tokio::test]
async fn empty_bounds_and_version_zero_are_refused_without_a_request() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    let errors = [
        client.delete_prefix("").await.unwrap_err().error,
        client.delete_range("", "").await.unwrap_err().error,
        client.watch().after_version(kv_client::Timestamp(0)).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!((error.service().unwrap().reason(), error.attempts()), ("INVALID_REQUEST", 0));
    }
}

#[tokio::test]
async fn counts_and_reverse_pages_respect_the_options_of_the_scan() {
    let cluster = Fake::ranged(2, &["key:0003"]);
    let client = cluster.client().await;
    fill(&client, 7).await;
    let scan = client.scan().start(name(1)).end(name(6));
    let first_shard = client.routes().await.unwrap().shards()[0].range().clone();
    assert_eq!(scan.clone().count().await, Ok(5));
    assert_eq!(scan.clone().limit(3).count().await, Ok(3));
    assert_eq!(scan.clone().within(first_shard).count().await, Ok(2));

    let reverse = scan.clone().reverse().page_size(3);
    let first = reverse.clone().page(None).await.unwrap();
    let second = reverse.clone().page(first.next).await.unwrap();
    assert_eq!(keys_of(&[first.entries, second.entries].concat()), [5, 4, 3, 2, 1].map(name));
    assert_eq!(second.next, None);
    let forward = scan.page(None).await.unwrap().next;
    assert_eq!(reverse.page(forward).await.unwrap_err().service(), Some(&ServiceError::CursorMismatch));
}

#[tokio::test]
async fn a_violated_bound_reports_all_attempts() {
    let cluster = Fake::hashed(1, 1);
    let client = cluster.client().await;
    client.put("a", "0").await.unwrap();
    cluster.script(1, [Act::NotLeader(1)]);
    let error = client.batch().add("a", -1, 0..).await.unwrap_err();
    assert!(matches!(error, Error::Service { error: ServiceError::Refused { .. }, attempts: 2, .. }), "{error:?}");
}

#[tokio::test]
async fn a_spread_batch_and_a_batch_get_ask_48_shards_of_three_nodes_at_once() {
    let cluster = Fake::hashed(3, 48);
    let client = cluster.client().await;
    for node in 1..=3 {
        cluster.script(node, vec![Act::Hold; 32]);
    }
    let all_sent = |kind: &'static str| {
        cluster.until(move |inner| inner.sent.iter().filter(|sent| sent.kind == kind).count() == 48)
    };
    tokio::select! {
        () = fill(&client, 1000) => panic!("the writes are held"),
        () = all_sent("batch") => {}
    }
    tokio::select! {
        read = client.batch_get((0..1000).map(name)).into_future() => panic!("the reads are held: {read:?}"),
        () = all_sent("batch_get") => {}
    }
}
