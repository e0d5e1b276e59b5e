//! What is particular to each kind of request, a file for each: what may be wrong with it, its keys, its weight, how it is read
//! or what it changes, and its response.
//!
//! Invariants: kinds are told apart here and nowhere above; a kind is added by its file and its line in [`kinds`].
//!
//! Not here: the way that all of them take (serve).

mod batch_get;
mod batch_write;
mod compare_and_set;
mod delete;
mod get;
mod key_writes;
mod participate;
mod put;
mod take_snapshot;
mod take_turn;
mod transact;
mod writes;
pub mod scan;

pub mod encryption;
pub mod lease_access;
pub mod local;
pub mod max_age;
pub mod parts;
pub mod validate;

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{LeaseId, ShardId};
use kv_proto::keys::Layout;
use kv_proto::levels::{ACCESS, EXPIRY, FIRST, LEASE_OWNERS, LEASES, TRANSACTIONS};
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::condition::Expected as WireExpected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{
    Condition as WireCondition, Consistency, Expiry as WireExpiry, KeyValue, ReadOptions, RequestHeader,
    ResponseHeader, ScanStreamRequest,
};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::{Command, Condition, EncodedCommand, Ends, Expected, Expiry, Operation, Reply, Versioned};
use kv_raft::transaction::Prepared;

use crate::catalog::ShardInfo;
use crate::errors::{self, internal, overloaded};
use crate::requests::key_writes::{KeyWrite, KeyWrites};
use crate::requests::local::Call;
use crate::requests::scan::ranges::Bounds;
use crate::requests::validate::{Faults, GrpcTimeout};
use crate::requests::writes::Writes;
use crate::router::{Need, Situation, Space};
use crate::security::access::caller::Reach;

/// What every kind says of itself.
trait Kind {
    /// Finds what is wrong with it by itself.
    fn check(&self, faults: &mut Faults);

    /// Bytes that it holds while it is worked on.
    fn bytes(&self) -> usize;

    /// The shard that serves it, and its keys.
    fn route<'s>(&self, way: &Way<'s, '_>) -> Routed<'s>;

