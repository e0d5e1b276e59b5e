//! The multi-key read, which queries all shards concurrently.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_proto::pb::v1 as pb;

use super::by_shard::by_shard;
use super::fan_out::{Demand, FanOut, READ_BYTES_MAX, read_bytes};
use crate::data::{Consistency, Data, Entry};
use crate::error::{Error, Result};
use crate::execute::{Deadline, Kind, Operation, Target};
use crate::scope::Scope;
use crate::service_error::ServiceError;
use kv_proto::pb::v1::pipeline_call::Request;

/// Reads many keys. Resolves to one `Option<Entry>` per key, in the given order. Keys of one shard are read atomically
/// if they fit into one response (4,096 keys, 3.3 MiB). Only a snapshot read is atomic beyond that.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let found = client.batch_get(["a", "b", "c"]).await?;
/// assert_eq!(found.len(), 3);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct BatchGet {
    scope: Arc<Scope>,
    keys: Vec<Data>,
    consistency: Consistency,
    timeout: Option<Duration>,
}

impl BatchGet {
    pub(crate) fn new(scope: &Arc<Scope>, keys: Vec<Data>) -> Self {
        Self { scope: scope.clone(), keys, consistency: Consistency::default(), timeout: None }
    }

    /// Sets the consistency level. The default is linearizable.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    async fn run(self) -> Result<Vec<Option<Entry>>> {
        Ok(self.in_full().await?.into_iter().map(|entry| entry.map(Entry::from)).collect())
    }

    /// Reads the keys as wire entries, with all their metadata.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn in_full(self) -> Result<Vec<Option<pb::KeyValue>>> {
        let scope = &self.scope;
        let deadline = scope.deadline(self.timeout);
        let mut missing: Vec<Bytes> = self.keys.iter().map(|key| key.0.clone()).collect();
        missing.sort();
        missing.dedup();
        let mut found: BTreeMap<Bytes, pb::KeyValue> = BTreeMap::new();
        let mut halves = Vec::new();
        while !missing.is_empty() || !halves.is_empty() {
            let routes = scope.known_routes(deadline).await?;
            let shards = by_shard(&routes, std::mem::take(&mut missing), |key| (key, key.len()));
            let mut fan_out = FanOut::new(READ_BYTES_MAX);
            for keys in shards.into_iter().flatten().chain(std::mem::take(&mut halves)) {
                fan_out.add(Demand::of(&routes, keys.first(), read_bytes(keys.len())), keys);
            }
            let mut reads = fan_out.run(|keys| read(scope, keys, self.consistency, deadline));
            while let Some(read) = reads.try_next().await? {
                match read {
                    Read::Done(entries) => found.extend(entries.into_iter().map(|entry| (entry.key.clone(), entry))),
                    Read::Regroup(keys) => missing.extend(keys),
                    Read::Halve(mut keys) => {
                        halves.push(keys.split_off(keys.len() / 2));
                        halves.push(keys);
                    }
                }
            }
        }
        Ok(self.keys.iter().map(|key| found.get(&key.0).cloned()).collect())
    }
}

super::request!(BatchGet -> Vec<Option<Entry>>);

/// The result of one request.
pub(super) enum Read {
    Done(Vec<pb::KeyValue>),
    /// The shard was split meanwhile.
    Regroup(Vec<Bytes>),
    /// The values do not fit into one response.
    Halve(Vec<Bytes>),
}

/// Returns whether the node refused the size of the whole request, as opposed to one key.
fn is_too_much(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Invalid { violations } if violations.iter().all(|found| found.field == "keys"))
}

/// Reads keys in one request.
pub(super) async fn read(
    scope: &Scope,
    keys: Vec<Bytes>,
    consistency: Consistency,
    deadline: Deadline,
) -> Result<Read> {
    let read = consistency.to_pb();
    let message =
        |header| Request::BatchGet(pb::BatchGetRequest { header: Some(header), keys: keys.clone(), read: Some(read) });
    let wanted: Vec<&Bytes> = keys.iter().collect();
    let operation =
        Operation { target: Target::Keys(&wanted), kind: Kind::reading(consistency), deadline, message: &message };
    match scope.execute(operation).await {
        Ok(answer) => {
            let response = super::response!(answer.response, BatchGet)?;
            Ok(Read::Done(response.entries))
        }
        Err(Error::Service { error: ServiceError::CrossShard { .. }, .. }) => Ok(Read::Regroup(keys)),
        Err(Error::Service { error, .. }) if keys.len() > 1 && is_too_much(&error) => Ok(Read::Halve(keys)),
        Err(error) => Err(error),
    }
}
