//! Reads and assigns the public types of e55afe38. It is compiled, and never run.
//!
//! Builders and handles have no public fields, and are only imported.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use kv_client::connection::{CallError, ConnectionError};
use kv_client::{
    Admin, Batch, BatchGet, BatchResult, Bytes, CacheRequest, Cached, CasResult, Client, ClientBuilder, Commit,
    CompareAndSet, ConditionalWrite, Consistency, Consumer, ConsumerListing, ConsumerPart, ConsumerRequest,
    ConsumerState, Cursor, Data, Delete, DeleteRange, DeleteRangeError, Deleted, Delivery, Either, EitherResult,
    Election, Entry, Epoch, Error, Event, Expecting, Expire, Get, GetTimeToLive, Increment, Incremented, Keyspace,
    KeyspaceId, Leader, Lease, LeaseId, LeaseInfo, LeaseRequest, Lock, LockClaim, LockMode, LockRequest, NodeId,
    Outcome, Page, Put, RangeDeleted, Redis, RedisError, ReplicaRoute, Reply, Result, Routes, RunTransaction, Scan,
    ScanPageRequest, ScanStream, ServiceError, ShardId, ShardRoute, Snapshot, SpreadBatch, SpreadPart, TakeSnapshot,
    TimeToLive, Timestamp, Trace, Transaction, TransactionScan, Validity, Watch, WatchPosition, WatchStream,
};

fn main() {}

fn is<T>(value: T) -> T {
    value
}

fn field<T>(_: &mut T) {}

fn batch_result(today: BatchResult) -> BatchResult {
    match today {
        BatchResult::Applied { version, deleted } => BatchResult::Applied {
            version: is::<Timestamp>(version), deleted: is::<u32>(deleted),
        },
        BatchResult::Refused { condition, current } => BatchResult::Refused {
            condition: is::<usize>(condition), current: is::<Option<Entry>>(current),
        },
    }
}

fn cas_result(today: CasResult) -> CasResult {
    match today {
        CasResult::Applied { version } => CasResult::Applied { version: is::<Timestamp>(version) },
        CasResult::Refused { current } => CasResult::Refused { current: is::<Option<Entry>>(current) },
    }
}

fn commit(today: &mut Commit) {
    field::<Vec<Event>>(&mut today.events);
    field::<Vec<Option<Entry>>>(&mut today.previous);
    field::<Vec<_>>(&mut today.changes);
}

fn consistency(today: Consistency) -> Consistency {
    match today {
        Consistency::Linearizable => Consistency::Linearizable,
        Consistency::Lease => Consistency::Lease,
        Consistency::Stale { max } => Consistency::Stale { max: is::<Duration>(max) },
        Consistency::Snapshot { at } => Consistency::Snapshot { at: is::<Timestamp>(at) },
    }
}

fn consumer_listing(today: &mut ConsumerListing) {
    field::<String>(&mut today.name);
    field::<Bytes>(&mut today.prefix);
    field::<u16>(&mut today.parts);
}

fn consumer_part(today: &mut ConsumerPart) {
    field::<Option<LockClaim>>(&mut today.reader);
    field::<Option<Timestamp>>(&mut today.waiting);
    field::<bool>(&mut today.is_lost);
}

fn consumer_state(today: &mut ConsumerState) {
    field::<Bytes>(&mut today.prefix);
    field::<Vec<LockClaim>>(&mut today.members);
    field::<Vec<ConsumerPart>>(&mut today.parts);
}

fn delete_range_error(DeleteRangeError { deleted, error }: DeleteRangeError) -> DeleteRangeError {
    DeleteRangeError { deleted: is::<u64>(deleted), error: is::<Error>(error) }
}

fn deleted(Deleted { version, existed }: Deleted) -> Deleted {
    Deleted { version: is::<Timestamp>(version), existed: is::<bool>(existed) }
}

fn either_result(today: &mut EitherResult) {
    field::<bool>(&mut today.succeeded);
    field::<Timestamp>(&mut today.version);
    field::<u32>(&mut today.deleted);
}

fn entry(Entry { key, value, version }: Entry) -> Entry {
    Entry { key: is::<Bytes>(key), value: is::<Bytes>(value), version: is::<Timestamp>(version) }
}

fn epoch(Epoch(number): Epoch) -> Epoch {
    Epoch(is::<u64>(number))
}

