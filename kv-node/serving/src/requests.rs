//! The behaviour of each kind of request (get, put, scan and so on), with one file per kind: validation, keys, memory
//! cost, the read or the Raft command, and the response.
//!
//! Invariants: higher layers treat all kinds alike through the functions here, except for the steps of cross-shard
//! transactions. A new kind needs its own file and a line in [`kinds`].
//!
//! Not here: the admission, routing and forwarding that all requests share (`serve`).

mod batch_get;
mod batch_write;
mod compare_and_set;
mod delete;
mod get;
mod increment;
mod key_writes;
mod page_patches;
mod participate;
mod put;
mod release_snapshot;
mod take_snapshot;
mod take_turn;
mod transact;
mod writes;
pub mod counters;
pub mod delete_range;
pub mod etcd;
pub mod scan;

mod commands;
pub mod encryption;
pub mod reserve;
pub mod copies;
pub mod attachments;
pub mod renewals;
pub mod lease_access;
pub mod lease_use;
pub mod local;
pub mod max_age;
pub mod observations;
mod origin;
mod properties;
pub mod parts;
pub mod pins;
pub mod validate;
mod convert;

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_node_base::refusals::refused;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_node_state::errors::{self, internal, overloaded};
use kv_node_state::router::{ReplicaRequirement, RoutingState, Space};
use kv_node_state::security::access::caller::KeyScope;
use kv_node_state::security::access::denial::AccessError;
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{LeaseId, ShardId};
use kv_proto::levels::FIRST;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{Consistency, EtcdResponse, Expiry as WireExpiry, ReadOptions, RequestHeader, ResponseHeader};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::{Condition, Operation, Reply, Versioned};
use kv_raft::replica::{ProposeResult, ResultSlot};
use kv_raft::transaction::Prepared;

pub use self::commands::{Encoding, command};
pub use self::origin::Origin;
pub use self::page_patches::PageEncoding;
pub use self::properties::Properties;
pub use self::writes::{heads_range, no_other_heads, range_of};
use crate::requests::convert::{
    condition, condition_bytes, entry_bytes, expiry, key_value, level_of, level_of_condition, put,
};
use crate::requests::key_writes::{KeyWrite, KeyWrites};
use crate::requests::local::Call;
use crate::requests::scan::ranges::Bounds;
use crate::requests::validate::Violations;
use crate::requests::writes::Writes;

/// Behaviour that every kind of request implements.
trait Kind {
    /// Validates the request's fields, without consulting cluster state.
    fn check(&self, violations: &mut Violations);

    /// Returns the bytes to charge to the admission budget while the request runs.
    fn bytes(&self) -> usize;

    /// Returns the shard that serves the request, and the request's encoded keys.
    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s>;

    /// Reports each key access for authorization. Must cover the keys that [`Kind::route`] encodes.
    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError>;

    /// Returns the user keys to record in the audit log. Scans and coordination requests have none.
    fn audit_keys(&self) -> Vec<&[u8]>;

    /// Visits every expiry field that a keyspace's maximum age applies to. There is no default, so that a new kind of
    /// write cannot escape that limit by omission.
    fn for_each_expiry(&mut self, visit: ExpiryVisitor<'_>);

    /// Returns the conditions and operations, if a coordinator may divide them among shards.
    fn batch(&self) -> Option<Writes<'_>> {
        None
    }

    /// Returns whether the request may run as a cross-shard transaction.
    fn may_span_shards(&self) -> bool {
        self.batch().is_some()
    }

    /// Returns the read options, if the request has any.
    fn options(&self) -> Option<&ReadOptions> {
        None
    }

    /// Returns the request as a write, or `None` for a read.
    fn write(&self) -> Option<&dyn Write> {
        None
    }

    /// Returns the minimum feature level at which the request may be served.
    fn level(&self) -> u32 {
        FIRST
    }
}

