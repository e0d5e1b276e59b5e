//! The etcd workload for a driver that decides when each request is due. The requests resemble those of Kubernetes.
//!
//! Invariants: a run has its keyspace to itself, and neither reads nor watches the revisions of earlier runs. A request
//! is repeated only if it is a read or a renewal, or was certainly not applied. Each attempt is recorded.
//!
//! Not here: pacing, and counting the requests that were served (the soak of kv-tests).

use std::error::Error;
use std::io::{self, ErrorKind};
use std::iter::successors;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kv_checkers::etcd::check;
use kv_checkers::etcd::history::{FIRST_REVISION, Outcome, Request};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use super::caller::{LEASE_SECONDS, call, outcome_of_error};
use super::requests::{UNBOUNDED, key, unconditional};
use super::run::Run;
use super::verdict::{judgement, watch_during};
use super::watcher::{Role, Watcher};
use crate::context::{Context, Judgement};
use crate::etcd::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::etcd::pb::request_op::Request as Step;
use crate::etcd::{EtcdClient, pb, revision_of};

const OBJECTS: u8 = 60;
const KEYS_PER_LEASE: u64 = 2;
const PAGE_KEYS: i64 = 20;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// The choices that determine one request.
#[derive(Debug)]
pub struct Choices {
    /// Selects the first node and the id of a new lease. Must be unique among all runs on the keyspace.
    pub number: u64,
    /// Selects the kind of request: 0 to 99.
    pub percentile: u8,
    /// Selects the key.
    pub key: u64,
    /// A unique value, in case the request is a put.
    pub value: Bytes,
}

/// One history of an etcd keyspace, which earlier runs may have used.
pub struct PacedRun {
    run: Run,
    clients: Vec<EtcdClient>,
    compaction_due: Mutex<Instant>,
}

impl PacedRun {
    /// Deletes the keys of the previous run, through the first node that responds. `clients` has one for each node.
    pub async fn begin(context: Context, clients: Vec<EtcdClient>) -> Result<Self> {
        let mut emptied = Err(Status::unavailable("there is no node"));
        for client in &clients {
            emptied = delete_all(client).await;
            if emptied.is_ok() {
                break;
            }
        }
        let run = Run::new(context);
        run.state.lock().history.earlier_revisions = emptied? - FIRST_REVISION;
        Ok(Self { run, clients, compaction_due: Mutex::new(Instant::now() + COMPACTION_INTERVAL) })
    }

    /// Runs the watchers until the context's load is over and all leases have ended, and then checks the history.
    pub async fn watch_and_judge(&self) -> Result<Judgement> {
        let run = &self.run;
        let mut reference = Watcher::new(run, Role::Reference);
        watch_during(run, &mut reference, &[Role::Moving; 2], Box::pin(async { Ok(()) })).await?;
        let report = check(&run.state.lock().history);
        Ok(judgement(&report, report.responses))
    }

    /// Sends one request. Fails unless it gets a response or a refusal that the checker judges.
    pub async fn request(&self, choices: Choices, deadline: Instant) -> Result<()> {
        let first_node = choices.number as usize % self.clients.len();
        let request = self.due_compaction().unwrap_or_else(|| self.choose(choices));
        for client in self.clients.iter().cycle().skip(first_node) {
            let invoke = self.run.context.now();
            let result = timeout_at(deadline, Box::pin(call(client, request.clone()))).await;
            let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
            let (outcome, error) = match result {
                Ok(outcome) => (Ok(outcome), None),
                Err(status) if was_never_sent(&status) => (Ok(Outcome::NotApplied), Some(status)),
                Err(status) => (outcome_of_error(&status), Some(status)),
            };
            self.run.record(invoke, request.clone(), outcome.as_ref().map_or(Outcome::Unknown, Clone::clone));
            let may_repeat = match outcome.context("no fault explains the error")? {
                Outcome::Done { .. } => {
                    if let Request::Grant { lease, .. } = request {
                        self.run.state.lock().lease = lease;
                    }
                    return Ok(());
                }
                Outcome::Refused(_) => return Ok(()),
                Outcome::NotApplied => true,
                Outcome::Unknown => is_repeatable(&request),
            };
            ensure!(may_repeat && Instant::now() + RETRY_BACKOFF < deadline, "{}", error.context("no error")?);
            sleep(RETRY_BACKOFF).await;
        }
        bail!("there is no node")
    }