fn error(today: Error) -> Error {
    match today {
        Error::Service { error, outcome, attempts } => Error::Service {
            error: is::<ServiceError>(error), outcome: is::<Outcome>(outcome), attempts: is::<u32>(attempts),
        },
        Error::Connection { error, outcome, attempts } => Error::Connection {
            error: is::<ConnectionError>(error), outcome: is::<Outcome>(outcome), attempts: is::<u32>(attempts),
        },
        Error::DeadlineExceeded { timeout, attempts, outcome, last } => Error::DeadlineExceeded {
            timeout: is::<Duration>(timeout), attempts: is::<u32>(attempts), outcome: is::<Outcome>(outcome),
            last: is::<Option<Box<CallError>>>(last),
        },
        Error::Usage { why } => Error::Usage { why: is::<String>(why) },
    }
}

fn event(today: Event) -> Event {
    match today {
        Event::Put(inner) => Event::Put(is::<Entry>(inner)),
        Event::Deleted { key, version } => Event::Deleted { key: is::<Bytes>(key), version: is::<Timestamp>(version) },
    }
}

fn incremented(Incremented { value, version }: Incremented) -> Incremented {
    Incremented { value: is::<i64>(value), version: is::<Timestamp>(version) }
}

fn keyspace_id(KeyspaceId(number): KeyspaceId) -> KeyspaceId {
    KeyspaceId(is::<u32>(number))
}

fn leader(Leader { value, token }: Leader) -> Leader {
    Leader { value: is::<String>(value), token: is::<Timestamp>(token) }
}

fn lease_id(LeaseId(number): LeaseId) -> LeaseId {
    LeaseId(is::<u64>(number))
}

fn lease_info(today: &mut LeaseInfo) {
    field::<LeaseId>(&mut today.id);
    field::<String>(&mut today.owner);
    field::<Duration>(&mut today.ttl);
    field::<Duration>(&mut today.left);
}

fn lock_claim(today: &mut LockClaim) {
    field::<String>(&mut today.owner);
    field::<LockMode>(&mut today.mode);
    field::<Timestamp>(&mut today.token);
    field::<bool>(&mut today.holds);
}

fn lock_mode(today: LockMode) -> LockMode {
    match today {
        LockMode::Exclusive => LockMode::Exclusive,
        LockMode::Shared => LockMode::Shared,
        LockMode::Among(inner) => LockMode::Among(is::<u32>(inner)),
    }
}

fn node_id(NodeId(number): NodeId) -> NodeId {
    NodeId(is::<u64>(number))
}

fn outcome(today: Outcome) -> Outcome {
    match today {
        Outcome::NotApplied => Outcome::NotApplied,
        Outcome::Unknown => Outcome::Unknown,
    }
}

fn page(Page { entries, next }: Page) -> Page {
    Page { entries: is::<Vec<Entry>>(entries), next: is::<Option<Cursor>>(next) }
}

fn range_deleted(RangeDeleted { deleted, atomic, version }: RangeDeleted) -> RangeDeleted {
    RangeDeleted { deleted: is::<u64>(deleted), atomic: is::<bool>(atomic), version: is::<Timestamp>(version) }
}

fn redis_error(today: RedisError) -> RedisError {
    match today {
        RedisError::Reply(inner) => RedisError::Reply(is::<String>(inner)),
        RedisError::Request(inner) => RedisError::Request(is::<Error>(inner)),
    }
}

fn replica_route(ReplicaRoute { node, address, voter }: ReplicaRoute) -> ReplicaRoute {
    ReplicaRoute { node: is::<NodeId>(node), address: is::<Arc<str>>(address), voter: is::<bool>(voter) }
}

