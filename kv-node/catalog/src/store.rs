//! Reads and writes the catalog's records through a local replica of shard 1, the Raft group that stores cluster
//! metadata.
//!
//! Invariants: a change applies atomically, or not at all if a record changed since it was read. Every change
//! passes [`references::enforce`]. The version returned with records is never newer than the records.
//!
//! The futures are boxed, so that they are compiled here and not again in each layer that awaits them.
//!
//! Not here: finding the leader (`cluster::editor`, `cluster::controller`).

use std::time::Duration;

use futures::future::BoxFuture;
use kv_node_base::refusals::refused;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{SYSTEM_KEYSPACE, SYSTEM_SHARD};
use kv_proto::keys;
use kv_raft::command::{Command, Condition, EncodedCommand, Expected, Operation, Reply};
use kv_raft::data_engine::{ReadView, ScanSpec};
use kv_raft::failpoint;
use kv_raft::replica::{ProposeError, ReadError, ReadMode, Replica};
use kv_raft::types::LeaderInfo;

use super::change::Change;
use super::records::{Record, RecordKey, Records};
use super::references::{self, ReferenceError};

/// Retry hint for clients: about the duration of an election.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Why the catalog cannot be read or changed through this replica.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Retry at the given leader, or wait for an election.
    #[error("this replica does not lead shard 1")]
    NotLeader(Option<LeaderInfo>),
    /// A record changed concurrently: read and decide again.
    #[error("the catalog was changed concurrently")]
    Changed,
    /// The change may have been applied, or may still be.
    #[error("the outcome of the catalog change is unknown")]
    OutcomeUnknown,
    /// Nothing changed.
    #[error("{0}")]
    Refused(String),
    /// Nothing changed, because the change would have broken a reference.
    #[error(transparent)]
    Reference(#[from] ReferenceError),
}

impl StoreError {
    /// Converts the error for a client.
    #[must_use]
    pub fn into_service(self) -> ServiceError {
        let shard = SYSTEM_SHARD;
        match self {
            Self::NotLeader(_) => ServiceError::NoLeader { shard, retry_after: RETRY_AFTER },
            Self::OutcomeUnknown => ServiceError::OutcomeUnknown { shard, retry_after: RETRY_AFTER },
            Self::Changed => ServiceError::Overloaded { queue: "the catalog".into(), retry_after: RETRY_AFTER },
            Self::Refused(why) => ServiceError::Internal { why, outcome: Outcome::NotApplied },
            Self::Reference(error) => refused(error.to_string()),
        }
    }
}

/// Reads all records linearizably. Requires the leader.
pub fn read(replica: &Replica) -> BoxFuture<'_, Result<Records, StoreError>> {
    Box::pin(async move {
        let view = replica.read(ReadMode::Linearizable).await.map_err(read_error)?;
        kv_raft::blocking::spawn_blocking(move || load(&view))
            .await
            .map_err(|error| StoreError::Refused(error.to_string()))?
    })
}

/// Reads all records from a storage snapshot. Blocking.
pub fn load(view: &ReadView) -> Result<Records, StoreError> {
    let mut records = Records { version: view.last_commit().0, ..Records::default() };
    let spec = ScanSpec {
        range: keys::keyspace_range(SYSTEM_KEYSPACE),
        limit_entries: usize::MAX,
        limit_bytes: usize::MAX,
        keys_only: false,
        at: None,
        reverse: false,
    };
    let page = view.scan(&spec).map_err(|error| StoreError::Refused(error.to_string()))?;
    for entry in page.entries {
        let record = Record::decode(&entry.key, &entry.versioned.value);
        let record = record.map_err(|error| StoreError::Refused(error.to_string()))?;
        records.insert(record, entry.versioned.commit);
    }
    Ok(records)
}

/// Applies a change that was planned from `base`, and returns a catalog version that includes it. Requires the leader.
pub fn apply<'a>(
    replica: &'a Replica,
    base: &'a Records,
    change: &'a Change,
) -> BoxFuture<'a, Result<u64, StoreError>> {
    Box::pin(propose(replica, base, change))
}

async fn propose(replica: &Replica, base: &Records, change: &Change) -> Result<u64, StoreError> {
    if change.is_empty() {
        return Ok(base.version);
    }
    let change = references::enforce(base, change)?;
    failpoint!("catalog.change", await);
    match replica.propose(encode(base, &change)).await.map_err(propose_error)? {
        Reply::Written { commit, .. } => Ok(commit.0),
        Reply::Refused { .. } => Err(StoreError::Changed),
        Reply::SessionStale
        | Reply::SessionsFull
        | Reply::Otherwise { .. }
        | Reply::Counted { .. }
        | Reply::Locked
        | Reply::PatchOutdated
        | Reply::Prepared(_)
        | Reply::PreparedAdds(..)
        | Reply::AddRefused
        | Reply::Outdated
        | Reply::Added { .. }
        | Reply::Aborted
        | Reply::Moved
        | Reply::Etcd { .. }
        | Reply::NotOwner { .. }
        | Reply::LeaseUnconfirmed
        | Reply::LeaseEnded(_)
        | Reply::ClockAhead { .. } => Err(StoreError::Refused("the catalog's commands carry no session".into())),
    }
}

fn encode(base: &Records, change: &Change) -> EncodedCommand {
    let conditions: Vec<_> = change.conditions(base).into_iter().map(|(key, at)| (key.encode(), at)).collect();
    let encode = |(key, record): (RecordKey, Option<&Record>)| (key.encode(), record.map(Record::encode));
    let writes: Vec<_> = change.writes().map(encode).collect();
    let conditions = conditions
        .iter()
        .map(|(key, at)| Condition { key, expected: at.map_or(Expected::Exists(false), Expected::WrittenAt) });
    let operations = writes.iter().map(|(key, value)| match value {
        Some(value) => Operation::Put { key, value },
        None => Operation::Delete { key },
    });
    EncodedCommand::new(&Command { session: None, conditions: conditions.collect(), operations: operations.collect() })
}

fn read_error(error: ReadError) -> StoreError {
    match error {
        ReadError::NotLeader { leader } => StoreError::NotLeader(leader),
        ReadError::NoQuorum | ReadError::Stopped => StoreError::NotLeader(None),
        ReadError::TooFarAhead(_) | ReadError::Overloaded { .. } | ReadError::Fatal(_) => {
            StoreError::Refused(error.to_string())
        }
    }
}

fn propose_error(error: ProposeError) -> StoreError {
    match error {
        ProposeError::NotLeader { leader } => StoreError::NotLeader(leader),
        ProposeError::NoQuorum | ProposeError::Stopped => StoreError::NotLeader(None),
        ProposeError::OutcomeUnknown | ProposeError::TimedOut { .. } => StoreError::OutcomeUnknown,
        ProposeError::Overloaded { .. } | ProposeError::RewritesTooMuch { .. } => {
            StoreError::Refused(error.to_string())
        }
        ProposeError::Fatal(_) => StoreError::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_may_be_in_the_log_has_an_unknown_outcome() {
        let unknown = propose_error(ProposeError::OutcomeUnknown).into_service();
        assert_eq!(unknown.outcome(), Outcome::Unknown);
        for error in [propose_error(ProposeError::NoQuorum), read_error(ReadError::Stopped), StoreError::Changed] {
            let error = error.into_service();
            assert_eq!((error.outcome(), error.retry_after()), (Outcome::NotApplied, Some(RETRY_AFTER)), "{error}");
        }
        assert_eq!(StoreError::Refused("a damaged record".into()).into_service().outcome(), Outcome::NotApplied);
    }
}