    /// What it does to which keys: the same ones that [`Kind::route`] encodes.
    fn reaches(&self, touch: Touch<'_>) -> Result<(), ServiceError>;

    /// Returns the user keys to record in the audit log. Scans and coordination requests have none.
    fn audit_keys(&self) -> Vec<&[u8]>;

    /// Visits every expiry field that a keyspace's maximum age applies to. There is no default, so that a new kind of write
    /// cannot escape that limit by omission.
    fn for_each_expiry(&mut self, visit: ExpiryVisitor<'_>);

    /// Returns the conditions and operations, if a coordinator may divide them among shards.
    fn batch(&self) -> Option<Writes<'_>> {
        None
    }

    /// Returns whether the request may run as a cross-shard transaction.
    fn may_span_shards(&self) -> bool {
        self.batch().is_some()
    }

    /// What it reads with, if it says so.
    fn options(&self) -> Option<&ReadOptions> {
        None
    }

    /// What it changes; None for reads.
    fn write(&self) -> Option<&dyn Write> {
        None
    }

    /// The feature level from which on the log may hold it.
    fn level(&self) -> u32 {
        FIRST
    }

    /// Whether it is refused while the disk is nearly full, if it is a write.
    fn needs_room(&self) -> bool {
        true
    }

    /// How long it waits for others that can go into the log with it, if it is a write.
    fn patience(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether it may be answered with values, so that its answer weighs something.
    fn asks_for_values(&self) -> bool {
        true
    }
}

/// Told what a request does to which keys; fails if its caller may not.
type Touch<'t> = &'t dyn Fn(Verb, Reach<'_>) -> Result<(), ServiceError>;

/// Callback that may change one expiry field of a request.
type ExpiryVisitor<'v> = &'v mut dyn FnMut(&mut Option<WireExpiry>);

/// What every kind of write says of itself.
trait Write {
    /// The puts and expiry changes that the rules for leases apply to.
    fn key_writes(&self) -> KeyWrites<'_>;

    /// Returns whether the write introduces changes to keys. Snapshots and the resolution of prepared transactions do not.
    fn changes_keys(&self) -> bool;

    /// Returns whether the write is subject to the storage quota of `keyspace`.
    fn adds_data(&self, keyspace: &str) -> bool;

    /// What must hold, and what it then does.
    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError>;

    /// The response once it is applied.
    fn applied(&self, header: ResponseHeader, commit: Timestamp, deleted: u32) -> Response;

    /// The response if the condition at this position does not hold; None for writes that have none.
    fn refused(
        &self,
        _header: ResponseHeader,
        _condition: u32,
        _current: Option<Versioned>,
        _clock: &Clock,
    ) -> Option<Response> {
        None
    }

    /// The response to what only transactions come to; None for all other writes.
    fn stepped(&self, _header: ResponseHeader, _stepped: Stepped) -> Option<Response> {
        None
    }
}

/// What only some writes come to.
enum Stepped {
    /// A condition did not hold, and what was to be done then was.
    Otherwise {
        commit: Timestamp,
        deleted: u32,
    },
    Prepared(Prepared),
    Aborted,
    Forgotten,
}

/// What every response says of itself.
trait KindResponse {
    /// Bytes of its keys and values.
    fn bytes(&self) -> usize;
}

/// Conditions and operations.
pub type Changes<'k> = (Vec<Condition<'k>>, Vec<Operation<'k>>);
type Routed<'s> = Result<(&'s Arc<ShardInfo>, Keys), ServiceError>;

macro_rules! kinds {
    ($($kind:ident $label:literal,)+) => {
        /// How metrics name the kinds, each at its [`position`].
        pub const LABELS: [&str; [$($label),+].len()] = [$($label),+];

        enum Position { $($kind,)+ }

        /// Of a request's kind among [`LABELS`].
        #[must_use]
        pub fn position(request: &Request) -> usize {
            match request { $(Request::$kind(_) => Position::$kind as usize,)+ }
        }

        fn kind(request: &Request) -> &dyn Kind {
            match request { $(Request::$kind(request) => request,)+ }
        }

        fn kind_mut(request: &mut Request) -> &mut dyn Kind {
            match request { $(Request::$kind(request) => request,)+ }
        }

        /// The header of a request; an empty one if it has none.
        #[must_use]
        pub fn header(request: &Request) -> &RequestHeader {
            validate::header_of(match request { $(Request::$kind(request) => &request.header,)+ })
        }

        /// The header of a request, to be changed.
        pub fn header_mut(request: &mut Request) -> &mut RequestHeader {
            let header = match request { $(Request::$kind(request) => &mut request.header,)+ };
            header.get_or_insert_default()
        }

        /// Bytes of what a request is answered, without the few that every answer has.
        #[must_use]
        pub fn response_bytes(response: &Response) -> usize {
            match response {
                $(Response::$kind(response) => response.bytes(),)+
                Response::Failure(_) => 0,
            }
        }
    };
}

kinds! {
    Get "get",
    Put "put",
    Delete "delete",
    CompareAndSet "compare_and_set",
    BatchGet "batch_get",
    BatchWrite "batch_write",
    Transact "transact",
    Scan "scan",
    Participate "participate",
    TakeSnapshot "take_snapshot",
    TakeTurn "take_turn",
}

/// The encoded keys of a request.
#[derive(Debug)]
pub enum Keys {
    /// Of a request with one key.
    One(Bytes),
    /// Of a batch: conditions first, then operations.
    Many(Vec<Bytes>),
    /// Of a batch with conditions on ranges.
    WithRanges {
        /// The same; of a range, where it begins.
        keys: Vec<Bytes>,
        /// Of the ranges, in their order: the keys before which they end.
        ends: Vec<Bytes>,
    },
    /// Of a scan.
    Scan {
        /// What it reads.
        bounds: Bounds,
        /// Where it goes on.
        from: Bytes,
    },
}

impl Keys {
    /// Each of them; none of a scan.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.as_slice().iter().map(AsRef::as_ref)
    }

    fn as_slice(&self) -> &[Bytes] {
        match self {
            Self::One(key) => slice::from_ref(key),
            Self::Many(keys) | Self::WithRanges { keys, .. } => keys,
            Self::Scan { .. } => &[],
        }
    }
}

/// What a request is routed by.
struct Way<'s, 'r> {
    situation: &'s Situation<'s>,
    header: &'r RequestHeader,
    space: &'r Space,
}

impl<'s> Way<'s, '_> {
    fn one(&self, key: &[u8]) -> Routed<'s> {
        let encoded = self.space.encode(key);
        Ok((self.situation.shard_of(self.header, &encoded)?, Keys::One(encoded)))
    }

    fn many<'k>(&self, keys: impl Iterator<Item = &'k Bytes> + Clone) -> Routed<'s> {
        let keys = self.space.encode_all(keys);
        Ok((self.situation.shard_of_all(self.header, &keys)?, Keys::Many(keys)))
    }
}