/// Callback that authorizes one key access of a request.
type AccessCheck<'t> = &'t dyn Fn(Verb, KeyScope<'_>) -> Result<(), AccessError>;

/// Callback that may change one expiry field of a request.
type ExpiryVisitor<'v> = &'v mut dyn FnMut(&mut Option<WireExpiry>);

/// Behaviour that every kind of write implements.
trait Write {
    /// The puts and expiry changes that the rules for leases apply to.
    fn key_writes(&self) -> KeyWrites<'_>;

    /// Returns whether the write introduces changes to keys. Snapshots and the resolution of prepared transactions do
    /// not.
    fn changes_keys(&self) -> bool;

    /// Returns whether the write is subject to the storage quota of `keyspace`.
    fn adds_data(&self, keyspace: &str) -> bool;

    /// Returns whether a read-only node refuses the write. Unlike a quota, this also applies to a node's own writes.
    fn stores_values(&self, keyspace: &str) -> bool {
        self.adds_data(keyspace)
    }

    /// Returns false for a write that even a full disk must accept.
    fn needs_disk_space(&self) -> bool {
        true
    }

    /// Returns how long a write may wait to share a log entry with other writes (group commit).
    fn batch_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Makes the checks of this kind that need the leader's state.
    fn check_at_leader(&self, _call: &Call<'_>) -> Result<(), ServiceError> {
        Ok(())
    }

    /// Runs once the write is queued for the log.
    fn after_proposal(&self, _call: &Call<'_>) {}

    /// Corrects or refuses a response that depends on more of the replica's state than the reply shows.
    fn confirm_response(&self, _call: &Call<'_>, _response: &mut Response) -> Result<(), ServiceError> {
        Ok(())
    }

    /// Returns the conditions and operations of the write's Raft command.
    fn changes<'k>(&'k self, keys: &'k Keys) -> Result<Changes<'k>, ServiceError>;

    /// Builds the response to an applied write. Returns `None` for kinds that never get a plain reply.
    fn applied(&self, header: ResponseHeader, commit: Timestamp, deleted: u32) -> Option<Response>;

    /// Builds the response for a failed condition, given by its index. Returns `None` for kinds without conditions.
    fn refused(
        &self,
        _header: ResponseHeader,
        _condition: u32,
        _current: Option<Versioned>,
        _clock: &Clock,
    ) -> Option<Response> {
        None
    }

    /// Builds the response for a reply that only transactions get. Returns `None` for other kinds.
    fn transaction_reply(&self, _header: ResponseHeader, _stepped: TransactionReply) -> Option<Response> {
        None
    }
}

/// A reply of the state machine that only transactions get.
enum TransactionReply {
    /// A condition failed, and the `otherwise` branch was applied.
    Otherwise {
        commit: Timestamp,
        deleted: u32,
    },
    Prepared(Prepared),
    Aborted,
    Forgotten,
}

/// Behaviour that every kind of response implements.
trait KindResponse {
    /// Returns the total bytes of the response's keys and values.
    fn bytes(&self) -> usize;
}

/// The conditions and operations of a Raft command.
pub type Changes<'k> = (Vec<Condition<'k>>, Vec<Operation<'k>>);
type Routed<'s> = Result<(&'s Arc<ShardInfo>, Keys), ServiceError>;

macro_rules! kinds {
    ($($kind:ident $label:literal,)+) => {
        /// The metric label of each request kind, indexed by [`position`].
        pub const LABELS: [&str; [$($label),+].len()] = [$($label),+];

        enum Position { $($kind,)+ }

        /// Returns the index of the request's kind in [`LABELS`].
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

        /// Returns the request's header, or an empty header if it has none.
        #[must_use]
        pub fn header(request: &Request) -> &RequestHeader {
            validate::header_of(match request { $(Request::$kind(request) => &request.header,)+ })
        }

        /// Returns the request's header for modification, creating it if necessary.
        pub fn header_mut(request: &mut Request) -> &mut RequestHeader {
            let header = match request { $(Request::$kind(request) => &mut request.header,)+ };
            header.get_or_insert_default()
        }

        /// Returns the payload bytes of a response, without its fixed overhead.
        #[must_use]
        pub fn response_bytes(response: &Response) -> usize {
            match response {
                $(Response::$kind(response) => response.bytes(),)+
                Response::Failure(_) | Response::Oversized(_) => 0,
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
    DeleteRange "delete_range",
    Increment "increment",
    Etcd "etcd",
    ReleaseSnapshot "release_snapshot",
}

/// The encoded keys of a request.
#[derive(Clone, Debug)]
pub enum Keys {
    /// The key of a single-key request.
    One(Bytes),
    /// The keys of a batch: conditions first, then operations.
    Many(Vec<Bytes>),
    /// The keys of a batch with range conditions, or the range of a tombstone.
    WithRanges {
        /// Conditions first, then operations. A range is represented by its start key.
        keys: Vec<Bytes>,
        /// The exclusive end key of each range, in order.
        ends: Vec<Bytes>,
    },
    /// The range of a scan.
    Scan {
        /// The bounds of the whole scan.
        bounds: Bounds,
        /// The key at which this page starts.
        from: Bytes,
    },
}

impl Keys {
    /// Iterates over the keys. A scan has none.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.as_slice().iter().map(AsRef::as_ref)
    }

    pub(crate) fn as_slice(&self) -> &[Bytes] {
        match self {
            Self::One(key) => slice::from_ref(key),
            Self::Many(keys) | Self::WithRanges { keys, .. } => keys,
            Self::Scan { .. } => &[],
        }
    }
}

/// The inputs for routing one request.
struct RouteInput<'s, 'r> {
    routing: &'s RoutingState<'s>,
    header: &'r RequestHeader,
    space: &'r Space,
}

impl<'s> RouteInput<'s, '_> {
    fn one(&self, key: &[u8]) -> Routed<'s> {
        let encoded = self.space.encode(key);
        Ok((self.routing.shard_of(self.header, &encoded)?, Keys::One(encoded)))
    }

    fn refuse_redis(&self, instead: &str) -> Result<(), ServiceError> {
        refuse_redis(self.routing.view, self.space, instead)
    }

    fn many<'k>(&self, keys: impl Iterator<Item = &'k Bytes> + Clone) -> Routed<'s> {
        let keys = self.space.encode_all(keys);
        Ok((self.routing.shard_of_all(self.header, &keys)?, Keys::Many(keys)))
    }
}

