//! One stream carries all watches of a client: each starts, stops, fails and resumes without affecting the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::channel::mpsc;
use kv_client::Keyspace;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{StartWatch, StopWatch, WatchPosition, WatchRequest, WatchResponse};
use kv_proto::positions::Positions;
use kv_proto::timestamp::Timestamp;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use tokio::time::timeout;
use tonic::Streaming;

const WATCHES_MAX: u64 = 16_384;

/// The state of a watch, as a client keeps it.
#[derive(Default)]
struct Watch {
    position: Positions,
    values: Vec<Bytes>,
    error: Option<ServiceError>,
}

/// A stream and its watches by id.
struct SharedStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    watches: BTreeMap<u64, Watch>,
}

impl SharedStream {
    async fn open(cluster: &Cluster, node: usize) -> Result<Self> {
        let (requests, sent) = mpsc::unbounded();
        let responses = raw::kv(&cluster.node(node).address()).await?.watch(sent).await?.into_inner();
        Ok(Self { requests, responses, watches: BTreeMap::new() })
    }

    fn start(&mut self, watch_id: u64, keys: Keys, after: Vec<WatchPosition>) -> Result<()> {
        self.watches.insert(watch_id, Watch::default());
        let start = StartWatch { keys: Some(keys), after, ..StartWatch::default() };
        Ok(self.requests.unbounded_send(WatchRequest { watch_id, request: Some(Request::Start(start)) })?)
    }

    fn stop(&mut self, watch_id: u64) -> Result<Watch> {
        self.requests.unbounded_send(WatchRequest { watch_id, request: Some(Request::Stop(StopWatch {})) })?;
        self.watches.remove(&watch_id).context("the watch is unknown")
    }

    /// Reads until every watch has failed or meets a condition.
    async fn read_until(&mut self, what: &str, is_done: impl Fn(&Watch) -> bool) -> Result<()> {
        let began = Instant::now();
        let is_waiting = |watch: &Watch| watch.error.is_none() && !is_done(watch);
        let waiting = self.watches.iter().filter(|(_, watch)| is_waiting(watch));
        let mut waiting: BTreeSet<u64> = waiting.map(|(id, _)| *id).collect();
        let read = async {
            while !waiting.is_empty() {
                let WatchResponse { watch_id, response } =
                    self.responses.message().await?.context("the stream ended")?;
                // Messages of a stopped watch may still arrive.
                let Some(watch) = self.watches.get_mut(&watch_id) else { continue };
                watch.apply(response)?;
                if !is_waiting(watch) {
                    waiting.remove(&watch_id);
                }
            }
            anyhow::Ok(())
        };
        timeout(HANG_TIMEOUT * choose(1, 4), read).await.with_context(|| format!("waiting for {what}"))??;
        println!("{what}: {:?}", began.elapsed());
        Ok(())
    }

    async fn await_starts(&mut self) -> Result<()> {
        self.read_until("the starts", |watch| !watch.position.is_empty()).await
    }

    fn errors(&self) -> Vec<(u64, &ServiceError)> {
        self.watches.iter().filter_map(|(id, watch)| Some((*id, watch.error.as_ref()?))).take(10).collect()
    }
}

impl Watch {
    fn apply(&mut self, response: Option<Response>) -> Result<()> {
        match response {
            Some(Response::Started(started)) => {
                self.position = Positions::from_pb(&started.positions).context("a position is invalid")?;
            }
            Some(Response::Changes(message)) => {
                self.values.extend(message.changes.into_iter().filter_map(|change| Some(change.entry?.value)));
                let WatchPosition { start, end, place } = message.position.context("a message has no position")?;
                self.position.reach(&KeyRange::new(start, end).context("a range is empty")?, Timestamp(place));
            }
            Some(Response::Ended(failure)) => self.error = Some(ServiceError::from_failure(failure)),
            Some(Response::Blocked(_)) | None => bail!("a client received {response:?}"),
        }
        Ok(())
    }
}

fn key(number: u64) -> Bytes {
    format!("user/{number}").into()
}

