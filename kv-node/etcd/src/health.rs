//! The checks of a store behind etcd's health endpoints.
//!
//! Not here: their paths, parameters and responses (kv-node, `listen::etcd`).

use kv_proto::errors::ServiceError;
use kv_proto::pb::etcd::shard::Call;
use kv_proto::pb::etcd::shard::call::Kind;

use crate::error::Error;
use crate::leader::{LeaderMonitor, REPORT_TIMEOUT};
use crate::shard::{CALL_TIMEOUT, Shard};

/// A condition of a healthy store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthCheck {
    /// The nearest replica responds to a read in time, even if with a refusal.
    Responsive,
    /// The alarm NOSPACE is not raised.
    Space,
    /// The store has a leader.
    Leader,
    /// The nearest replica serves a read.
    SerializableRead,
    /// A quorum confirms a read.
    LinearizableRead,
}

pub(crate) async fn check(shard: &Shard, leader: &LeaderMonitor, check: HealthCheck) -> Result<(), Error> {
    if check == HealthCheck::Responsive {
        let result = shard
            .node
            .follow_up(shard.identity, Call { serializable: true, ..Kind::Status(false).into() }, CALL_TIMEOUT)
            .await;
        return if matches!(result, Err(ServiceError::DeadlineExceeded { .. })) {
            Err(Error::TimedOut)
        } else {
            Ok(())
        };
    }
    let serializable = matches!(check, HealthCheck::Space | HealthCheck::SerializableRead);
    if !serializable && !leader.has_leader_within(shard, REPORT_TIMEOUT).await {
        return Err(Error::NoLeader);
    }
    if check == HealthCheck::Leader {
        return Ok(());
    }
    let reply = shard.follow_up(&Call { serializable, ..Kind::Status(false).into() }).await?;
    let status = reply.status.ok_or(Error::IncompleteReply)?;
    if check == HealthCheck::Space && (status.is_disk_full || shard.node.quota().is_exceeded) {
        return Err(Error::NoSpace);
    }
    Ok(())
}