fn reply(today: Reply) -> Reply {
    match today {
        Reply::Null => Reply::Null,
        Reply::NullArray => Reply::NullArray,
        Reply::Status(inner) => Reply::Status(is::<Cow<'static, str>>(inner)),
        Reply::Error(inner) => Reply::Error(is::<Cow<'static, str>>(inner)),
        Reply::Integer(inner) => Reply::Integer(is::<i64>(inner)),
        Reply::Bulk(inner) => Reply::Bulk(is::<Bytes>(inner)),
        Reply::Double(inner) => Reply::Double(is::<f64>(inner)),
        Reply::Boolean(inner) => Reply::Boolean(is::<bool>(inner)),
        Reply::Array(inner) => Reply::Array(is::<Vec<Reply>>(inner)),
        Reply::Set(inner) => Reply::Set(is::<Vec<Reply>>(inner)),
        Reply::Map(inner) => Reply::Map(is::<Vec<(Reply, Reply)>>(inner)),
        Reply::Pairs(inner) => Reply::Pairs(is::<Vec<(Reply, Reply)>>(inner)),
        Reply::NestedMap(inner) => Reply::NestedMap(is::<Vec<(Reply, Reply)>>(inner)),
        Reply::Text(inner) => Reply::Text(is::<String>(inner)),
    }
}

fn service_error(today: ServiceError) -> ServiceError {
    match today {
        ServiceError::Invalid { violations } => ServiceError::Invalid { violations },
        ServiceError::DeadlineMissing => ServiceError::DeadlineMissing,
        ServiceError::DeadlineExceeded { stage, outcome } => ServiceError::DeadlineExceeded {
            stage: is::<String>(stage), outcome: is::<Outcome>(outcome),
        },
        ServiceError::KeyspaceNotFound { name } => ServiceError::KeyspaceNotFound { name: is::<String>(name) },
        ServiceError::ShardNotFound { shard } => ServiceError::ShardNotFound { shard: is::<ShardId>(shard) },
        ServiceError::NotFound { what, name } => ServiceError::NotFound {
            what: is::<String>(what), name: is::<String>(name),
        },
        ServiceError::AlreadyExists { what, name } => ServiceError::AlreadyExists {
            what: is::<String>(what), name: is::<String>(name),
        },
        ServiceError::ClusterMismatch { ours, theirs } => ServiceError::ClusterMismatch {
            ours: is::<String>(ours), theirs: is::<String>(theirs),
        },
        ServiceError::CursorMismatch => ServiceError::CursorMismatch,
        ServiceError::CrossShard { first, second } => ServiceError::CrossShard {
            first: is::<ShardId>(first), second: is::<ShardId>(second),
        },
        ServiceError::NotLeader { hint } => ServiceError::NotLeader { hint },
        ServiceError::StaleRoute { hint } => ServiceError::StaleRoute { hint },
        ServiceError::NoLeader { shard, retry_after } => ServiceError::NoLeader {
            shard: is::<ShardId>(shard), retry_after: is::<Duration>(retry_after),
        },
        ServiceError::OutcomeUnknown { shard, retry_after } => ServiceError::OutcomeUnknown {
            shard: is::<ShardId>(shard), retry_after: is::<Duration>(retry_after),
        },
        ServiceError::SessionStale { sequence } => ServiceError::SessionStale { sequence: is::<u64>(sequence) },
        ServiceError::Overloaded { queue, retry_after } => ServiceError::Overloaded {
            queue: is::<String>(queue), retry_after: is::<Duration>(retry_after),
        },
        ServiceError::ReadOnly { why, retry_after } => ServiceError::ReadOnly {
            why: is::<String>(why), retry_after: is::<Duration>(retry_after),
        },
        ServiceError::SnapshotUnavailable { asked, why } => ServiceError::SnapshotUnavailable {
            asked: is::<u64>(asked), why: is::<String>(why),
        },
        ServiceError::Conflict { what, planned, found } => ServiceError::Conflict {
            what: is::<String>(what), planned: is::<u64>(planned), found: is::<u64>(found),
        },
        ServiceError::Refused { why, force } => ServiceError::Refused {
            why: is::<String>(why), force: is::<String>(force),
        },
        ServiceError::NotReady { why, retry_after } => ServiceError::NotReady {
            why: is::<String>(why), retry_after: is::<Duration>(retry_after),
        },
        ServiceError::Internal { why, outcome } => ServiceError::Internal {
            why: is::<String>(why), outcome: is::<Outcome>(outcome),
        },
        ServiceError::Foreign { code, message } => ServiceError::Foreign { code, message: is::<String>(message) },
    }
}

fn shard_id(ShardId(number): ShardId) -> ShardId {
    ShardId(is::<u64>(number))
}

fn spread_part(SpreadPart { operations, result }: SpreadPart) -> SpreadPart {
    SpreadPart { operations: is::<Vec<usize>>(operations), result: is::<Result<BatchResult>>(result) }
}

fn time_to_live(today: TimeToLive) -> TimeToLive {
    match today {
        TimeToLive::Forever => TimeToLive::Forever,
        TimeToLive::Left(inner) => TimeToLive::Left(is::<Duration>(inner)),
    }
}

fn timestamp(Timestamp(number): Timestamp) -> Timestamp {
    Timestamp(is::<u64>(number))
}
