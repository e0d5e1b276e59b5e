//! Relayed watches: any number of them start, and paused watchers delay no other client and miss no change.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{KeyChange, StartWatch, WatchPosition, WatchRequest, WatchResponse};
use kv_tests::clients::admin::Admin;
use kv_tests::cluster::settings::Settings;
use kv_tests::{gate, wait};
use kv_tier::{HANG_TIMEOUT, choose};
use tokio::time::timeout;
use tonic::Streaming;

use super::fixture::{FILES, LARGE_BYTES, RelayCluster, files_keyspace, get, header, labelled_value, put};

/// A client's stream takes at most 16,384 watches.
const WATCHES_PER_STREAM: usize = 10_000;
const KEYS_PER_BATCH: usize = 100;
/// How often each watched key is written.
const VERSIONS: usize = 3;

/// The rounds of another tenant's requests that follow a step, while the paused watchers' windows are full.
const ROUNDS_AFTER_STEP: usize = 10;

/// How often a watch may end with a retryable error within one command.
const RESUMPTIONS_MAX: usize = 3;

/// The time limit of a whole step. A limit for each message would never expire, because of progress notifications.
fn step_timeout() -> Duration {
    HANG_TIMEOUT * choose(1, 4)
}

/// Starts watches with these ids on a new connection to the relay.
async fn open_stream(relayed: &RelayCluster, starts: Vec<(u64, StartWatch)>) -> Result<Streaming<WatchResponse>> {
    let request = |(watch_id, start)| WatchRequest { watch_id, request: Some(Request::Start(start)) };
    let requests: Vec<WatchRequest> = starts.into_iter().map(request).collect();
    let requests = stream::iter(requests).chain(stream::pending());
    Ok(relayed.connect().await?.watch(requests).await?.into_inner())
}

async fn next(responses: &mut Streaming<WatchResponse>) -> Result<(u64, Response)> {
    let message = responses.message().await?.context("the stream ended")?;
    Ok((message.watch_id, message.response.context("a message is empty")?))
}

