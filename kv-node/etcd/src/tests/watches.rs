//! The watch protocol, in simulated time.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use futures::channel::mpsc;
use kv_proto::errors::ServiceError;
use kv_proto::pb::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_proto::pb::etcd::etcdserverpb::*;
use kv_proto::pb::etcd::shard::Reply;
use prost::Message as _;
use tokio::time::{sleep, timeout};

use super::node::{CALL_LATENCY, Fixture, PROGRESS_INTERVAL};
use crate::framing::frame;
use crate::node::Leadership;
use crate::{Body, Error, Method};

/// A stream that is silent for this long has nothing more to send.
pub(super) const SILENCE: Duration = Duration::from_millis(500);

pub(super) const DENIED: &str = "canceled rpc error: code = PermissionDenied desc = etcdserver: permission denied";

pub(super) struct Client {
    requests: mpsc::Sender<Result<Bytes, Error>>,
    responses: Body,
}

pub(super) fn from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: "a".into(), range_end: "z".into(), start_revision, ..Default::default() }
}

/// Formats a response as `ID: content`. An event is its key and revision, with `'` if it has `prev_kv`.
fn describe(response: &WatchResponse) -> String {
    let revision = response.header.unwrap().revision;
    let events = response.events.iter().map(|event| {
        let kv = event.kv.as_ref().unwrap();
        format!("{}{}{}", kv.key.escape_ascii(), kv.mod_revision, if event.prev_kv.is_some() { "'" } else { "" })
    });
    let content = match response {
        WatchResponse { compact_revision: oldest @ 1.., .. } => format!("compacted {oldest}"),
        WatchResponse { canceled: true, cancel_reason, .. } => format!("canceled {cancel_reason}"),
        WatchResponse { created: true, .. } => format!("created {revision}"),
        _ if response.events.is_empty() => format!("progress {revision}"),
        _ => events.chain(response.fragment.then(|| "...".to_owned())).collect::<Vec<_>>().join(" "),
    };
    format!("{}: {}", response.watch_id, content.trim())
}

impl Client {
    pub(super) async fn open(fixture: &Fixture) -> Self {
        let (requests, body) = mpsc::channel(100);
        Self { requests, responses: fixture.open(Method::Watch, body.boxed()).await.unwrap() }
    }

    pub(super) async fn watch(fixture: &Fixture, request: WatchCreateRequest) -> Self {
        let mut client = Self::open(fixture).await;
        client.create(request);
        assert!(client.next().await.unwrap().unwrap().created);
        client
    }

    fn send(&mut self, request: RequestUnion) {
        self.requests.try_send(Ok(frame(&WatchRequest { request_union: Some(request) }))).unwrap();
    }