/// Checks a request; gives how long its caller waits.
pub fn check(request: &Request, cluster_id: &str, grpc: GrpcTimeout) -> Result<Duration, ServiceError> {
    let mut faults = Faults::default();
    kind(request).check(&mut faults);
    faults.finish(header(request), cluster_id, grpc)
}

/// Has a write of a user be remembered as that user's: whoever learns the id of another one's client cannot make its writes look like
/// repeats.
pub fn mix_session(request: &mut Request, mask: &[u8; 16]) {
    let Some(session) = &mut header_mut(request).session else { return };
    let mixed: Vec<u8> = session.client_id.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect();
    session.client_id = mixed.into();
}

/// Checks a streamed scan; gives how long its caller waits for each page.
pub fn check_stream(
    request: &ScanStreamRequest,
    cluster_id: &str,
    grpc: GrpcTimeout,
) -> Result<Duration, ServiceError> {
    let mut faults = Faults::default();
    match &request.scan {
        Some(scan) => scan::check(scan, "scan.", &mut faults),
        None => faults.add("scan", "is needed"),
    }
    let header = request.scan.as_ref().map_or(&None, |scan| &scan.header);
    faults.finish(validate::header_of(header), cluster_id, grpc)
}

/// Bytes that a request holds while it is worked on.
#[must_use]
pub fn cost(request: &Request) -> u64 {
    u64::try_from(kind(request).bytes()).unwrap_or(u64::MAX)
}

/// Whether a request may be answered with values, so that its answer weighs something.
#[must_use]
pub fn asks_for_values(request: &Request) -> bool {
    kind(request).asks_for_values()
}

/// Whether a request changes anything.
#[must_use]
pub fn is_write(request: &Request) -> bool {
    kind(request).write().is_some()
}

/// Whether a request would change keys itself. What was prepared before is ended, and moments are kept, whatever a keyspace takes.
#[must_use]
pub fn changes_keys(request: &Request) -> bool {
    kind(request).write().is_some_and(Write::changes_keys)
}

/// Returns whether a request may increase the storage that `keyspace` uses.
#[must_use]
pub fn adds_data(request: &Request, keyspace: &str) -> bool {
    kind(request).write().is_some_and(|write| write.adds_data(keyspace))
}

/// Returns the user keys to record in the audit log.
#[must_use]
pub fn audit_keys(request: &Request) -> Vec<&[u8]> {
    kind(request).audit_keys()
}

/// Returns whether a request may run as a cross-shard transaction.
#[must_use]
pub fn may_span_shards(request: &Request) -> bool {
    kind(request).may_span_shards()
}

fn key_writes(request: &Request) -> impl Iterator<Item = KeyWrite<'_>> {
    kind(request).write().map(Write::key_writes).unwrap_or_default().all()
}

/// The feature level from which on the log may hold what a request changes.
#[must_use]
pub fn level(request: &Request) -> u32 {
    let own = kind(request).level();
    if header(request).lease_caller.is_some() { own.max(LEASE_OWNERS) } else { own }
}

/// Whether a write is refused while the disk is nearly full.
#[must_use]
pub fn needs_room(request: &Request) -> bool {
    kind(request).needs_room()
}

/// How long a write waits for others that can go into the log with it.
#[must_use]
pub fn patience(request: &Request) -> Duration {
    kind(request).patience()
}

