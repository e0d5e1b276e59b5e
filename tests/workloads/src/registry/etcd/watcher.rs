//! Watchers that record every response, request progress, and resume on a random node after a few seconds or an error.
//!
//! Invariants: a watch resumes after its last event or progress notification, as in etcd's clients. After a
//! cancellation it resumes at the compacted revision.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_checkers::etcd::history::{FIRST_REVISION, Watch, event_revision};
use rand::RngExt as _;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

use super::requests::{Generator, UNBOUNDED};
use super::run::{REQUEST_TIMEOUT, Run, tolerate};
use crate::etcd::pb::watch_request::RequestUnion;
use crate::etcd::{EtcdClient, WatchStream, pb, revision_of};

const WATCHES_PER_STREAM: i64 = 3;
/// The watch id of a response for the whole stream.
const ALL_WATCHES: i64 = -1;
const STREAM_LIFETIME_MS: Range<u64> = 500..8_000;
const REPLAY_LIFETIME_MS: Range<u64> = 200..1_500;
const STALL_MS: Range<u64> = 1_000..5_000;
const PROGRESS_INTERVAL_MS: Range<u64> = 10..400;

/// The behaviour of a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Has one watch of all keys, whose events become the model's history.
    Reference,
    /// Has several watches on its stream.
    Moving,
    /// Does not read a new stream for seconds, while writes and compactions continue.
    Stalling,
    /// Starts new watches on each stream, at past, compacted, current and future revisions.
    Replaying,
}

/// A process with one stream at a time.
pub(super) struct Watcher<'a> {
    run: &'a Run,
    role: Role,
    generator: Generator<'a>,
    /// By watch id, the requests with which the watches would resume.
    requests: BTreeMap<i64, pb::WatchCreateRequest>,
    /// By watch id, the records of the current stream.
    records: BTreeMap<i64, Watch>,
}

impl<'a> Watcher<'a> {
    pub(super) fn new(run: &'a Run, role: Role) -> Self {
        let mut generator = Generator::new(run);
        let mut requests = if role == Role::Reference {
            let all = pb::WatchCreateRequest {
                key: UNBOUNDED,
                range_end: UNBOUNDED,
                start_revision: FIRST_REVISION,
                prev_kv: true,
                ..Default::default()
            };
            BTreeMap::from([(1, all)])
        } else {
            (1..=WATCHES_PER_STREAM).map(|id| (id, generator.watch())).collect()
        };
        // In a used keyspace, even a watch from "now" could receive earlier events from a node that lags.
        let first = run.state.lock().history.first_revision();
        if first > FIRST_REVISION {
            requests.values_mut().for_each(|request| request.start_revision = first + 1);
        }
        Self { run, role, generator, requests, records: BTreeMap::new() }
    }

    /// Watches until every watch has passed the round's final revision. Fails if that takes too long after the heal.
    pub(super) async fn follow(&mut self) -> Result<()> {
        let run = self.run;
        while !self.is_settled() {
            self.use_stream().await?;
        }
        let caught_up = run.context.eventually(async {
            while !self.has_caught_up() {
                self.use_stream().await?;
            }
            anyhow::Ok(())
        });
        caught_up.await.with_context(|| format!("the {:?} watcher stays at {:?}", self.role, self.requests))?
    }

    fn is_settled(&self) -> bool {
        self.run.state.lock().final_revision.is_some()
    }

    fn has_caught_up(&self) -> bool {
        let last = self.run.state.lock().final_revision;
        last.is_some_and(|last| self.requests.values().all(|request| request.start_revision > last))
    }

    fn draw(&mut self, milliseconds: Range<u64>) -> Duration {
        Duration::from_millis(self.generator.rng.random_range(milliseconds))
    }