    pub(super) fn create(&mut self, request: WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request));
    }

    pub(super) fn cancel(&mut self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    pub(super) fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    pub(super) async fn next(&mut self) -> Option<Result<WatchResponse, Error>> {
        let mut first = match timeout(SILENCE, self.responses.next()).await.ok()?? {
            Ok(piece) => piece,
            Err(error) => return Some(Err(error)),
        };
        let length = first.get_uint(5) as usize;
        let mut message = first.to_vec();
        while message.len() < length {
            message.extend_from_slice(&self.responses.next().await.unwrap().unwrap());
        }
        Some(Ok(WatchResponse::decode(message.as_slice()).unwrap()))
    }

    /// Describes all responses until the stream is silent or fails.
    pub(super) async fn read(&mut self) -> String {
        let mut lines = Vec::new();
        while let Some(response) = self.next().await {
            lines.push(response.map_or_else(|error| format!("{error:?}"), |response| describe(&response)));
        }
        lines.join(", ")
    }

    /// Requests progress, and checks that it follows exactly one event for each revision from 2 on.
    pub(super) async fn read_until_progress(&mut self) -> i64 {
        self.request_progress();
        let mut last = 1;
        loop {
            let response = self.next().await.unwrap().unwrap();
            if response.events.is_empty() {
                assert_eq!(describe(&response), format!("-1: progress {last}"));
                return last;
            }
            for event in response.events {
                last += 1;
                assert_eq!(event.kv.unwrap().mod_revision, last);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_watch_gets_its_own_keys_and_the_feed_ends_with_the_last() {
    let fixture = Fixture::new();
    let mut client = Client::watch(&fixture, WatchCreateRequest { range_end: "b".into(), ..from(0) }).await;
    client.create(WatchCreateRequest { watch_id: 1, range_end: Bytes::new(), prev_kv: true, ..from(0) });
    client.create(WatchCreateRequest { filters: vec![watch_create_request::FilterType::Noput.into()], ..from(0) });
    assert_eq!(client.read().await, "1: created 1, 2: created 1");
    fixture.state().write(&[("ab", "1"), ("b", "1"), ("a", "1")]);
    assert_eq!(client.read().await, "0: ab2 a2, 1: a2");
    fixture.state().write(&[("a", "")]);
    assert_eq!(client.read().await, "0: a3, 1: a3', 2: a3");
    assert_eq!((fixture.node.tasks.len(), fixture.state().watches), (2, 3));
    drop(client);
    sleep(SILENCE).await;
    assert_eq!((fixture.node.tasks.len(), fixture.state().watches), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_reused_id_gets_no_event_of_the_canceled_watch() {
    let fixture = Fixture::new();
    let mut client = Client::watch(&fixture, WatchCreateRequest { watch_id: 5, ..from(0) }).await;
    fixture.state().write(&[("a", "1")]);
    sleep(SILENCE).await;
    client.create(from(0));
    client.cancel(5);
    client.create(WatchCreateRequest { watch_id: 5, ..from(0) });
    assert_eq!(client.read().await, "0: created 2, 5: canceled, 5: created 2");
}

#[tokio::test(start_paused = true)]
async fn a_lagging_replica_neither_repeats_old_writes_nor_reports_progress_early() {
    let fixture = Fixture::new();
    let mut early = Client::watch(&fixture, from(0)).await;
    fixture.state().stalled_at = Some(1);
    fixture.state().write(&[("a", "1")]);
    let mut late = Client::watch(&fixture, from(0)).await;
    for client in [&mut early, &mut late] {
        client.request_progress();
        client.request_progress();
        assert_eq!(client.read().await, "");
    }
    fixture.state().stalled_at = None;
    assert_eq!(late.read().await, "-1: progress 2");
    assert_eq!(early.read().await, "0: a2, -1: progress 2");
}

#[tokio::test(start_paused = true)]
async fn progress_is_only_for_quiet_watches_that_have_started() {
    let fixture = Fixture::new();
    let mut client = Client::watch(&fixture, WatchCreateRequest { progress_notify: true, ..from(0) }).await;
    client.create(WatchCreateRequest { progress_notify: true, ..from(9) });
    client.request_progress();
    fixture.state().write(&[("a", "1")]);
    assert_eq!(client.read().await, "1: created 2, 0: a2");
    for expected in ["", "0: progress 2"] {
        sleep(PROGRESS_INTERVAL).await;
        assert_eq!(client.read().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_fragments_divide_a_revision() {
    let fixture = Fixture::new();
    let mut live = Client::watch(&fixture, from(0)).await;
    let value = "v".repeat(900 << 10);
    fixture.state().write(&[("a", "1")]);
    fixture.state().write(&["f", "e", "d", "c", "b"].map(|key| (key, &*value)));
    assert_eq!(live.read().await, "0: a2, 0: f3 e3 d3 c3 b3");
    assert_eq!(Client::watch(&fixture, from(2)).await.read().await, "0: a2, 0: f3 e3 d3 c3 b3");
    let mut fragmented = Client::watch(&fixture, WatchCreateRequest { fragment: true, ..from(3) }).await;
    assert_eq!(fragmented.read().await, "0: f3 e3 ..., 0: d3 c3 ..., 0: b3");
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_delays_no_other_and_misses_nothing() {
    let fixture = Fixture::with_budget(16 << 20);
    let mut stalled = Client::watch(&fixture, from(0)).await;
    let mut other = Client::watch(&fixture, from(0)).await;
    let value = "v".repeat(200 << 10);
    (0..60).for_each(|_| fixture.state().write(&[("a", &value)]));
    assert_eq!(other.read_until_progress().await, 61);
    assert!(fixture.unread_bytes() < 8 << 20);
    assert_eq!(stalled.read_until_progress().await, 61);
    assert_eq!(fixture.state().slow_watches, 1);
}

#[tokio::test(start_paused = true)]
async fn the_watches_of_a_large_revision_share_its_memory() {
    let fixture = Fixture::with_budget(128 << 20);
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(Client::watch(&fixture, from(0)).await);
    }
    let value = "v".repeat(1 << 20);
    fixture.state().write(&["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"].map(|key| (key, value.as_str())));
    sleep(SILENCE).await;
    assert!(fixture.unread_bytes() < 32 << 20);
    for client in &mut clients {
        assert_eq!(client.read().await, "0: a2 b2 c2 d2 e2 f2 g2 h2 i2 j2");
    }
    assert_eq!(fixture.state().slow_watches, 0);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_finishes_the_current_response() {
    let fixture = Fixture::new();
    let mut client = Client::watch(&fixture, from(0)).await;
    let value = "v".repeat(1 << 20);
    fixture.state().write(&["a", "b", "c"].map(|key| (key, value.as_str())));
    let stop = fixture.settings.stop.clone();
    client.responses = client.responses.inspect(move |_| stop.cancel()).boxed();
    assert_eq!(client.read().await, "0: a2 b2 c2, Stopped");
}

#[tokio::test(start_paused = true)]
async fn the_feed_of_a_quiet_store_drops_its_recent_events() {
    let fixture = Fixture::new();
    let _live = Client::watch(&fixture, from(0)).await;
    fixture.state().write(&[("a", "1")]);
    sleep(SILENCE).await;
    fixture.state().history.clear();
    let read_from_feed = async || Client::watch(&fixture, from(2)).await.read().await;
    assert_eq!(read_from_feed().await, "0: a2");
    sleep(Duration::from_secs(11)).await;
    assert_eq!(read_from_feed().await, "");
}

#[tokio::test(start_paused = true)]
async fn a_watch_catches_up_while_writes_continue() {
    let fixture = Fixture::new();
    (0..30).for_each(|_| fixture.state().write(&[("a", "1")]));
    let mut client = Client::watch(&fixture, from(1)).await;
    let writes = async {
        for _ in 0..200 {
            fixture.state().write(&[("a", "1")]);
            sleep(CALL_LATENCY / 2).await;
        }
    };
    tokio::select! {
        revision = client.read_until_progress() => assert!(revision > 31),
        () = writes => panic!("the watch never joined the feed"),
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_hides_the_feeds_recent_events_and_a_raise_ends_open_watches() {
    let fixture = Fixture::new();
    let mut open = Client::watch(&fixture, from(0)).await;
    (0..3).for_each(|_| fixture.state().write(&[("a", "1")]));
    fixture.state().compacted = 3;
    assert_eq!(open.read().await, "0: a2 a3 a4");
    for (start, expected) in [(2, "0: compacted 3"), (3, "0: a3 a4'")] {
        let mut client = Client::watch(&fixture, WatchCreateRequest { prev_kv: true, ..from(start) }).await;
        assert_eq!(client.read().await, expected);
    }
    fixture.state().revision = 1000;
    fixture.state().compacted = 1000;
    fixture.state().retained = 1000;
    assert_eq!(open.read().await, "0: compacted 1000");
    let mut new = Client::watch(&fixture, from(0)).await;
    fixture.state().write(&[("a", "1")]);
    assert_eq!(new.read().await, "0: a1001");
    assert_eq!(open.read().await, "");
}

#[tokio::test(start_paused = true)]
async fn a_compaction_after_a_large_revision_ends_no_current_watch() {
    // With the small budget, each stream reads for itself.
    for budget in [64 << 20, 4 << 20] {
        let fixture = Fixture::with_budget(budget);
        let mut affected = Client::watch(&fixture, WatchCreateRequest { range_end: "y".into(), ..from(0) }).await;
        fixture.state().write(&[("y", "1")]);
        let mut other = Client::watch(&fixture, WatchCreateRequest { key: "y".into(), prev_kv: true, ..from(2) }).await;
        assert_eq!(other.read().await, "0: y2");
        let value = "v".repeat(1 << 20);
        fixture.state().write(&["a", "b", "c", "d", "e", "f", "g"].map(|key| (key, value.as_str())));
        fixture.state().write(&[("y", "2")]);
        fixture.state().compacted = 4;
        let read = tokio::join!(affected.read(), other.read());
        assert_eq!(read, ("0: a3 b3 c3 d3 e3 f3 g3".into(), "0: y4'".into()), "{budget}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_compaction_does_not_end_a_watch_whose_queue_has_overflowed() {
    let fixture = Fixture::with_budget(16 << 20);
    let mut stalled = Client::watch(&fixture, from(0)).await;
    let value = "v".repeat(200 << 10);
    (0..60).for_each(|_| fixture.state().write(&[("a", &value)]));
    sleep(SILENCE).await;
    fixture.state().compacted = 61;
    assert_eq!(stalled.read_until_progress().await, 61);
    assert_eq!(fixture.state().slow_watches, 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_long_loss_of_the_leader_ends_the_streams_that_require_one() {
    let mut fixture = Fixture::new();
    let mut patient = Client::watch(&fixture, from(0)).await;
    fixture.requires_leader = true;
    let mut strict = Client::watch(&fixture, from(0)).await;
    for (seconds, expected) in [(2, ""), (20, "NoLeader")] {
        fixture.state().is_leaderless = true;
        sleep(Duration::from_secs(seconds)).await;
        fixture.state().is_leaderless = false;
        assert_eq!(strict.read().await, expected);
    }
    fixture.state().write(&[("a", "1")]);
    assert_eq!(patient.read().await, "0: a2");
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_outlasts_failovers_but_not_a_lost_quorum() {
    for leadership in [Leadership::Doubtful, Leadership::Absent] {
        let mut fixture = Fixture::new();
        fixture.requires_leader = true;
        let mut client = Client::open(&fixture).await;
        for (millis, expected) in [(1900, None), (1900, None), (7000, Some(Err(Error::NoLeader)))] {
            fixture.state().is_leaderless = false;
            fixture.state().leadership = None;
            assert!(timeout(Duration::from_secs(5), client.responses.next()).await.is_err());
            assert!(fixture.node.tasks.is_empty());
            fixture.state().is_leaderless = true;
            fixture.state().leadership = Some(leadership);
            assert_eq!(timeout(Duration::from_millis(millis), client.responses.next()).await.ok().flatten(), expected);
        }
        let refused = timeout(CALL_LATENCY, fixture.open(Method::Range, futures::stream::empty().boxed())).await;
        assert_eq!(refused.unwrap().err(), Some(Error::NoLeader));
    }
}

#[tokio::test(start_paused = true)]
async fn streams_share_the_reads_that_confirm_a_doubtful_leader() {
    for (leadership, calls) in [(Leadership::Present, 0), (Leadership::Doubtful, 10)] {
        let mut fixture = Fixture::new();
        fixture.requires_leader = true;
        fixture.state().leadership = Some(leadership);
        let clients = futures::future::join_all((0..100).map(|_| Client::open(&fixture))).await;
        let mut responses = futures::stream::select_all(clients.into_iter().map(|client| client.responses));
        assert!(timeout(Duration::from_secs(10), responses.next()).await.is_err());
        assert_eq!(fixture.state().calls, calls);
    }
}

#[tokio::test(start_paused = true)]
async fn a_streamed_range_ends_with_its_permission() {
    let fixture = Fixture::new();
    fixture.state().write(&["a", "b", "c", "d", "e", "f", "g"].map(|key| (key, "1")));
    let request = frame(&RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() });
    let mut chunks = fixture.open(Method::RangeStream, futures::stream::iter([Ok(request)]).boxed()).await.unwrap();
    chunks.next().await.unwrap().unwrap();
    fixture.state().is_revoked = true;
    assert_eq!(chunks.next().await, Some(Err(Error::PermissionDenied)));
}

#[tokio::test(start_paused = true)]
async fn a_revoked_permission_ends_and_refuses_watches() {
    let fixture = Fixture::new();
    let mut client = Client::watch(&fixture, from(0)).await;
    fixture.state().is_revoked = true;
    fixture.state().write(&[("a", "1")]);
    assert_eq!(client.read().await, format!("0: {DENIED}"));
    client.create(from(1));
    assert_eq!(client.read().await, "", "the refusal is delayed");
    sleep(SILENCE).await;
    assert_eq!(client.read().await, format!("-1: {DENIED}"));
}

#[tokio::test(start_paused = true)]
async fn streams_end_with_their_keyspace_and_with_the_node() {
    let fixture = Fixture::new();
    let mut old = Client::watch(&fixture, from(0)).await;
    fixture.state().keyspace_id += 1;
    let mut new = Client::watch(&fixture, from(0)).await;
    fixture.state().write(&[("a", "1")]);
    assert_eq!(old.read().await, "", "the error is delayed");
    sleep(SILENCE).await;
    assert_eq!(old.read().await, "KeyspaceDeleted");
    assert_eq!(new.read().await, "0: a2");
    fixture.settings.stop.cancel();
    assert_eq!(new.read().await, "Stopped");
}

#[tokio::test(start_paused = true)]
async fn a_revision_beyond_the_budget_is_sent_page_by_page() {
    let fixture = Fixture::with_budget(1 << 20);
    let mut client = Client::watch(&fixture, from(0)).await;
    client.create(WatchCreateRequest { range_end: "b".into(), ..from(0) });
    assert_eq!(client.read().await, "1: created 1");
    let mut fragmented = Client::watch(&fixture, WatchCreateRequest { fragment: true, ..from(0) }).await;
    let value = "v".repeat(300 << 10);
    fixture.state().write(&["a", "b", "c", "d"].map(|key| (key, &*value)));
    let read = tokio::join!(client.read(), fragmented.read());
    assert_eq!(read, ("0: a2 b2 c2 d2, 1: a2".into(), "0: a2 b2 c2 ..., 0: d2".into()));
    fixture.state().write(&[("a", "1")]);
    assert_eq!(client.read().await, "0: a3, 1: a3");
}

#[tokio::test(start_paused = true)]
async fn idle_watches_are_limited_and_take_nothing_from_responses() {
    for (budget, key_bytes, expected) in [(1 << 20, 5000, 0), (1 << 20, 3583, 64), (64 << 20, 1, 16_384)] {
        let fixture = Fixture::with_budget(budget);
        let mut client = Client::open(&fixture).await;
        for count in 0..=expected {
            client.create(WatchCreateRequest { key: "a".repeat(key_bytes).into(), ..from(0) });
            assert_eq!(client.next().await.unwrap().unwrap().canceled, count == expected);
        }
        assert_eq!(fixture.unread_bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_overload_delays_a_new_watch_or_lets_the_client_resume() {
    for (refusals, expected) in [(5, None), (1000, Some(tonic::Code::Unavailable))] {
        let fixture = Fixture::new();
        fixture.state().script.push_back(Ok(Reply { revision: 1, ..Reply::default() }));
        fixture.state().script.extend(vec![Err(ServiceError::quota_exceeded("a limit", Duration::ZERO)); refusals]);
        let mut client = Client::open(&fixture).await;
        client.create(from(0));
        assert_eq!(client.responses.next().await.unwrap().err().map(|error| error.code()), expected);
        assert_eq!(fixture.state().watches, i64::from(expected.is_none()));
    }
}
