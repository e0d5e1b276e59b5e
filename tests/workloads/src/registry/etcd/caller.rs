//! The processes that send transactions, hold leases and compact, and the recording of their requests.
//!
//! Invariants: no request is repeated. No compaction passes the reference watcher, which must receive every revision.

use anyhow::Result;
use kv_checkers::etcd::history::{Outcome, Refusal, Request};
use rand::RngExt as _;
use tokio::time::timeout;
use tonic::Status;

use super::requests::{Generator, UNBOUNDED, unconditional};
use super::run::{REQUEST_TIMEOUT, Run, tolerate};
use crate::etcd::pb::compare::{CompareTarget, TargetUnion};
use crate::etcd::pb::request_op::Request as Step;
use crate::etcd::pb::response_op::Response;
use crate::etcd::{EtcdClient, pb, revision_of};

pub(super) const LEASE_SECONDS: u32 = 3;
/// The most pauses for which a holder keeps a lease. It renews the lease after a third of them.
const LEASE_PAUSES_MAX: usize = 20;
/// The chance of a compaction after a pause, which gives about one in two seconds.
const COMPACTION_CHANCE: f64 = 0.08;
/// The chance that a process changes its node without an error.
const NODE_CHANGE_CHANCE: f64 = 0.02;

/// How a holder's leases end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseEnd {
    Expiry,
    Revocation,
}

/// A process with one request in flight.
pub(super) struct Caller<'a> {
    run: &'a Run,
    generator: Generator<'a>,
    client: Option<EtcdClient>,
}

impl<'a> Caller<'a> {
    pub(super) fn new(run: &'a Run) -> Self {
        Self { run, generator: Generator::new(run), client: None }
    }