/// Runs a step while another tenant puts and gets through the relay. Each of its requests must succeed without a retry.
async fn beside_another_tenant(relayed: &RelayCluster, step: impl Future<Output = Result<()>>) -> Result<()> {
    let is_done = Cell::new(false);
    let step = async {
        timeout(step_timeout(), step).await.context("the watchers did not get their changes")??;
        is_done.set(true);
        anyhow::Ok(())
    };
    let requests = async {
        let mut kv = relayed.connect().await?;
        let mut round = 0;
        let mut rounds_after_step = 0;
        while rounds_after_step < ROUNDS_AFTER_STEP {
            let value = Bytes::from(format!("round {round}"));
            kv.put(put("default", "other", value.clone())).await.context("a put of another tenant")?;
            let entry = kv.get(get("default", "other")).await.context("a get of another tenant")?.into_inner().entry;
            ensure!(entry.as_ref().is_some_and(|entry| entry.value == value), "{entry:?} instead of {value:?}");
            round += 1;
            rounds_after_step += usize::from(is_done.get());
            gate::throttle().await;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(step, requests)?;
    Ok(())
}

async fn ensure_no_node_is_down(relayed: &RelayCluster) -> Result<()> {
    gate::eventually("the relay to report all nodes as up", || async {
        let mut nodes = Admin::to(&relayed.relay_address()).await?.nodes().await?;
        nodes.retain(|listing| listing.status.is_none());
        ensure!(nodes.is_empty(), "the relay reports as down: {nodes:?}");
        Ok(())
    })
    .await
}

fn key(number: u64) -> String {
    format!("key/{number:05}")
}

/// Returns whether the watch of a key is on the connection that reads nothing.
fn is_paused(number: u64) -> bool {
    number.is_multiple_of(10)
}

/// The values of the paused watches add up to more than 20 MiB, which is several times their transport windows.
fn value(number: u64, version: usize) -> Bytes {
    let bytes = match (is_paused(number), number % 500, number % 50) {
        (true, ..) if number < 2000 && number.is_multiple_of(100) => 300 << 10,
        (false, 1, _) => 300 << 10,
        (true, ..) | (false, _, 1) => 8 << 10,
        (false, ..) => 100,
    };
    labelled_value(&format!("{number}/{version}"), bytes)
}

/// A stream with one watch for each of some keys. A watch's id is the number of its key.
struct KeyWatches {
    responses: Streaming<WatchResponse>,
    /// The number of versions that each watch has received.
    received: BTreeMap<u64, usize>,
}

impl KeyWatches {
    /// Returns when all watches have started.
    async fn start(relayed: &RelayCluster, numbers: &[u64]) -> Result<Self> {
        let start = |number: &u64| {
            let keys = Some(Keys::Key(key(*number).into()));
            (*number, StartWatch { header: header(FILES), keys, ..StartWatch::default() })
        };
        let mut responses = open_stream(relayed, numbers.iter().map(start).collect()).await?;
        let mut starting: BTreeSet<u64> = numbers.iter().copied().collect();
        while !starting.is_empty() {
            match next(&mut responses).await? {
                (number, Response::Started(_)) => ensure!(starting.remove(&number), "watch {number} started twice"),
                (_, Response::Changes(message)) if message.changes.is_empty() => {}
                (number, other) => bail!("watch {number} got {other:?} while {} were starting", starting.len()),
            }
        }
        Ok(Self { responses, received: numbers.iter().map(|number| (*number, 0)).collect() })
    }

    /// Reads until each watch has received all versions of its key, once and in order.
    async fn expect_all_versions(&mut self) -> Result<()> {
        let mut missing = self.received.len() * VERSIONS;
        while missing > 0 {
            let (number, response) = next(&mut self.responses).await?;
            let Response::Changes(message) = response else { bail!("watch {number} got {response:?}") };
            let version = self.received.get_mut(&number).with_context(|| format!("watch {number} is unknown"))?;
            for change in message.changes {
                let entry = change.entry.context("a change has no entry")?;
                let is_next = entry.key == key(number) && entry.value == value(number, *version);
                let start = entry.value.get(..16);
                ensure!(is_next, "watch {number} expected version {version}, and got {:?} = {start:?}", entry.key);
                *version += 1;
                missing -= 1;
            }
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_relayed_watches_get_each_change_once_beside_a_paused_client() -> Result<()> {
    // A relayed watch is charged about 4.5 KiB.
    let settings = Settings::default().line("memory_budget = \"2GiB\"");
    let relayed = RelayCluster::start(settings, &[files_keyspace()]).await?;
    let files = relayed.cluster.client().await?.keyspace(FILES);
    let numbers: Vec<u64> = (0..choose(2_000, 20_000)).collect();
    let (unread, read): (Vec<u64>, Vec<u64>) = numbers.iter().copied().partition(|number| is_paused(*number));
    let starts = async {
        let readers = read.chunks(WATCHES_PER_STREAM).map(|numbers| KeyWatches::start(&relayed, numbers));
        tokio::try_join!(KeyWatches::start(&relayed, &unread), try_join_all(readers))
    };
    let (mut paused, mut readers) = timeout(step_timeout(), starts).await.context("not all watches started")??;

    let writes = async {
        for version in 0..VERSIONS {
            for numbers in numbers.chunks(KEYS_PER_BATCH) {
                let mut batch = files.batch();
                for number in numbers {
                    batch = batch.put(key(*number), value(*number, version));
                }
                batch.await?;
            }
        }
        anyhow::Ok(())
    };
    let writes_and_reads = async {
        tokio::try_join!(writes, try_join_all(readers.iter_mut().map(KeyWatches::expect_all_versions)))?;
        anyhow::Ok(())
    };
    beside_another_tenant(&relayed, writes_and_reads).await?;
    ensure_no_node_is_down(&relayed).await?;

    beside_another_tenant(&relayed, paused.expect_all_versions()).await.context("after the pause")?;
    drop((paused, readers));
    relayed.cluster.finish().await
}

/// A watch of a prefix with previous values, on its own connection.
struct PrefixWatch {
    prefix: String,
    responses: Streaming<WatchResponse>,
    start_position: Vec<WatchPosition>,
}

impl PrefixWatch {
    /// Retries, because a replica may not be able to serve previous values yet.
    async fn start(relayed: &RelayCluster, prefix: &str, after: &[WatchPosition]) -> Result<Self> {
        wait::until("a watch to start", HANG_TIMEOUT, || async {
            let start = StartWatch {
                header: header(FILES),
                keys: Some(Keys::Prefix(prefix.to_owned().into())),
                after: after.to_vec(),
                previous: true,
                ..StartWatch::default()
            };
            let mut responses = open_stream(relayed, vec![(1, start)]).await?;
            let (_, first) = next(&mut responses).await?;
            let Response::Started(started) = first else { bail!("the first response is {first:?}") };
            Ok(Self { prefix: prefix.to_owned(), responses, start_position: started.positions })
        })
        .await
    }

    /// Returns the changes of the first command, or `None` if the watch was interrupted and can be resumed.
    async fn first_command(&mut self) -> Result<Option<Vec<KeyChange>>> {
        let mut changes = Vec::new();
        // A node that needs memory resets the stream of a slow client.
        while let Ok(message) = self.responses.message().await {
            match message.and_then(|message| message.response) {
                Some(Response::Changes(message)) => {
                    changes.extend(message.changes);
                    if !message.goes_on && !changes.is_empty() {
                        return Ok(Some(changes));
                    }
                }
                Some(Response::Ended(failure)) => {
                    let error = ServiceError::from_failure(failure);
                    ensure!(error.retry().helps(), "the watch ended: {error}");
                    println!("a watch ended after {} changes: {error}", changes.len());
                    break;
                }
                other => bail!("the watch got {other:?}"),
            }
        }
        Ok(None)
    }

    /// Checks that the first command deletes exactly these keys, and has their previous values.
    async fn expect_deletions(mut self, relayed: &RelayCluster, keys: &[String]) -> Result<()> {
        for _ in 0..=RESUMPTIONS_MAX {
            let Some(changes) = self.first_command().await? else {
                self = Self::start(relayed, &self.prefix, &self.start_position).await?;
                continue;
            };
            ensure!(changes.len() == keys.len(), "the command has {} of {} changes", changes.len(), keys.len());
            for (change, key) in changes.into_iter().zip(keys) {
                let is_deleted = change.deleted && change.entry.is_some_and(|entry| entry.key == *key);
                ensure!(is_deleted, "the deletion of {key} is missing");
                let previous = change.previous.with_context(|| format!("{key} has no previous value"))?;
                ensure!(previous.value == labelled_value(key, LARGE_BYTES), "{key} has a wrong previous value");
            }
            return Ok(());
        }
        bail!("the watch was interrupted more than {RESUMPTIONS_MAX} times")
    }
}

/// One batch that deletes large values, while watchers of their previous values are paused.
pub(crate) struct LargeDeletion {
    /// The prefix of the keys, which no earlier step may have used.
    pub(crate) prefix: &'static str,
    pub(crate) values: usize,
    pub(crate) paused_watchers: usize,
}

impl LargeDeletion {
    /// Checks that another tenant is served, and that a reading watcher and then a paused one get the whole command.
    pub(crate) async fn run(&self, relayed: &RelayCluster) -> Result<()> {
        let files = relayed.cluster.client().await?.keyspace(FILES);
        let keys: Vec<String> = (0..self.values).map(|number| format!("{}{number:02}", self.prefix)).collect();
        let mut deletion = files.batch();
        for key in &keys {
            files.put(key, labelled_value(key, LARGE_BYTES)).await?;
            deletion = deletion.delete(key);
        }
        let start = || PrefixWatch::start(relayed, self.prefix, &[]);
        let mut paused = try_join_all((0..self.paused_watchers).map(|_| start())).await?;
        let reader = start().await?;

        deletion.await?;
        beside_another_tenant(relayed, reader.expect_deletions(relayed, &keys)).await?;
        ensure_no_node_is_down(relayed).await?;
        let resumed = paused.pop().context("no watcher is paused")?;
        beside_another_tenant(relayed, resumed.expect_deletions(relayed, &keys)).await.context("after the pause")
    }
}

/// Three unread streams are enough to fill the window of an HTTP/2 connection between two nodes.
#[tokio::test(flavor = "multi_thread")]
async fn watchers_that_pause_within_a_large_command_delay_no_other_client_of_the_relay() -> Result<()> {
    let settings = Settings::default().line("memory_budget = \"256MiB\"").expect("dropped unread responses");
    let relayed = RelayCluster::start(settings, &[files_keyspace()]).await?;
    LargeDeletion { prefix: "doc/", values: 16, paused_watchers: 3 }.run(&relayed).await?;
    relayed.cluster.finish().await
}
