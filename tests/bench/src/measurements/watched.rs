//! Benchmarks put latency and event delivery latency with thousands of open watches, on kv and etcd in turn.
//!
//! Not here: completeness of events (`tests/tests/data/watch.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::Consistency;
use kv_load::{ClusterTarget, Operation, Target};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{StartWatch, WatchRequest};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use rand::RngExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use crate::etcd::{Etcd, Spread};
use crate::etcd_client;
use crate::measurements::footprint::{pids, raise, resident};
use crate::results::{KV, Results};

/// Watches per stream.
const WATCHES: u64 = 100;
/// One stream in this many is never read. Its watches cover all keys.
const STALLED_ONE_IN: u64 = 10;
const PREFIX: &str = "watched/";
/// The exclusive end of the prefix's range.
const BEHIND: &str = "watched0";
const WRITERS: usize = 64;
/// Each writer's delay between writes. Keeps the nodes busy without saturating the CPUs.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const VALUE_BYTES: usize = 128;

/// The changed values from a stream of watches. Dropping it cancels the watches.
type EventStream = BoxStream<'static, Result<Vec<Bytes>>>;

/// The size of the benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extent {
    /// The number of watch streams. There is one key per watch, and most watches cover a single key.
    pub(crate) streams: u64,
    /// The duration of the puts without watches, and of those with them.
    pub(crate) round: Duration,
}

impl Extent {
    fn keys(self) -> u64 {
        self.streams * WATCHES
    }

    fn stalled(self) -> u64 {
        self.streams / STALLED_ONE_IN
    }
}

/// The keys that a watch covers.
#[derive(Clone, Debug)]
enum WatchScope {
    One(String),
    All,
}

/// The watch protocol.
#[derive(Clone, Copy)]
enum Protocol {
    Kv,
    Etcd,
}

/// One system under load, and its measurements so far.
struct System<T> {
    protocol: Protocol,
    extent: Extent,
    /// One connection or client each.
    targets: Vec<T>,
    addresses: Vec<String>,
    pids: Vec<u32>,
    /// Write latencies without watches, in milliseconds.
    alone: Vec<f64>,
    /// Write latencies with watches, in milliseconds.
    watched: Vec<f64>,
    /// Milliseconds from sending a write to receiving its event.
    deliveries: Vec<f64>,
    /// Memory of each node, in MiB.
    before: Vec<f64>,
    most: Vec<f64>,
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:06}")
}

/// Runs one round. Both systems stay up and receive load in turn.
pub(crate) async fn measure(lines: &[String], extent: Extent, etcd: Option<&Etcd>) -> Result<Results> {
    let cluster = Cluster::start(Settings { lines: lines.to_vec(), ..Settings::default() }).await?;
    let client = cluster.client().await?;
    let target = ClusterTarget::new(client.keyspace("default"), Consistency::Linearizable);
    let began = Instant::now();
    let mut kv =
        System::begin((Protocol::Kv, extent), vec![target], cluster.endpoints(), pids(&cluster), began).await?;
    let mut other = match etcd {
        None => None,
        Some(etcd) => {
            let targets = etcd.targets(Spread::Members, false).await?;
            Some(System::begin((Protocol::Etcd, extent), targets, etcd.addresses().to_vec(), etcd.pids(), began).await?)
        }
    };
    kv.round(began).await?;
    if let Some(other) = &mut other {
        other.round(began).await?;
    }
    client.close().await;
    cluster.discard().await?;
    let mut results = Results::default();
    results
        .set_parameter("watches", extent.keys() as f64)
        .set_parameter("stalled", (extent.stalled() * WATCHES) as f64);
    kv.record(KV, &mut results)?;
    if let Some((etcd, other)) = etcd.zip(other) {
        results.set_name("etcd", &etcd.version().await?);
        other.record("etcd", &mut results)?;
    }
    Ok(results)
}

impl<T: Target> System<T> {
    async fn begin(
        (protocol, extent): (Protocol, Extent),
        targets: Vec<T>,
        addresses: Vec<String>,
        pids: Vec<u32>,
        began: Instant,
    ) -> Result<Self> {
        let alone = Vec::new();
        let watched = Vec::new();
        let deliveries = Vec::new();
        let mut system = Self {
            protocol,
            extent,
            targets,
            addresses,
            pids,
            alone,
            watched,
            deliveries,
            before: Vec::new(),
            most: Vec::new(),
        };
        system.write(began, Duration::from_secs(2)).await?;
        system.before = resident(&system.pids)?;
        system.most.clone_from(&system.before);
        Ok(system)
    }

    async fn round(&mut self, began: Instant) -> Result<()> {
        self.alone.extend(self.write(began, self.extent.round).await?);
        let ended = Arc::new(AtomicBool::new(false));
        let mut readers = JoinSet::new();
        let mut stalled = Vec::new();
        for number in 0..self.extent.streams {
            let events = self.open(number).await?;
            if number < self.extent.stalled() {
                stalled.push(events);
            } else {
                readers.spawn(read(events, began, Arc::clone(&ended)));
            }
        }
        self.watched.extend(self.write(began, self.extent.round).await?);
        raise(&mut self.most, resident(&self.pids)?);
        ended.store(true, Ordering::Relaxed);
        // A final write to each key wakes the readers.
        let last = stream::iter(0..self.extent.keys())
            .map(|number| self.put(usize::try_from(number).unwrap_or(0), key(number), vec![0; 8]));
        last.buffer_unordered(WRITERS).try_collect::<Vec<()>>().await?;
        while let Some(read) = readers.join_next().await {
            self.deliveries.extend(read??);
        }
        Ok(())
    }

