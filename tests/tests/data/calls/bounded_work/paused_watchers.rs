//! Watchers that stop reading take bounded memory, delay no other client, and miss no change. The number of watches is
//! bounded by memory too.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kv_client::Event;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{KeyValue, RequestHeader, StartWatch, StopWatch, WatchPosition, WatchRequest, WatchResponse};
use kv_proto::positions::Positions;
use kv_tests::clients::raw;
use kv_tests::http::paused_socket;
use kv_tests::servers::node::NodeProcess;
use kv_tier::HANG_TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{ensure_peak_below, peak_mib, small_nodes, watch_docs};
use crate::combinations::site::Site;

const STREAMS_PER_NODE: usize = 4;
const WATCHES_PER_STREAM: u64 = 48;

/// The values that are written while the watchers are paused. They exceed the change buffer.
const VERSIONS: u8 = 6;

/// The memory that the paused watchers may add to a node. One previous value for each watch would take twice as much.
const ADDED_MIB_MAX: u64 = 96;

/// The requests of a stream, which ends when this is dropped.
type Requests = mpsc::Sender<WatchRequest>;

/// Starts watches of the keyspace `docs` with previous values, on a new connection.
async fn start_watches(
    node: &NodeProcess,
    count: u64,
    after: Vec<WatchPosition>,
) -> Result<(Requests, Streaming<WatchResponse>)> {
    let header = raw::header().map(|header| RequestHeader { keyspace: "docs".to_owned(), ..header });
    let start = StartWatch { header, after, previous: true, ..StartWatch::default() };
    let (requests, sent) = mpsc::channel(count as usize);
    for watch_id in 0..count {
        requests.try_send(WatchRequest { watch_id, request: Some(Request::Start(start.clone())) })?;
    }
    let responses = raw::kv(&node.address()).await?.watch(ReceiverStream::new(sent)).await?;
    Ok((requests, responses.into_inner()))
}

async fn next(responses: &mut Streaming<WatchResponse>) -> Result<(u64, Response)> {
    let message = timeout(HANG_TIMEOUT, responses.message()).await??.context("the stream ended")?;
    Ok((message.watch_id, message.response.context("a message is empty")?))
}

/// A stream whose watches have started. The test follows its watch 0.
struct PausedStream<'a> {
    node: &'a NodeProcess,
    requests: Requests,
    responses: Streaming<WatchResponse>,
    positions: Positions,
}

impl<'a> PausedStream<'a> {
    async fn start(node: &'a NodeProcess) -> Result<Self> {
        let (requests, mut responses) = start_watches(node, WATCHES_PER_STREAM, Vec::new()).await?;
        let mut started = BTreeMap::new();
        while (started.len() as u64) < WATCHES_PER_STREAM {
            match next(&mut responses).await? {
                (id, Response::Started(start)) => _ = started.insert(id, start.positions),
                (_, Response::Changes(_)) => {}
                (_, Response::Blocked(_)) => bail!("a client was asked for credit"),
                (_, Response::Ended(failure)) => bail!("a watch did not start: {failure:?}"),
            }
        }
        let positions = started.get(&0).and_then(|at| Positions::from_pb(at)).context("watch 0 has no position")?;
        Ok(Self { node, requests, responses, positions })
    }

    /// Checks that watch 0 receives each version once and in order. Resumes it if the node has dropped the stream.
    async fn catch_up(mut self) -> Result<()> {
        let number = |entry: Option<KeyValue>| entry.and_then(|entry| entry.value.first().copied());
        for watch_id in 2..WATCHES_PER_STREAM {
            // Saves reading their values. It fails if the node has dropped the stream.
            _ = self.requests.try_send(WatchRequest { watch_id, request: Some(Request::Stop(StopWatch {})) });
        }
        let mut seen = 0;
        while seen < VERSIONS {
            let Ok(message) = timeout(HANG_TIMEOUT, self.responses.message()).await? else {
                (self.requests, self.responses) = start_watches(self.node, 1, self.positions.to_pb()).await?;
                continue;
            };
            let batch = match message.context("the stream ended without an error")? {
                WatchResponse { response: Some(Response::Ended(failure)), .. } => bail!("a watch ended: {failure:?}"),
                WatchResponse { watch_id: 0, response: Some(Response::Changes(batch)) } => batch,
                WatchResponse { .. } => continue,
            };
            for change in batch.changes {
                let versions = (number(change.previous), number(change.entry));
                ensure!(versions == (Some(seen), Some(seen + 1)), "{versions:?} was delivered after {seen}");
                seen += 1;
            }
            let reached = Positions::from_pb(batch.position.as_slice()).context("a position is invalid")?;
            reached.iter().for_each(|(range, position)| self.positions.reach(range, position));
        }
        Ok(())
    }
}

