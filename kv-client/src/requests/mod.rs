//! Request builders, which send their request when they are awaited.
//!
//! Invariants: a builder does nothing until it is awaited; dropping its future cancels the request, which leaves the
//! outcome of a write unknown.
//!
//! Not here: routing and retries (`execute`).

mod batch;
mod add;
mod batch_get;
mod by_shard;
mod compare_and_set;
mod delete;
mod delete_range;
mod either;
mod expiry;
mod fan_out;
mod get;
mod increment;
mod put;
mod scan;
mod scan_plan;
mod snapshot_guard;
mod snapshot;
mod release_snapshot;
mod transaction;
mod watch;

pub use add::{AddError, OutOfBounds};
pub use batch::{Added, Batch, BatchResult, SpreadBatch, SpreadPart};
pub use batch_get::BatchGet;
pub use compare_and_set::{CasResult, CompareAndSet, ConditionalWrite, Expecting};
pub use delete::{Delete, Deleted};
pub use delete_range::{DeleteRange, DeleteRangeError, RangeDeleted};
pub use either::{Either, EitherResult};
pub use expiry::{Expire, GetTimeToLive};
pub(crate) use expiry::{after, at, leased};
pub use get::Get;
pub use increment::{Increment, Incremented};
pub use put::Put;
pub use release_snapshot::ReleaseSnapshot;
pub use scan::{Cursor, Page, Scan, ScanPage, ScanPageRequest, ScanStream};
#[cfg(test)]
pub(crate) use scan::{decode_cursor, encode_cursor};
pub use snapshot::{Snapshot, TakeSnapshot};
pub use snapshot_guard::SnapshotGuard;
pub use transaction::{RunTransaction, Transaction, TransactionScan};
pub(crate) use watch::DisconnectedSince;
pub use watch::{Commit, Event, Watch, WatchPosition, WatchStream};

use kv_proto::errors::Outcome;
use kv_proto::pb::v1::pipeline_reply::Response;

use crate::error::Error;
use crate::service_error::ServiceError;

/// Returns the error for a response whose type does not match the request.
pub(crate) fn unexpected(response: &Response) -> Error {
    let kind = match response {
        Response::Get(_) => "get",
        Response::Put(_) => "put",
        Response::Delete(_) => "delete",
        Response::CompareAndSet(_) => "compare_and_set",
        Response::BatchGet(_) => "batch_get",
        Response::BatchWrite(_) => "batch_write",
        Response::Scan(_) => "scan",
        Response::Participate(_) => "participate",
        Response::TakeSnapshot(_) => "take_snapshot",
        Response::ReleaseSnapshot(_) => "release_snapshot",
        Response::TakeTurn(_) => "take_turn",
        Response::Etcd(_) => "etcd",
        Response::Transact(_) => "transact",
        Response::DeleteRange(_) => "delete_range",
        Response::Increment(_) => "increment",
        Response::Oversized(_) => "oversized",
        Response::Failure(_) => "failure",
    };
    let error = ServiceError::Foreign { code: tonic::Code::Internal, message: format!("unexpected {kind} response") };
    Error::Service { error, outcome: Outcome::Unknown, attempts: 1 }
}

/// Returns the error for a node of an older build that has ignored an option. `ability` completes "the node cannot".
fn unsupported(ability: &str) -> kv_proto::errors::ServiceError {
    let why = format!("the node cannot {ability}: upgrade all nodes, then run `kvctl upgrade finish`");
    kv_proto::errors::ServiceError::Refused { why, force: String::new() }
}

/// `response!(answer, Put)`: the response of that kind, or an error.
macro_rules! response {
    ($response:expr, $kind:ident) => {
        match $response {
            kv_proto::pb::v1::pipeline_reply::Response::$kind(response) => Ok(response),
            other => Err($crate::requests::unexpected(&other)),
        }
    };
}

/// `request!(Put -> Timestamp)`: a timeout, and awaiting runs `Put::run`.
macro_rules! request {
    ($builder:ident -> $output:ty) => {
        impl $builder {
            /// Overrides the client's timeout for this request, including retries.
            pub fn timeout(mut self, timeout: std::time::Duration) -> Self {
                self.timeout = Some(timeout);
                self
            }
        }

        impl std::future::IntoFuture for $builder {
            type Output = $crate::error::Result<$output>;
            type IntoFuture = futures::future::BoxFuture<'static, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.run())
            }
        }
    };
}

use request;
pub(crate) use response;