    /// Writes through the targets round-robin.
    fn put(&self, turn: usize, key: String, value: Vec<u8>) -> impl Future<Output = Result<()>> + Send + use<T> {
        let target = self.targets.get(turn % self.targets.len().max(1)).cloned();
        async move {
            let target = target.context("there are targets")?;
            let put = target.operate(Operation::Put(key.into(), value.into())).await;
            put.map(drop).map_err(|error| anyhow::anyhow!("{error}"))
        }
    }

    /// Returns each write's latency in milliseconds.
    async fn write(&self, began: Instant, time: Duration) -> Result<Vec<f64>> {
        let until = Instant::now() + time;
        let writers = (0..WRITERS).map(|writer| async move {
            let mut took = Vec::new();
            while Instant::now() < until {
                let sent = Instant::now();
                let mut value = vec![b'v'; VALUE_BYTES];
                let nanos = u64::try_from((sent - began).as_nanos())?;
                value.splice(..8, nanos.to_be_bytes());
                let number = rand::rng().random_range(0..self.extent.keys());
                self.put(writer, key(number), value).await?;
                took.push(sent.elapsed().as_secs_f64() * 1e3);
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Ok::<_, anyhow::Error>(took)
        });
        Ok(futures::future::try_join_all(writers).await?.concat())
    }

    /// Creates a stream's watches and waits for their confirmation.
    async fn open(&self, number: u64) -> Result<EventStream> {
        let node = usize::try_from(number)? % self.addresses.len().max(1);
        let address = self.addresses.get(node).context("there are nodes")?;
        let which = |watch| {
            if number < self.extent.stalled() {
                WatchScope::All
            } else {
                WatchScope::One(key(number * WATCHES + watch))
            }
        };
        let watches: Vec<_> = (0..WATCHES).map(which).collect();
        match self.protocol {
            Protocol::Kv => open_kv(address, watches).await,
            Protocol::Etcd => {
                let range = |which| match which {
                    WatchScope::One(key) => (key.into(), Bytes::new()),
                    WatchScope::All => (PREFIX.into(), BEHIND.into()),
                };
                etcd_client::watch(address, watches.into_iter().map(range).collect()).await
            }
        }
    }

    fn record(self, system: &str, results: &mut Results) -> Result<()> {
        let rate = self.watched.len() as f64 / self.extent.round.as_secs_f64();
        let events = self.deliveries.len() as f64;
        let grown_mib = self.before.iter().zip(&self.most).map(|(before, most)| most - before).fold(0.0, f64::max);
        results.of("put without watches", system).add_percentiles("ms", self.alone)?;
        results.of("put with watches", system).add_percentiles("ms", self.watched)?.add("throughput", "/s", rate).add(
            "memory growth of a node",
            "MiB",
            grown_mib,
        );
        results.of("from put to event", system).add_percentiles("ms", self.deliveries)?.add("events", "", events);
        Ok(())
    }
}

async fn open_kv(address: &str, watches: Vec<WatchScope>) -> Result<EventStream> {
    let mut client = KvServiceClient::connect(format!("http://{address}")).await?;
    let (requests, sent) = mpsc::channel(watches.len());
    let mut waiting = watches.len();
    for (watch_id, which) in (1..).zip(watches) {
        let keys = Some(match which {
            WatchScope::One(key) => Keys::Key(key.into()),
            WatchScope::All => Keys::Prefix(PREFIX.into()),
        });
        let start = Some(Request::Start(StartWatch { keys, ..Default::default() }));
        requests.try_send(WatchRequest { watch_id, request: start })?;
    }
    let mut answers = client.watch(ReceiverStream::new(sent)).await?.into_inner();
    while waiting > 0 {
        match answers.message().await?.and_then(|answer| answer.response).context("the stream ended")? {
            Response::Started(_) => waiting -= 1,
            Response::Changes(_) | Response::Blocked(_) => {}
            Response::Ended(failure) => anyhow::bail!("{}", failure.message),
        }
    }
    // Keep the request sender alive, or the stream ends.
    let events = stream::try_unfold((answers, requests), |(mut answers, requests)| async move {
        let Some(answer) = answers.message().await? else { return Ok(None) };
        let changes = if let Some(Response::Changes(changes)) = answer.response { changes.changes } else { Vec::new() };
        let values = changes.into_iter().filter_map(|change| Some(change.entry?.value)).collect();
        Ok(Some((values, (answers, requests))))
    });
    Ok(events.boxed())
}

/// Reads events up to the final writes, and returns their delivery latencies in milliseconds.
async fn read(mut events: EventStream, began: Instant, ended: Arc<AtomicBool>) -> Result<Vec<f64>> {
    let mut took = Vec::new();
    let mut last = 0;
    while let Some(values) = events.try_next().await? {
        for value in values {
            let nanos = value.first_chunk().map_or(0, |sent| u64::from_be_bytes(*sent));
            if nanos > 0 {
                took.push((began.elapsed() - Duration::from_nanos(nanos)).as_secs_f64() * 1e3);
            } else if ended.load(Ordering::Relaxed) {
                last += 1;
            }
        }
        if last == WATCHES {
            return Ok(took);
        }
    }
    ensure!(last == WATCHES, "a stream of watches ended");
    Ok(took)
}
