//! Serves an etcd call that only reads, from the local replica.
//!
//! Invariants: no reply shows revisions that are due to be raised, or the state of a replica that is still being built.

use std::time::Duration;

use kv_node_state::admission::DiskUse;
use kv_node_state::errors;
use kv_node_state::work::ReadKind;
use kv_proto::errors::ServiceError;
use kv_proto::limits::ANSWER_BYTES_MAX;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::etcd::shard::{self, EventsRequest, Status};
use kv_proto::pb::v1::{EtcdRequest, EtcdResponse, ReadOptions};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::EncodedCommand;
use kv_raft::data_engine::{ReadKeys, ReadView, StoreSize};
use kv_raft::replica::{ProposeResults, ReadError};
use tokio::time::{Instant, timeout_at};

use super::{ANY_REPLICA, NO_CALL, call_of, serving_generation};
use crate::requests::Kind as _;
use crate::requests::local::Call;

/// A replica that has no events to report is at most this far behind its leader.
const IDLE_STALENESS_MS: u64 = 1000;

/// How long a poll waits for a follower that is known to lag. It exceeds the usual delay of commit notifications.
const LAGGING_WAIT: Duration = Duration::from_millis(25);

pub(in crate::requests) async fn read(request: &EtcdRequest, call: &Call<'_>) -> Result<EtcdResponse, ServiceError> {
    let asked = call_of(request);
    let view = match &asked.kind {
        Some(CallKind::Events(events)) if events.wait_ms > 0 => await_events(events, call).await?,
        _ => raised_view(request.options(), call).await?,
    };
    let applied_index = view.applied().map_or(0, |applied| applied.index);
    let mut reply = match view.etcd_read_cached(asked).map_err(|error| call.failed(error, None))? {
        Some(reply) => reply,
        None => read_from_disk(view, asked.clone(), call).await?,
    };
    if let Some(CallKind::Status(with_size)) = asked.kind {
        let bytes = if with_size { store_bytes(call).await? } else { 0 };
        let catalog = call.shared.view.load();
        let keyspace = catalog.keyspace_by_id(call.space.id);
        let tenant = keyspace.and_then(|keyspace| catalog.policies().tenant(keyspace.tenant_id));
        let now = std::time::Instant::now();
        reply.status = Some(Status {
            quota_bytes: Some(tenant.map_or(0, |tenant| tenant.bytes)),
            quota_used_bytes: tenant.map_or(0, |tenant| call.shared.quotas.bytes(tenant.tenant_id, now)),
            leader: call.replica.leader().map_or(0, |leader| leader.node.0),
            applied_index,
            bytes,
            is_disk_full: call.shared.admission.admit_write(|| DiskUse::Adds).is_err(),
        });
    }
    Ok(EtcdResponse { header: Some(call.header()), reply: Some(Box::new(reply)) })
}

/// Returns the size that counts toward the quota. Until the store is counted, that is the size of its files.
async fn store_bytes(call: &Call<'_>) -> Result<u64, ServiceError> {
    let data = call.shared.host.context().data().clone();
    let shard = call.shard.id();
    let measure = move || {
        let size = data.store_size(shard)?;
        Ok(size.map_or_else(|| data.estimated_bytes(shard), StoreSize::controlled_bytes))
    };
    call.blocking(ReadKind::Point, 0, measure).await?.map_err(|error| call.failed(error, None))
}

async fn read_from_disk(view: ReadView, asked: shard::Call, call: &Call<'_>) -> Result<shard::Reply, ServiceError> {
    let (view, _cancel_on_drop) = view.cancellable();
    let now = Timestamp::from_millis(call.shared.clock.millis().unwrap_or(0));
    let (kind, bytes_max) = match &asked.kind {
        Some(CallKind::Page(page)) if page.range_end.is_empty() => (ReadKind::Point, call.value_bytes_max()),
        Some(CallKind::Txn(txn)) if txn.all_compared().all(|keys| keys.is_single()) => {
            (ReadKind::Point, ANSWER_BYTES_MAX)
        }
        // A renewal may wait for this read, so it must not queue behind scans.
        Some(CallKind::Lease(lease)) if lease.keys_from.is_none() => (ReadKind::Point, 0),
        _ => (ReadKind::Scan, ANSWER_BYTES_MAX),
    };
    call.blocking(kind, bytes_max, move || view.etcd_read(&asked, now)).await?.map_err(|error| call.failed(error, None))
}

/// Returns a view, after raising the revisions if that is due. A follower then redirects the call to the leader.
async fn raised_view(options: Option<&ReadOptions>, call: &Call<'_>) -> Result<ReadView, ServiceError> {
    loop {
        let generation = serving_generation(call)?;
        let (view, _) = call.view(options, ReadKeys::Keys(&[])).await?;
        if !view.is_voter() && !call.replica.is_leader() {
            return Err(to_leader(call));
        }
        if !view.must_raise(generation) {
            return Ok(view);
        }
        let results = ProposeResults::default();
        call.propose(EncodedCommand::etcd(&NO_CALL, generation), results.slot(0), Duration::ZERO)?;
        call.reply(results.only().await)?;
    }
}

/// Returns a view that has the first requested revision or, after the request's wait, one that is known to be recent.
async fn await_events(request: &EventsRequest, call: &Call<'_>) -> Result<ReadView, ServiceError> {
    let data = call.shared.host.context().data();
    let shard = call.shard.id();
    let mut changes = match data.try_follow(shard) {
        Some(changes) => changes,
        None => {
            let data = data.clone();
            call.blocking(ReadKind::Point, 0, move || data.follow(shard))
                .await?
                .map_err(|error| call.failed(error, None))?
        }
    };
    let now = Instant::now();
    let until =
        now + Duration::from_millis(request.wait_ms.into()).min(call.deadline.saturating_duration_since(now) / 2);
    loop {
        let view = raised_view(Some(&ANY_REPLICA), call).await?;
        let next = view.revision().unwrap_or_default() + 1;
        let start = request.start.unwrap_or_default().revision;
        if next > start {
            return Ok(view);
        }
        drop(view);
        // The caller has seen a revision that this replica lacks. A whole wait for each page would keep it behind.
        if next < start && !call.replica.is_leader() {
            timeout_at(now + LAGGING_WAIT, changes.news()).await.map_err(|_| to_leader(call))?;
        } else if timeout_at(until, changes.news()).await.is_err() {
            return raised_view(Some(&ReadOptions { max_staleness_ms: IDLE_STALENESS_MS, ..ANY_REPLICA }), call).await;
        }
    }
}

/// Returns the error that sends a call on to another replica.
fn to_leader(call: &Call<'_>) -> ServiceError {
    errors::read(ReadError::NotLeader { leader: call.replica.leader() }, &call.routing(), call.shard, 0)
}