    /// Compacts the older half of the revisions that the reference watcher has received.
    fn due_compaction(&self) -> Option<Request> {
        let mut due = self.compaction_due.lock();
        let state = self.run.state.lock();
        let first = state.history.first_revision();
        let target = first.midpoint(state.recorded_revision());
        (Instant::now() >= *due && target > first).then(|| {
            *due = Instant::now() + COMPACTION_INTERVAL;
            Request::Compact(target)
        })
    }

    fn choose(&self, choices: Choices) -> Request {
        let state = self.run.state.lock();
        let lease = state.lease;
        let object = key((choices.key % u64::from(OBJECTS)) as u8);
        let put =
            |key, lease| Step::RequestPut(pb::PutRequest { key, value: choices.value, lease, ..Default::default() });
        // Like kube-apiserver, a writer expects the revision that its watch has delivered. A deletion has version 0.
        let guarded = |key: Bytes, write| {
            let cached = state.history.events.iter().rev().flat_map(|event| &event.kv).find(|kv| kv.key == key);
            if_unchanged(key, cached.filter(|kv| kv.version > 0).map_or(0, |kv| kv.mod_revision), write)
        };
        let page = pb::RangeRequest { key: key(0), range_end: key(OBJECTS), limit: PAGE_KEYS, ..Default::default() };
        let read = |range| unconditional([Step::RequestRange(range)]);
        Request::Txn(match choices.percentile {
            0..2 if lease != 0 => return Request::Renew(lease),
            2..6 if lease != 0 => {
                let leased = Bytes::from(format!("m{lease}/{}", choices.key % KEYS_PER_LEASE));
                guarded(leased.clone(), put(leased, lease))
            }
            0..7 => return Request::Grant { lease: choices.number as i64 + 1, seconds: LEASE_SECONDS },
            7..31 => guarded(object.clone(), put(object, 0)),
            31..34 => {
                let delete = pb::DeleteRangeRequest { key: object.clone(), ..Default::default() };
                guarded(object, Step::RequestDeleteRange(delete))
            }
            34..38 => read(page),
            38..42 => read(pb::RangeRequest { key: object, revision: state.revision, ..page }),
            42 => read(pb::RangeRequest { count_only: true, limit: 0, ..page }),
            _ => read(pb::RangeRequest { key: object, ..Default::default() }),
        })
    }
}

fn compare_mod_revision(key: Bytes, result: CompareResult, revision: i64) -> pb::Compare {
    let target_union = Some(TargetUnion::ModRevision(revision));
    pb::Compare { key, result: result.into(), target: CompareTarget::Mod.into(), target_union, ..Default::default() }
}

/// Writes if the key was last changed at this revision, and otherwise reads the key.
fn if_unchanged(key: Bytes, revision: i64, write: Step) -> pb::TxnRequest {
    let get = Step::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
    pb::TxnRequest {
        compare: vec![compare_mod_revision(key, CompareResult::Equal, revision)],
        failure: vec![pb::RequestOp { request: Some(get) }],
        ..unconditional([write])
    }
}

/// Returns a revision at which the keyspace is empty. The deletion has a condition, so that an attempt with an unknown
/// outcome cannot delete newer keys later.
async fn delete_all(client: &EtcdClient) -> Result<i64, Status> {
    loop {
        let count = pb::RangeRequest { key: UNBOUNDED, range_end: UNBOUNDED, count_only: true, ..Default::default() };
        let found = client.call(count).await?;
        let revision = revision_of(found.header);
        if found.count == 0 {
            return Ok(revision);
        }
        let is_old = compare_mod_revision(UNBOUNDED, CompareResult::Less, revision + 1);
        let compare = vec![pb::Compare { range_end: UNBOUNDED, ..is_old }];
        let delete = pb::DeleteRangeRequest { key: UNBOUNDED, range_end: UNBOUNDED, prev_kv: false };
        client.call(pb::TxnRequest { compare, ..unconditional([Step::RequestDeleteRange(delete)]) }).await?;
    }
}

fn is_repeatable(request: &Request) -> bool {
    let Request::Txn(txn) = request else { return matches!(request, Request::Renew(_)) };
    txn.success.iter().chain(&txn.failure).all(|operation| matches!(operation.request, Some(Step::RequestRange(_))))
}

/// Recognises a refused connection, and a request that hyper cancelled in its queue because the connection was closing.
/// Go's gRPC client repeats both by itself.
fn was_never_sent(status: &Status) -> bool {
    successors(status.source(), |cause| (*cause).source()).any(|cause| {
        cause.downcast_ref().is_some_and(|error: &io::Error| error.kind() == ErrorKind::ConnectionRefused)
            || cause.to_string() == "operation was canceled"
    })
}