/// One of the four nodes has no replica, and relays its watches.
#[tokio::test(flavor = "multi_thread")]
async fn paused_watchers_of_large_values_take_bounded_memory_and_miss_nothing() -> Result<()> {
    let site = Site::start(small_nodes(4).expect("unread responses")).await?;
    let docs = site.keyspace("docs", "--range --retention 1h").await?;
    docs.put("doc", vec![0; 1 << 20]).await?;
    let mut limits = Vec::new();
    let mut paused = Vec::new();
    for node in site.cluster.nodes() {
        // Waits until the node can serve previous values.
        watch_docs(node, &[]).await?;
        limits.push(peak_mib(node)? + ADDED_MIB_MAX);
        for _ in 0..STREAMS_PER_NODE {
            paused.push(PausedStream::start(node).await?);
        }
    }

    let mut reader = docs.watch().key("doc").timeout(HANG_TIMEOUT).await?;
    for version in 1..=VERSIONS {
        docs.put("doc", vec![version; 1 << 20]).timeout(HANG_TIMEOUT).await?;
        let commit = timeout(HANG_TIMEOUT, reader.try_next()).await??.context("the reader's watch ended")?;
        let is_next = matches!(&commit.events[..], [Event::Put(entry)] if entry.value.first() == Some(&version));
        ensure!(is_next, "the reader lacks version {version}");
    }
    drop(reader);
    let check_peaks =
        |when| site.cluster.nodes().zip(&limits).try_for_each(|(node, limit)| ensure_peak_below(node, *limit, when));
    check_peaks("with paused watchers")?;
    // One stream of each node catches up, while the others stay paused.
    for index in (0..paused.len()).step_by(STREAMS_PER_NODE).rev() {
        paused.remove(index).catch_up().await?;
    }
    check_peaks("after catching up")?;
    drop(paused);
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_beyond_the_memory_of_a_client_are_refused_and_others_still_start() -> Result<()> {
    const WATCHES: u64 = 8_000;
    let site = Site::start(small_nodes(1)).await?;
    site.keyspace("docs", "--range --retention 1h").await?;
    let node = site.cluster.node(1);
    watch_docs(node, &[]).await?;
    let (requests, mut responses) = start_watches(node, WATCHES, Vec::new()).await?;
    let mut answered = 0;
    let mut refused = 0;
    while answered < WATCHES {
        match next(&mut responses).await?.1 {
            Response::Changes(_) => continue,
            Response::Started(_) => {}
            Response::Blocked(_) => bail!("a client was asked for credit"),
            Response::Ended(failure) => {
                let error = ServiceError::from_failure(failure);
                ensure!(error.is_node_overload() && error.to_string().contains("memory_budget"), "{error}");
                refused += 1;
            }
        }
        answered += 1;
    }
    ensure!(0 < refused && refused < WATCHES, "{refused} of {WATCHES} watches were refused");
    let (_requests, mut other) = start_watches(node, 1, Vec::new()).await?;
    ensure!(matches!(next(&mut other).await?.1, Response::Started(_)), "the watch of another client was refused");
    drop((requests, responses));
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn rest_watchers_wait_for_the_memory_of_their_events() -> Result<()> {
    const WATCHERS: usize = 24;
    /// Long enough for the events to fill the account, and too short for the node to drop a watcher.
    const PAUSE: Duration = Duration::from_secs(2);
    let site = Site::start(small_nodes(1)).await?;
    let docs = site.keyspace("docs", "--range --retention 1h").await?;
    let start = docs.put("start", "").await?.0;
    for version in 0..VERSIONS {
        docs.put(format!("doc/{version}"), vec![b'x'; 1 << 20]).await?;
    }
    let watch = async || {
        let socket = paused_socket(64 << 10)?;
        let mut stream = socket.connect(site.cluster.node(1).http_address().parse()?).await?;
        // HTTP/1.0 has no chunks that could divide a key.
        let target = format!("/v1/keyspaces/docs/watch?after_version={start}&limit={VERSIONS}");
        stream.write_all(format!("GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await?;
        sleep(PAUSE).await;
        let mut events = String::new();
        timeout(HANG_TIMEOUT, stream.read_to_string(&mut events)).await??;
        let versions: Vec<u8> = events.split("\"doc/").skip(1).filter_map(|rest| rest.get(..1)?.parse().ok()).collect();
        let last_line = events.trim_end().lines().next_back().unwrap_or_default();
        ensure!(versions == Vec::from_iter(0..VERSIONS), "got {versions:?}, and last {last_line:.200}");
        anyhow::Ok(())
    };
    try_join_all((0..WATCHERS).map(|_| watch())).await?;
    site.cluster.finish().await
}
