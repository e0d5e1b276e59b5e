//! Watches that are behind share their reads of the journal, in simulated time.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;
use kv_proto::etcd::Selection;
use kv_proto::pb::etcd::etcdserverpb::WatchCreateRequest;
use kv_proto::pb::etcd::mvccpb::Event;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

use super::node::{CALL_LATENCY, Fixture};
use super::watches::{Client, SILENCE, from};

fn of_key(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), range_end: Bytes::new(), ..from(start_revision) }
}

/// Creates watches on a new stream. Checks that each gets exactly its events of the history before a progress response.
async fn resume(fixture: &Fixture, watches: &[WatchCreateRequest]) {
    let mut client = Client::open(fixture).await;
    watches.iter().for_each(|watch| client.create(watch.clone()));
    client.request_progress();
    let mut received: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
    let deadline = Instant::now() + 1000 * SILENCE;
    let revision = loop {
        assert!(Instant::now() < deadline, "the watches never caught up");
        let Some(response) = client.next().await.map(Result::unwrap) else { continue };
        assert!(!response.canceled);
        if response.watch_id < 0 {
            break response.header.unwrap().revision;
        }
        received.entry(response.watch_id).or_default().extend(response.events);
    };
    for (id, watch) in (0..).zip(watches) {
        let state = fixture.state();
        let history = state.history.iter().filter(|(at, _)| (watch.start_revision..=revision).contains(&at.revision));
        let expected = history
            .map(|(_, event)| Event { prev_kv: event.prev_kv.clone().filter(|_| watch.prev_kv), ..event.clone() })
            .filter(|event| Selection::new(&watch.key, &watch.range_end).contains(&event.kv.as_ref().unwrap().key));
        assert!(received[&id].iter().cloned().eq(expected), "{watch:?}");
    }
}

/// Waits longer than any test needs to catch up.
async fn settle() {
    sleep(20 * SILENCE).await;
}

