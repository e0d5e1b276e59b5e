//! The requests, responses and events that the clients of an etcd keyspace recorded.
//!
//! Invariants: all times are nanoseconds of one clock. No lease id is granted twice, and a client uses a lease only
//! after its grant was acknowledged.

use kv_proto::pb::etcd::etcdserverpb::{TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse};
use kv_proto::pb::etcd::mvccpb::Event;

/// The revision of a new keyspace.
pub const FIRST_REVISION: i64 = 1;

/// All observations of one run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The number of revisions that were written before the history began. They left the keyspace empty.
    pub earlier_revisions: i64,
    /// The events of a watch of all keys, from the first write to the newest revision that any client saw.
    pub events: Vec<Event>,
    /// The requests of all clients, in any order.
    pub operations: Vec<Operation>,
    /// A resumed watch appears once for each of its streams.
    pub watches: Vec<Watch>,
}

/// One request, which was sent once.
#[derive(Clone, Debug)]
pub struct Operation {
    /// A time before the request was sent.
    pub invoke: u64,
    /// A time after the response arrived, or the time at which the client stopped waiting.
    pub complete: u64,
    /// The request.
    pub request: Request,
    /// The result that the client saw.
    pub outcome: Outcome,
}

/// A request of the KV or Lease service.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Range, Put and DeleteRange are recorded as transactions of one operation.
    Txn(TxnRequest),
    /// Compacts to this revision.
    Compact(i64),
    /// Grants a lease.
    Grant {
        /// The lease's id.
        lease: i64,
        /// Its TTL.
        seconds: u32,
    },
    /// Renews the lease with this id.
    Renew(i64),
    /// Revokes the lease with this id.
    Revoke(i64),
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The request succeeded.
    Done {
        /// The revision in the response's header.
        revision: i64,
        /// The response to a transaction. Empty for other requests.
        response: TxnResponse,
    },
    /// The request changed nothing, for a reason that the history must confirm.
    Refused(Refusal),
    /// The request changed nothing because of a fault.
    NotApplied,
    /// The request may take effect once, at any later time.
    Unknown,
}

/// An error that depends on the state of the keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The requested revision was compacted.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// The lease has ended.
    LeaseNotFound,
}

/// One watch on one stream. It does not allow fragments.
#[derive(Clone, Debug)]
pub struct Watch {
    /// The request that created the watch.
    pub request: WatchCreateRequest,
    /// Its responses and the progress notifications of its stream, each with a time after its arrival.
    pub responses: Vec<(u64, WatchResponse)>,
}

impl History {
    /// Returns the revision of the empty keyspace with which the history begins.
    #[must_use]
    pub fn first_revision(&self) -> i64 {
        FIRST_REVISION + self.earlier_revisions
    }
}

impl Operation {
    /// Returns the revision in the response's header, if the request succeeded.
    #[must_use]
    pub fn revision(&self) -> Option<i64> {
        if let Outcome::Done { revision, .. } = self.outcome { Some(revision) } else { None }
    }

    pub(super) fn may_have_applied(&self) -> bool {
        matches!(self.outcome, Outcome::Done { .. } | Outcome::Unknown)
    }
}

/// Returns the revision of an event.
#[must_use]
pub fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
