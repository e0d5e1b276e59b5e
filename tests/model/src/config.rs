//! The bounds of one search, and the catalogs and client requests that follow from them.

use bytes::Bytes;
use kv_node_catalog::CatalogView;
use kv_proto::ids::{ClientId, KeyspaceId, ShardId};
use kv_proto::keys::{self, Layout};
use kv_proto::pb::admin::v1::{self as admin, Keyspace, KeyspaceKind, KeyspaceState, Shard};
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, Condition, PutOperation, RequestHeader, Session, WriteOperation};

const KEYSPACE: KeyspaceId = KeyspaceId(2);

/// The id of the shard with the first keys. Shard 1 is the system shard.
pub(crate) const FIRST_SHARD: u64 = 2;

/// The bounds of one search. The keyspace starts empty.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The first key of each shard but the first.
    pub boundaries: &'static [&'static str],
    /// The split or merge, which may happen at any step.
    pub change: Option<Change>,
    /// The requests of clients, each to its own coordinator. They start at any step. Requests with the same batch are
    /// retries, and may overlap.
    pub requests: &'static [(Batch, Catalog)],
    /// The times after 0 to which the clock may advance at any step, in seconds.
    pub later_seconds: &'static [u64],
    /// How far the coordinators' clocks are ahead of the shards' timestamps.
    pub clock_ahead_seconds: u64,
}

/// An atomic batch, which is the first write of its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The client's id, and the value that the batch writes.
    pub client: u8,
    /// The conditions: these keys must not exist.
    pub if_absent: &'static [&'static str],
    /// The keys to write. The first one selects the primary shard.
    pub puts: &'static [&'static str],
}

/// A change of the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A new shard starts at this key.
    Split(&'static str),
    /// The shard that starts at this key is merged into the previous one.
    Merge(&'static str),
}

/// The catalog by which a coordinator divides a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Catalog {
    /// The catalog before the change, which a node may still use after it.
    Old,
    /// The catalog after the change.
    New,
}

/// Returns a key as shards store it.
pub(crate) fn encode(key: &str) -> Bytes {
    keys::encode(KEYSPACE, Layout::Range, key.as_bytes())
}

impl Config {
    /// Returns the shard that a split creates.
    pub(crate) fn child(&self) -> ShardId {
        ShardId(FIRST_SHARD + 1 + self.boundaries.len() as u64)
    }

    pub(crate) fn view(&self, catalog: Catalog) -> CatalogView {
        let mut starts: Vec<_> = [""].iter().chain(self.boundaries).copied().zip(FIRST_SHARD..).collect();
        match self.change.filter(|_| catalog == Catalog::New) {
            Some(Change::Split(key)) => starts.push((key, self.child().0)),
            Some(Change::Merge(key)) => starts.retain(|(start, _)| *start != key),
            None => {}
        }
        starts.sort_unstable();
        let boundaries: Vec<Bytes> = starts.iter().skip(1).map(|(start, _)| Bytes::from(*start)).collect();
        let ranges = keys::split_by_keys(KEYSPACE, &boundaries).expect("the boundaries are distinct");
        let shards = starts.iter().zip(ranges).map(|(&(_, shard_id), range)| Shard {
            shard_id,
            keyspace_id: KEYSPACE.0,
            start: range.start().clone(),
            end: range.end().clone(),
            epoch: 1,
            ..Default::default()
        });
        let keyspace = Keyspace {
            keyspace_id: KEYSPACE.0,
            name: "default".to_owned(),
            kind: KeyspaceKind::Range.into(),
            state: KeyspaceState::Ready.into(),
            ..Default::default()
        };
        let (keyspaces, shards) = (vec![keyspace], shards.collect());
        CatalogView::new(admin::Catalog { format: 1, version: 1, keyspaces, shards, ..Default::default() })
            .expect("the catalog is valid")
    }

    /// Returns each batch once.
    pub(crate) fn batches(&self) -> Vec<Batch> {
        let mut batches: Vec<Batch> = self.requests.iter().map(|(batch, _)| *batch).collect();
        batches.sort_by_key(|batch| batch.client);
        batches.dedup();
        batches
    }
}

impl Batch {
    pub(crate) fn client_id(&self) -> ClientId {
        ClientId(self.client.into())
    }

    pub(crate) fn session(&self) -> Session {
        Session { client_id: self.client_id().to_bytes().to_vec().into(), sequence: 1, lowest_unfinished: 1 }
    }

    pub(crate) fn request(&self) -> BatchWriteRequest {
        let absent = |key: &&'static str| Condition { key: Bytes::from(*key), expected: Some(Expected::Exists(false)) };
        let put = |key: &&'static str| {
            let put = PutOperation { key: Bytes::from(*key), value: vec![self.client].into(), ..Default::default() };
            WriteOperation { operation: Some(Operation::Put(put)) }
        };
        BatchWriteRequest {
            header: Some(RequestHeader { session: Some(self.session()), ..Default::default() }),
            conditions: self.if_absent.iter().map(absent).collect(),
            operations: self.puts.iter().map(put).collect(),
        }
    }
}