#[tokio::test(start_paused = true)]
async fn watches_that_resume_together_share_one_pass() {
    for (streams, revisions_apart) in [(1, 0), (60, 0), (1, 10), (60, 10)] {
        let fixture = Fixture::new();
        (0..840).for_each(|_| fixture.state().write(&[("busy", "1")]));
        let keys: Vec<_> = (0..60).map(|index| format!("quiet{index}")).collect();
        keys.iter().for_each(|key| fixture.state().write(&[(key, "1")]));
        let watches: Vec<_> = (0..).zip(&keys).map(|(index, key)| of_key(key, 2 + index * revisions_apart)).collect();
        join_all(watches.chunks(60 / streams).map(|watches| resume(&fixture, watches))).await;
        // One pass takes 300 reads, and separate passes take at least 12,000.
        let state = fixture.state();
        assert!(state.journal_reads < 450, "{} reads for {streams} streams", state.journal_reads);
        assert!(state.events_read < 120, "{} events for {streams} streams", state.events_read);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_of_the_same_busy_key_on_one_stream_share_one_pass() {
    let fixture = Fixture::new();
    let value = "v".repeat(100 << 10);
    (0..30).for_each(|_| fixture.state().write(&[("busy", &value)]));
    resume(&fixture, &vec![of_key("busy", 2); 40]).await;
    let events_read = fixture.state().events_read;
    assert!(events_read < 100, "{events_read} events");
}

#[tokio::test(start_paused = true)]
async fn watches_do_not_keep_reading_the_busy_keys_between_them() {
    let fixture = Fixture::new();
    let value = "v".repeat(100 << 10);
    (0..90).for_each(|_| fixture.state().write(&[("busy", &value)]));
    fixture.state().write(&[("a", "1"), ("x", "1"), ("y", "1")]);
    resume(&fixture, &["a", "x", "y"].map(|key| of_key(key, 2))).await;
    let state = fixture.state();
    assert!(state.events_read < 10 && state.journal_reads < 70, "{}, {}", state.events_read, state.journal_reads);
}

#[tokio::test(start_paused = true)]
async fn a_long_pass_does_not_hold_up_a_watch_that_is_nearly_current() {
    let fixture = Fixture::new();
    (0..900).for_each(|_| fixture.state().write(&[("a", "1")]));
    let _far_behind = Client::watch(&fixture, of_key("b", 2)).await;
    resume(&fixture, &[from(890)]).await;
    assert!(fixture.state().journal_reads < 50);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_in_the_backlog_causes_no_reads_and_delays_no_other() {
    let fixture = Fixture::new();
    let value = "v".repeat(200 << 10);
    (0..60).for_each(|_| fixture.state().write(&[("a", &value)]));
    let mut stalled = Client::watch(&fixture, from(2)).await;
    resume(&fixture, &[from(2)]).await;
    let reads = fixture.state().journal_reads;
    settle().await;
    assert_eq!(fixture.state().journal_reads, reads);
    assert!(fixture.unread_bytes() < 4 << 20);
    assert_eq!(stalled.read_until_progress().await, 61);
    assert_eq!(fixture.state().slow_watches, 0);
}

#[tokio::test(start_paused = true)]
async fn a_canceled_watch_leaves_the_backlog() {
    let fixture = Fixture::new();
    (0..900).for_each(|_| fixture.state().write(&[("a", "1")]));
    let mut client = Client::watch(&fixture, from(0)).await;
    client.create(of_key("b", 2));
    client.cancel(1);
    assert_eq!(client.read().await, "1: created 901, 1: canceled");
    assert!(fixture.state().journal_reads < 3);
}

#[tokio::test(start_paused = true)]
async fn a_compaction_ends_only_the_watches_that_it_overtakes() {
    let fixture = Fixture::new();
    (0..90).for_each(|_| fixture.state().write(&[("a", "1")]));
    fixture.state().write(&[("b", "1")]);
    let mut early = Client::watch(&fixture, of_key("b", 2)).await;
    let mut late = Client::watch(&fixture, of_key("b", 80)).await;
    fixture.state().compacted = 80;
    assert_eq!(early.read().await, "0: compacted 80");
    assert_eq!(late.read().await, "0: b92");
}

#[tokio::test(start_paused = true)]
async fn the_backlog_sends_nothing_after_a_revocation() {
    let fixture = Fixture::new();
    (0..30).for_each(|_| fixture.state().write(&[("a", "1")]));
    let mut client = Client::watch(&fixture, from(2)).await;
    settle().await;
    fixture.state().is_revoked = true;
    assert_eq!(
        client.read().await,
        "0: canceled rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    );
}

#[tokio::test(start_paused = true)]
async fn random_watches_get_their_events_with_any_budget() {
    const KEYS: [&str; 6] = ["a", "a\0", "ab", "b", "c", "d"];
    for seed in 0..24 {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let fixture = Fixture::with_budget([1 << 20, 8 << 20, 64 << 20][random.random_range(0..3)]);
        for _ in 0..30 {
            let value = "v".repeat([0, 1, 1, 100 << 10][random.random_range(0..4)]);
            let mut changes: Vec<_> = KEYS.iter().map(|key| (*key, value.as_str())).collect();
            changes.rotate_left(random.random_range(0..KEYS.len()));
            fixture.state().write(&changes[..random.random_range(1..=KEYS.len())]);
        }
        let mut watch = || {
            let first = random.random_range(0..KEYS.len());
            let ends: Vec<_> = ["", "\0"].iter().chain(&KEYS[first + 1..]).collect();
            WatchCreateRequest {
                range_end: (*ends[random.random_range(0..ends.len())]).into(),
                prev_kv: random.random(),
                ..of_key(KEYS[first], random.random_range(1..=31))
            }
        };
        let streams: Vec<Vec<_>> = (0..4).map(|_| (0..5).map(|_| watch()).collect()).collect();
        let fixture = &fixture;
        let resumed = (0..).zip(&streams).map(|(index, watches)| async move {
            sleep(CALL_LATENCY * 3 * index).await;
            resume(fixture, watches).await;
        });
        join_all(resumed).await;
        assert_eq!(fixture.unread_bytes(), 0);
    }
}