async fn write_all(keyspace: &Keyspace, count: u64, value: &'static str) -> Result<()> {
    for first in (0..count).step_by(512) {
        let numbers = first..count.min(first + 512);
        numbers.fold(keyspace.batch(), |batch, number| batch.put(key(number), value)).timeout(HANG_TIMEOUT).await?;
    }
    Ok(())
}

/// With five nodes and three replicas, the stream's node relays some of the watches.
#[tokio::test(flavor = "multi_thread")]
async fn watches_on_one_stream_stop_and_resume_exactly_while_shards_split_and_merge() -> Result<()> {
    let count = choose(512, WATCHES_MAX);
    let cluster = Cluster::start(Settings::default().nodes(5).shards(4).line("memory_budget = \"1GiB\"")).await?;
    let keyspace = cluster.client().await?.keyspace("default");
    let mut admin = cluster.admin().await?;
    let shards = admin.shards("default").await?;
    let is_replica = |node: usize, shard: usize| shards[shard].replicas.iter().any(|one| one.node_id == node as u64);
    let node = (1..=5).find(|node| !is_replica(*node, 0)).context("every node has a replica")?;
    let mut stream = SharedStream::open(&cluster, node).await?;
    (0..count).try_for_each(|id| stream.start(id, Keys::Key(key(id)), Vec::new()))?;
    stream.await_starts().await?;
    if count == WATCHES_MAX {
        stream.start(u64::MAX, Keys::Key(key(0)), Vec::new())?;
        stream.await_starts().await?;
        let refusal = stream.stop(u64::MAX)?.error;
        ensure!(matches!(refusal, Some(ServiceError::Overloaded { .. })), "one watch too many got {refusal:?}");
    }
    write_all(&keyspace, count, "1").await?;
    stream.read_until("the first changes", |watch| !watch.values.is_empty()).await?;
    ensure!(stream.errors().is_empty(), "{:?}", stream.errors());

    // These watches are stopped with unread changes on the stream, and resume under new ids.
    write_all(&keyspace, count, "2").await?;
    let stopped: Vec<_> = (0..count).step_by(2).map(|id| Ok((id, stream.stop(id)?))).collect::<Result<_>>()?;
    let first_shard = admin.first_shard("default").await?;
    admin.split_and_wait(first_shard, "").await?;
    for (id, Watch { position, values, .. }) in stopped {
        stream.start(count + id, Keys::Key(key(id)), position.to_pb())?;
        stream.watches.entry(count + id).or_default().values = values;
    }
    stream.read_until("the resumed changes", |watch| watch.values.len() >= 2).await?;
    admin.merge_and_wait(first_shard).await?;
    write_all(&keyspace, count, "3").await?;
    stream.read_until("the last changes", |watch| watch.values.len() >= 3).await?;
    ensure!(stream.errors().is_empty(), "{:?}", stream.errors());
    ensure!(stream.watches.values().all(|watch| watch.values == ["1", "2", "3"]), "a change was repeated");

    let began = Instant::now();
    stream.watches.keys().copied().collect::<Vec<_>>().into_iter().try_for_each(|id| stream.stop(id).map(drop))?;
    wait::until("the nodes to release all watches", HANG_TIMEOUT, || async {
        ensure!(cluster.counter_total("kv_watches").await? == 0);
        Ok(())
    })
    .await?;
    println!("the stops: {:?}", began.elapsed());
    drop(stream);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_lacks_a_shard_is_refused_and_the_stream_continues() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(3)).await?;
    let mut stream = SharedStream::open(&cluster, 1).await?;
    let all = || Keys::Prefix("user/".into());
    stream.start(0, all(), Vec::new())?;
    stream.await_starts().await?;
    let position = stream.stop(0)?.position.to_pb();
    for (id, missing) in (1..).zip(0..3) {
        let mut partial = position.clone();
        partial.remove(missing);
        stream.start(id, all(), partial)?;
    }
    stream.start(4, all(), position)?;
    stream.await_starts().await?;
    let errors = stream.errors();
    ensure!(errors.iter().map(|(id, _)| *id).eq(1..=3), "{errors:?}");
    ensure!(errors.iter().all(|(_, error)| error.to_string().contains("only some of the watched keys")), "{errors:?}");
    drop(stream);
    cluster.finish().await
}