/// Refuses a request that would treat the rows of Redis values as keys. `instead` names the Redis commands to use.
pub fn refuse_redis(view: &CatalogView, space: &Space, instead: &str) -> Result<(), ServiceError> {
    let name = view.keyspace_by_id(space.id).map_or("", |keyspace| keyspace.name.as_str());
    if kv_proto::redis_rows::database(name).is_none() {
        return Ok(());
    }
    Err(refused(format!("keyspace {name:?} is a Redis database: use {instead}")))
}

/// Validates a request and returns its timeout.
pub fn check(request: &Request, cluster_id: &str, grpc: GrpcTimeout) -> Result<Duration, ServiceError> {
    check_with(Violations::default(), request, cluster_id, grpc)
}

/// Like [`check`], with the limits of `violations`.
pub fn check_with(
    mut violations: Violations,
    request: &Request,
    cluster_id: &str,
    grpc: GrpcTimeout,
) -> Result<Duration, ServiceError> {
    kind(request).check(&mut violations);
    violations.finish(header(request), cluster_id, grpc)
}

/// Scopes the request's session to its user. Otherwise a user who learned another client's id could make that client's
/// writes look like duplicates.
pub fn mix_session(request: &mut Request, mask: &[u8; 16]) {
    let Some(session) = &mut header_mut(request).session else { return };
    let mixed: Vec<u8> = session.client_id.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect();
    session.client_id = mixed.into();
}

/// Returns the bytes to charge to the admission budget while the request runs.
#[must_use]
pub fn cost(request: &Request) -> u64 {
    u64::try_from(kind(request).bytes()).unwrap_or(u64::MAX)
}

/// Returns whether the request goes through the Raft log.
#[must_use]
pub fn is_write(request: &Request) -> bool {
    kind(request).write().is_some()
}