    /// Runs one stream on a random node, and adds its records to the history.
    async fn use_stream(&mut self) -> Result<()> {
        let is_loaded = self.run.pace(&mut self.generator.rng).await;
        let Some(client) = self.run.connect(&mut self.generator.rng).await else { return Ok(()) };
        let replays = is_loaded && self.role == Role::Replaying;
        for (id, request) in &mut self.requests {
            if replays {
                let start_revision = if self.generator.rng.random_bool(0.8) { self.generator.revision() } else { 0 };
                *request = pb::WatchCreateRequest { start_revision, ..self.generator.watch() };
            }
            request.watch_id = *id;
        }
        let stall = if is_loaded && self.role == Role::Stalling { self.draw(STALL_MS) } else { Duration::ZERO };
        let lifetime = stall + self.draw(if replays { REPLAY_LIFETIME_MS } else { STREAM_LIFETIME_MS });
        let ended = timeout(lifetime, self.receive(&client, stall)).await;
        self.run.state.lock().history.watches.extend(std::mem::take(&mut self.records).into_values());
        match ended {
            Ok(Err(error)) => tolerate(&error.downcast::<Status>()?),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Creates the watches, leaving out those that are done: a start in the future would suppress progress.
    async fn open(&mut self, client: &EtcdClient) -> Result<Option<WatchStream>, Status> {
        let last = self.run.state.lock().final_revision.unwrap_or(i64::MAX);
        let mut opened: Option<WatchStream> = None;
        for (id, request) in &self.requests {
            if request.start_revision > last {
                continue;
            }
            self.records.insert(*id, Watch { request: request.clone(), responses: Vec::new() });
            match &mut opened {
                Some(stream) => send(stream, RequestUnion::CreateRequest(request.clone())).await?,
                None => opened = Some(client.watch(request.clone()).await?),
            }
        }
        Ok(opened)
    }

    async fn receive(&mut self, client: &EtcdClient, stall: Duration) -> Result<()> {
        let Some(mut stream) = timeout(REQUEST_TIMEOUT, self.open(client)).await.unwrap_or(Ok(None))? else {
            return Ok(());
        };
        sleep(stall).await;
        // The first progress request arrives while the watches may still be catching up.
        let mut progress_due = Instant::now();
        while !self.has_caught_up() {
            if Instant::now() >= progress_due {
                send(&mut stream, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await?;
                progress_due = Instant::now() + self.draw(PROGRESS_INTERVAL_MS);
            }
            if let Ok(response) = timeout_at(progress_due, stream.receive()).await {
                self.record(&response?)?;
            }
            // Only a new stream resumes a cancelled watch.
            let mut last_responses = self.records.values().flat_map(|record| record.responses.last());
            if self.is_settled() && last_responses.any(|(_, response)| response.canceled) {
                break;
            }
        }
        Ok(())
    }

    fn record(&mut self, response: &pb::WatchResponse) -> Result<()> {
        let time = self.run.context.now();
        let is_for_stream = response.watch_id == ALL_WATCHES && !response.created;
        ensure!(is_for_stream || self.records.contains_key(&response.watch_id), "no watch expects {response:?}");
        if self.role == Role::Reference {
            let mut state = self.run.state.lock();
            let recorded = state.recorded_revision();
            ensure!(!response.canceled, "no compaction passed revision {recorded}, but its watcher got {response:?}");
            state.history.events.extend_from_slice(&response.events);
        }
        for (id, request) in &mut self.requests {
            let Some(record) = self.records.get_mut(id) else { continue };
            let is_open = record.responses.last().is_some_and(|(_, last)| !last.canceled);
            if *id == response.watch_id || (is_for_stream && is_open) {
                record.responses.push((time, response.clone()));
                request.start_revision = resume_revision(request.start_revision, response);
            }
        }
        Ok(())
    }
}

async fn send(stream: &mut WatchStream, request: RequestUnion) -> Result<(), Status> {
    stream.send(pb::WatchRequest { request_union: Some(request) }).await
}

fn resume_revision(previous: i64, response: &pb::WatchResponse) -> i64 {
    if response.canceled {
        response.compact_revision
    } else if response.created && previous != 0 {
        previous
    } else {
        response.events.last().map_or(revision_of(response.header), event_revision) + 1
    }
}