/// Which replica may serve a request.
#[must_use]
pub fn need(request: &Request) -> Need {
    let anywhere = [Consistency::Stale, Consistency::Snapshot].map(i32::from);
    let is_anywhere = |read: &ReadOptions| anywhere.contains(&read.consistency);
    if kind(request).options().is_some_and(is_anywhere) { Need::Any } else { Need::Leader }
}

/// The keyspace of a request, its shard and its keys, encoded once for all of its way.
pub fn route<'s>(
    situation: &'s Situation<'_>,
    request: &Request,
) -> Result<(Space, &'s Arc<ShardInfo>, Keys), ServiceError> {
    let header = header(request);
    let space = situation.space(header)?;
    let (shard, keys) = kind(request).route(&Way { situation, header, space: &space })?;
    Ok((space, shard, keys))
}

/// What a write goes by and changes.
pub fn changes<'k>(request: &'k Request, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
    kind(request).write().ok_or_else(mixed_up)?.changes(keys)
}

/// What a write has replicas do.
pub fn command(request: &Request, keys: &Keys, layout: Layout) -> Result<EncodedCommand, ServiceError> {
    let session = validate::session_tag(header(request));
    let mut changes = changes(request, keys)?;
    if let Some(caller) = &header(request).lease_caller {
        lease_access::enforce(caller, layout, keys.as_slice(), &mut changes);
    }
    let (conditions, operations) = changes;
    Ok(EncodedCommand::new(&Command { session, conditions, operations }))
}

/// The response to a write that was answered so.
pub fn response(
    request: &Request,
    header: ResponseHeader,
    reply: Reply,
    clock: &Clock,
) -> Result<Response, ServiceError> {
    let write = kind(request).write().ok_or_else(|| internal("a read was proposed", Outcome::Unknown))?;
    let shard = ShardId(header.shard_id);
    let no_step = || internal("a write was answered as a transaction", Outcome::Unknown);
    match reply {
        Reply::Written { commit, deleted } => Ok(write.applied(header, commit, deleted)),
        Reply::Otherwise { commit, deleted } => {
            write.stepped(header, Stepped::Otherwise { commit, deleted }).ok_or_else(no_step)
        }
        Reply::Refused { condition, current } => write
            .refused(header, condition, current, clock)
            .ok_or_else(|| internal("a write without conditions was refused", Outcome::Unknown)),
        Reply::SessionStale => write.stepped(header, Stepped::Forgotten).ok_or_else(|| {
            let session = validate::session_tag(self::header(request));
            ServiceError::SessionStale { sequence: session.map_or(0, |session| session.sequence.0) }
        }),
        Reply::SessionsFull => Err(overloaded("the shard's table of sessions")),
        Reply::Locked => Err(errors::locked(shard)),
        Reply::Prepared(prepared) => write.stepped(header, Stepped::Prepared(prepared)).ok_or_else(no_step),
        Reply::Aborted => write.stepped(header, Stepped::Aborted).ok_or_else(no_step),
        Reply::ClockAhead { .. } => Err(errors::clock_ahead(shard)),
        Reply::Moved => Err(errors::range_changed()),
        Reply::NotOwner { key } => {
            let who = self::header(request).lease_caller.as_ref().map(|caller| caller.name.clone());
            Err(lease_access::not_owner(who.unwrap_or_default(), LeaseId::of_key_suffix(&key).unwrap_or_default()))
        }
    }
}

/// Serves a read by this node's own replica.
pub async fn read(request: &Request, keys: &Keys, call: &Call<'_>) -> Result<Response, ServiceError> {
    // Gets are small and in place; a call carries the space of the largest, so the others are boxed.
    let response = match (request, keys) {
        (Request::Get(get), Keys::One(key)) => get::read(get, key, call).await.map(Response::Get),
        (Request::BatchGet(batch), Keys::Many(keys)) => {
            Box::pin(batch_get::read(batch, keys, call)).await.map(Response::BatchGet)
        }
        (Request::TakeTurn(turn), Keys::One(_)) => Box::pin(take_turn::read(turn, call)).await.map(Response::TakeTurn),
        (Request::Scan(scan), Keys::Scan { bounds, from }) => {
            Box::pin(scan::read(scan, bounds, from, call)).await.map(Response::Scan)
        }
        (_, Keys::One(_) | Keys::Many(_) | Keys::WithRanges { .. } | Keys::Scan { .. }) => Err(mixed_up()),
    }?;
    let (keys, found) = if let (Keys::Scan { from, .. }, Response::Scan(page)) = (keys, &response) {
        (slice::from_ref(from), page.entries.len())
    } else {
        (keys.as_slice(), 0)
    };
    call.replica.count_read(keys, found, response_bytes(&response));
    Ok(response)
}