    /// Sends requests in bursts, because a read directly after a write exposes a lagging replica. A fault ends a burst.
    pub(super) async fn transact(mut self, burst: usize) -> Result<()> {
        while self.pace().await {
            for _ in 0..burst {
                let txn = self.generator.request();
                if matches!(self.send(Request::Txn(txn)).await?, Outcome::NotApplied | Outcome::Unknown) {
                    break;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn hold_leases(mut self, end: LeaseEnd) -> Result<()> {
        while self.pace().await {
            let lease = self.run.unique_number().into();
            let Outcome::Done { .. } = self.send(Request::Grant { lease, seconds: LEASE_SECONDS }).await? else {
                continue;
            };
            self.run.state.lock().lease = lease;
            let puts = self.generator.leased_puts(lease);
            self.send(Request::Txn(puts)).await?;
            for _ in 0..self.generator.rng.random_range(0..LEASE_PAUSES_MAX) {
                if !self.pace().await {
                    break;
                }
                if self.generator.rng.random_ratio(1, 3) {
                    self.send(Request::Renew(lease)).await?;
                }
            }
            if end == LeaseEnd::Revocation {
                self.send(Request::Revoke(lease)).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn compact(mut self) -> Result<()> {
        while self.pace().await {
            // Until the first revisions are hidden, no request or watch can be refused.
            let is_overdue = self.run.state.lock().compacted < 5;
            if is_overdue || self.generator.rng.random_bool(COMPACTION_CHANCE) {
                let recorded = self.run.state.lock().recorded_revision();
                let target = self.generator.revision().min(recorded);
                if let Outcome::Done { .. } = self.send(Request::Compact(target)).await? {
                    self.run.state.lock().compacted = target;
                }
            }
        }
        Ok(())
    }

    /// Reads all keys once none has a lease, and returns the revision of that read.
    pub(super) async fn await_end_of_leases(mut self) -> Result<i64> {
        let no_lease = pb::Compare {
            key: UNBOUNDED,
            range_end: UNBOUNDED,
            target: CompareTarget::Lease.into(),
            target_union: Some(TargetUnion::Lease(0)),
            ..Default::default()
        };
        let all = pb::RangeRequest { key: UNBOUNDED, range_end: UNBOUNDED, ..Default::default() };
        let txn = pb::TxnRequest { compare: vec![no_lease], ..unconditional([Step::RequestRange(all)]) };
        loop {
            if let Outcome::Done { revision, response } = self.send(Request::Txn(txn.clone())).await?
                && response.succeeded
            {
                return Ok(revision);
            }
            self.run.context.back_off().await;
        }
    }

    async fn pace(&mut self) -> bool {
        self.run.pace(&mut self.generator.rng).await
    }

    /// Sends and records a request. After a fault, the next request goes to a random node.
    async fn send(&mut self, request: Request) -> Result<Outcome> {
        if self.client.is_none() || self.generator.rng.random_bool(NODE_CHANGE_CHANCE) {
            self.client = self.run.connect(&mut self.generator.rng).await;
        }
        let Some(client) = &self.client else { return Ok(Outcome::NotApplied) };
        let invoke = self.run.context.now();
        let outcome = match timeout(REQUEST_TIMEOUT, Box::pin(call(client, request.clone()))).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(status)) => outcome_of_error(&status)?,
            Err(_) => Outcome::Unknown,
        };
        self.run.record(invoke, request, outcome.clone());
        if matches!(outcome, Outcome::NotApplied | Outcome::Unknown) {
            self.client = None;
        }
        Ok(outcome)
    }
}

pub(super) async fn call(client: &EtcdClient, request: Request) -> Result<Outcome, Status> {
    let header = match request {
        Request::Txn(txn) => {
            let response = call_txn(client, txn).await?;
            return Ok(Outcome::Done { revision: revision_of(response.header), response });
        }
        Request::Compact(revision) => client.call(pb::CompactionRequest { revision, physical: false }).await?.header,
        Request::Grant { lease, seconds } => {
            client.call(pb::LeaseGrantRequest { id: lease, ttl: seconds.into() }).await?.header
        }
        Request::Revoke(id) => client.call(pb::LeaseRevokeRequest { id }).await?.header,
        Request::Renew(id) => {
            let renewed = client.keep_alive(id).await?.receive().await?;
            if renewed.ttl == 0 {
                return Ok(Outcome::Refused(Refusal::LeaseNotFound));
            }
            renewed.header
        }
    };
    Ok(Outcome::Done { revision: revision_of(header), response: pb::TxnResponse::default() })
}

/// Sends a single unconditional operation through its own method.
async fn call_txn(client: &EtcdClient, txn: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
    let single = if let ([], [only]) = (&*txn.compare, &*txn.success) { only.request.clone() } else { None };
    let (header, response) = match single {
        Some(Step::RequestRange(range)) => {
            let response = client.call(range).await?;
            (response.header, Response::ResponseRange(response))
        }
        Some(Step::RequestPut(put)) => {
            let response = client.call(put).await?;
            (response.header, Response::ResponsePut(response))
        }
        Some(Step::RequestDeleteRange(delete)) => {
            let response = client.call(delete).await?;
            (response.header, Response::ResponseDeleteRange(response))
        }
        Some(Step::RequestTxn(_)) | None => return client.call(txn).await,
    };
    Ok(pb::TxnResponse { header, succeeded: true, responses: vec![pb::ResponseOp { response: Some(response) }] })
}

/// Classifies an error by its text, as etcd's clients do.
pub(super) fn outcome_of_error(status: &Status) -> Result<Outcome> {
    Ok(match status.message().strip_prefix("etcdserver: ").unwrap_or_default() {
        "mvcc: required revision has been compacted" => Outcome::Refused(Refusal::Compacted),
        "mvcc: required revision is a future revision" => Outcome::Refused(Refusal::FutureRevision),
        "requested lease not found" => Outcome::Refused(Refusal::LeaseNotFound),
        "no leader" | "too many requests" | "mvcc: database space exceeded" => Outcome::NotApplied,
        _ => {
            tolerate(status)?;
            Outcome::Unknown
        }
    })
}