/// Returns whether a request is subject to the storage quota of `keyspace`.
#[must_use]
pub fn adds_data(request: &Request, keyspace: &str) -> bool {
    !header(request).uses_disk_reserve && kind(request).write().is_some_and(|write| write.adds_data(keyspace))
}

/// Returns the request's name in the audit log.
#[must_use]
pub fn audit_name(request: &Request) -> &'static str {
    if let Request::Etcd(etcd) = request {
        etcd::audit_name(etcd)
    } else {
        LABELS.get(position(request)).unwrap_or(&"")
    }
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

/// Makes the last checks before a write enters the Raft log.
pub fn check_write(call: &Call<'_>, request: &Request) -> Result<(), ServiceError> {
    let write = kind(request).write().ok_or_else(kind_mismatch)?;
    if write.needs_disk_space() {
        reserve::check_disk_space(call, request)?;
    }
    if call.space.is_etcd {
        etcd::refuse_ttls(request)?;
    }
    call.check_level(call.properties.level)?;
    write.check_at_leader(call)?;
    call.check_link(request)
}

/// Proposes a write, whose result arrives in `slot`.
pub fn propose(
    call: &Call<'_>,
    request: &Request,
    keys: &Keys,
    encoding: Encoding,
    slot: ResultSlot<'_>,
) -> Result<(), ServiceError> {
    check_write(call, request)?;
    call.follow(header(request));
    let write = kind(request).write().ok_or_else(kind_mismatch)?;
    call.propose(command(call, request, keys, encoding)?, slot, write.batch_delay())?;
    write.after_proposal(call);
    Ok(())
}

/// Converts the result of a proposal into the response to its write.
pub fn proposal_response(call: &Call<'_>, request: &Request, result: ProposeResult) -> Result<Response, ServiceError> {
    let (header, reply) = call.reply(result)?;
    let mut response = response(request, header, reply, &call.shared.clock)?;
    kind(request).write().ok_or_else(kind_mismatch)?.confirm_response(call, &mut response)?;
    Ok(response)
}

/// Returns which replicas may serve the request.
#[must_use]
pub fn need(request: &Request) -> ReplicaRequirement {
    let anywhere = [Consistency::Stale, Consistency::Snapshot].map(i32::from);
    let is_anywhere = |read: &ReadOptions| anywhere.contains(&read.consistency);
    if kind(request).options().is_some_and(is_anywhere) { ReplicaRequirement::Any } else { ReplicaRequirement::Leader }
}

/// Returns the current settings of the request's keyspace, which was resolved as `space`, with its shard and keys. The
/// keys are encoded once here for all later stages.
pub fn route<'s>(
    routing: &'s RoutingState<'_>,
    request: &Request,
    space: &Space,
) -> Result<(Space, &'s Arc<ShardInfo>, Keys), ServiceError> {
    let header = header(request);
    let space = routing.confirm(space, header)?;
    let (shard, keys) = kind(request).route(&RouteInput { routing, header, space: &space })?;
    Ok((space, shard, keys))
}

/// Returns the conditions and operations of a write.
pub fn changes<'k>(request: &'k Request, keys: &'k Keys) -> Result<Changes<'k>, ServiceError> {
    kind(request).write().ok_or_else(kind_mismatch)?.changes(keys)
}