fn mixed_up() -> ServiceError {
    internal("the keys of a call are not of its kind", Outcome::NotApplied)
}

fn condition<'k>(wire: &'k WireCondition, key: &'k [u8]) -> Option<Condition<'k>> {
    let expected = match wire.expected.as_ref()? {
        WireExpected::Value(value) => Expected::Value(value),
        WireExpected::SealedAs(marks) => Expected::SealedAs(marks),
        WireExpected::CommitTimestamp(at) => Expected::WrittenAt(Timestamp(*at)),
        WireExpected::Exists(exists) => Expected::Exists(*exists),
        // It is of no key.
        WireExpected::NoOthersBefore(_) => return None,
    };
    Some(Condition { key, expected })
}

/// Bytes of a condition's key and value.
fn condition_bytes(condition: &WireCondition) -> usize {
    let value = match &condition.expected {
        Some(WireExpected::Value(value) | WireExpected::NoOthersBefore(value) | WireExpected::SealedAs(value)) => {
            value.len()
        }
        Some(WireExpected::CommitTimestamp(_) | WireExpected::Exists(_)) | None => 0,
    };
    condition.key.len() + value
}

fn key_value(key: Bytes, Versioned { commit, value, ends }: Versioned, clock: &Clock) -> KeyValue {
    let lease_id = if let Ends::With(lease) = ends { lease.0 } else { 0 };
    let expires_ms = ends.at().map_or(0, Timestamp::millis);
    let lease_owner = ends.lease_owner();
    KeyValue {
        key,
        value,
        commit_timestamp: commit.0,
        lease_owner,
        ttl_ms: ends.at().map(|expires| ttl_ms(expires, clock)),
        lease_id,
        expires_ms,
    }
}

/// The time until then, by the node's clock. It is never zero, since the log has not reached it.
fn ttl_ms(expires: Timestamp, clock: &Clock) -> u64 {
    expires.millis().saturating_sub(clock.millis_or_wall()).max(1)
}

/// As the log has it; None if there is none, or nothing in it.
fn expiry(wire: Option<&WireExpiry>) -> Option<Expiry> {
    Some(match wire?.when.as_ref()? {
        When::AfterMs(ms) => Expiry::After(*ms),
        When::AtMs(ms) => Expiry::At(*ms),
        When::LeaseMs(ms) => Expiry::Lease(*ms),
        When::LeaseId(id) => Expiry::With(LeaseId(*id)),
    })
}

/// From which level on a condition may be in the log.
fn level_of_condition(condition: &WireCondition) -> u32 {
    match &condition.expected {
        Some(WireExpected::SealedAs(_)) => ACCESS,
        Some(WireExpected::NoOthersBefore(_)) => TRANSACTIONS,
        Some(WireExpected::Value(_) | WireExpected::CommitTimestamp(_) | WireExpected::Exists(_)) | None => FIRST,
    }
}

/// From which level on a key may be written that expires so.
fn level_of(wire: Option<&WireExpiry>) -> u32 {
    match wire.map(|wire| &wire.when) {
        None => FIRST,
        Some(Some(When::LeaseMs(_) | When::LeaseId(_))) => LEASES,
        Some(Some(When::AfterMs(_) | When::AtMs(_)) | None) => EXPIRY,
    }
}

fn put<'k>(key: &'k [u8], value: &'k [u8], wire: Option<&WireExpiry>) -> Operation<'k> {
    match expiry(wire) {
        None => Operation::Put { key, value },
        Some(expiry) => Operation::PutUntil { key, value, expiry },
    }
}

fn entry_bytes(entry: &KeyValue) -> usize {
    entry.key.len() + entry.value.len()
}

#[cfg(test)]
mod tests;