/// Converts the state machine's reply to a write into the client's response.
pub fn response(
    request: &Request,
    header: ResponseHeader,
    reply: Reply,
    clock: &Clock,
) -> Result<Response, ServiceError> {
    let write = kind(request).write().ok_or_else(|| internal("a read was proposed", Outcome::Unknown))?;
    let shard = ShardId(header.shard_id);
    let no_step = || internal("a plain write received a transaction reply", Outcome::Unknown);
    match reply {
        Reply::Written { commit, deleted } => write
            .applied(header, commit, deleted)
            .ok_or_else(|| internal("a write received a plain reply", Outcome::Unknown)),
        Reply::Otherwise { commit, deleted } => {
            write.transaction_reply(header, TransactionReply::Otherwise { commit, deleted }).ok_or_else(no_step)
        }
        Reply::Refused { condition, current } => write
            .refused(header, condition, current, clock)
            .ok_or_else(|| internal("a write without conditions was refused", Outcome::Unknown)),
        Reply::SessionStale => write.transaction_reply(header, TransactionReply::Forgotten).ok_or_else(|| {
            let session = validate::session_tag(self::header(request));
            ServiceError::SessionStale { sequence: session.map_or(0, |session| session.sequence.0) }
        }),
        Reply::Etcd { reply, .. } => Ok(Response::Etcd(EtcdResponse { header: Some(header), reply: Some(reply) })),
        Reply::Added { commit, deleted, sums } => response(request, header, Reply::Written { commit, deleted }, clock)
            .map(|plain| participate::with_sums(plain, sums)),
        Reply::PreparedAdds(prepared, sums) => {
            response(request, header, Reply::Prepared(prepared), clock).map(|plain| participate::with_sums(plain, sums))
        }
        Reply::Counted { .. } | Reply::AddRefused | Reply::Outdated => {
            Err(internal("a plain write received the reply to an increment or an add", Outcome::Unknown))
        }
        Reply::SessionsFull => Err(overloaded("the shard's table of sessions")),
        // The leader then reads the command's leases, and proposes it again with whole values.
        Reply::Locked | Reply::PatchOutdated | Reply::LeaseUnconfirmed => Err(errors::locked(shard)),
        Reply::LeaseEnded(lease) => Err(attachments::ended(lease)),
        Reply::Prepared(prepared) => {
            write.transaction_reply(header, TransactionReply::Prepared(prepared)).ok_or_else(no_step)
        }
        // A plain write gets this if an earlier attempt was refused, and this one would succeed.
        Reply::Aborted => {
            write.transaction_reply(header, TransactionReply::Aborted).ok_or_else(|| errors::yielded(Timestamp(0)))
        }
        Reply::ClockAhead { .. } => Err(errors::clock_ahead(shard)),
        Reply::Moved => Err(errors::range_changed()),
        Reply::NotOwner { key } => {
            let who = self::header(request).lease_caller.as_ref().map(|caller| caller.name.clone());
            Err(lease_access::not_owner(who.unwrap_or_default(), LeaseId::of_key_suffix(&key).unwrap_or_default()))
        }
    }
}

/// Serves a read from the local replica.
pub async fn read(request: &Request, keys: &Keys, call: &Call<'_>) -> Result<Response, ServiceError> {
    // A future is as large as its largest branch, so only the small get is inline and the rest are boxed.
    let response = match (request, keys) {
        (Request::Get(get), Keys::One(key)) => get::read(get, key, call).await.map(Response::Get),
        (Request::BatchGet(batch), Keys::Many(keys)) => {
            Box::pin(batch_get::read(batch, keys, call)).await.map(Response::BatchGet)
        }
        (Request::Etcd(etcd), _) => Box::pin(etcd::read::read(etcd, call)).await.map(Response::Etcd),
        (Request::TakeTurn(turn), Keys::One(_)) => Box::pin(take_turn::read(turn, call)).await.map(Response::TakeTurn),
        (Request::Scan(scan), Keys::Scan { bounds, from }) => {
            Box::pin(scan::read(scan, bounds, from, call)).await.map(Response::Scan)
        }
        (_, Keys::One(_) | Keys::Many(_) | Keys::WithRanges { .. } | Keys::Scan { .. }) => Err(kind_mismatch()),
    }?;
    let (keys, found) = if let (Keys::Scan { from, .. }, Response::Scan(page)) = (keys, &response) {
        (
            slice::from_ref(from),
            page.count.map_or(page.entries.len(), |count| usize::try_from(count).unwrap_or(usize::MAX)),
        )
    } else {
        (keys.as_slice(), 0)
    };
    call.replica.count_read(keys, found, response_bytes(&response));
    Ok(response)
}

fn kind_mismatch() -> ServiceError {
    internal("the encoded keys do not match the request kind", Outcome::NotApplied)
}

#[cfg(test)]
mod tests;
