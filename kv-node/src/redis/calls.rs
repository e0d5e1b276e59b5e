//! The ordinary requests that a round makes of its database, as a node, each until it is answered.
//!
//! Invariants: all attempts of a batch carry one session; it fails with an unknown outcome if any attempt had one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kv_client::latest::Lane as Numbers;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::keys::{self, Layout};
use kv_proto::levels::REDIS;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_proto::pb::admin::v1::admin_service_server::AdminService as _;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{self as pb, RequestHeader};
use kv_values::rows::{Among, Batch, Edit, Position, Row, keyspace};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Redis, unknown};
use crate::errors::internal;
use crate::requests::scan::{cursor, ranges::Bounds};
use crate::requests::validate::grpc_timeout;
use crate::requests::{self};
use crate::router::{Space, creating};
use crate::security::access::caller::Caller;
use crate::serve::Server;
use crate::services::admin::AdminApi;

/// A node that neither answers nor hangs up costs an attempt so much.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Between attempts, at least.
const PAUSE: Duration = Duration::from_millis(10);

/// The keyspace of a database, for one round.
#[derive(Clone)]
pub(super) struct Database {
    pub(super) server: Server,
    pub(super) numbers: Arc<Numbers>,
    pub(super) stop: CancellationToken,
    /// What [`Redis::stop`] waits for.
    pub(super) tasks: TaskTracker,
    pub(super) name: String,
    pub(super) space: Space,
    pub(super) until: Instant,
    /// How often what the round had read was changed. From the first time on other writers wait a moment for the keys that it reads.
    pub(super) conflicts: u32,
    /// For whom they are held.
    pub(super) owner: u64,
}

impl Redis {
    /// The keyspace of a database, if it serves.
    pub(super) fn space(&self, name: String) -> Result<Space, ServiceError> {
        let header = RequestHeader { keyspace: name, ..RequestHeader::default() };
        let space = self.shared().situation(&self.shared().view.load()).space(&header)?;
        let has_age =
            self.shared().view.load().policies().of(space.id.0).is_some_and(|policy| policy.max_age.is_some());
        let why = match space.layout {
            Layout::Hash if !has_age => return Ok(space),
            Layout::Hash => "has a greatest age of keys, by which values would lose their older pages: take that back",
            Layout::Range => "is in ranges, and that of a database is hashed: delete it",
        };
        Err(ServiceError::Refused { why: format!("keyspace {:?} {why}", header.keyspace), force: String::new() })
    }

    /// A database comes to exist with its first use.
    pub(super) async fn open(&self, database: u32, until: Instant) -> Result<Database, ServiceError> {
        self.check_level()?;
        let name = keyspace(database);
        let space = match self.space(name.clone()) {
            Err(ServiceError::KeyspaceNotFound { .. }) => self.create(&name).boxed().await?,
            found => found?,
        };
        let (server, numbers, owner) =
            (self.server.clone(), Arc::clone(&self.numbers), rand::random_range(1..u64::MAX));
        Ok(Database {
            server,
            numbers,
            stop: self.stop.clone(),
            tasks: self.tasks.clone(),
            name,
            space,
            until,
            conflicts: 0,
            owner,
        })
    }

    async fn create(&self, name: &str) -> Result<Space, ServiceError> {
        let replicas = self.replicas().ok_or_else(|| creating("the cluster waits for its first nodes"))?;
        let mut request =
            tonic::Request::new(CreateKeyspaceRequest { name: name.to_owned(), replicas, ..Default::default() });
        request.extensions_mut().insert(Caller::Node);
        let made = AdminApi::new(Arc::clone(self.shared())).create_keyspace(request).await;
        let why =
            made.err().map_or_else(|| "its shards elect leaders".to_owned(), |status| status.message().to_owned());
        self.space(name.to_owned()).map_err(|_| creating(&format!("keyspace {name:?} is being created: {why}")))
    }

    /// Of a database that is made now. Left to the default, it would get a single one while a node of three is away.
    pub(super) fn replicas(&self) -> Option<u32> {
        let view = self.shared().view.load();
        let members = view.members().count() as u32;
        // The keyspace `default` comes once the first nodes have.
        if members >= 3 { Some(3) } else { (view.catalog().keyspaces.len() > 1).then_some(1) }
    }

    pub(super) fn check_level(&self) -> Result<(), ServiceError> {
        requests::local::check_level(self.shared(), &self.shared().view.load(), REDIS)
    }
}

impl Database {
    /// As of now.
    pub(super) async fn get(&self, key: &Bytes) -> Result<Option<Row>, ServiceError> {
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let Response::Get(found) =
            self.call(Request::Get(pb::GetRequest { key: key.clone(), ..Default::default() })).await?
        else {
            return Err(mismatched());
        };
        let expires = found.entry.as_ref().map(|entry| entry.expires_ms).filter(|at| *at != 0);
        Ok(found.entry.map(|entry| Row { value: entry.value, version: entry.commit_timestamp, expires }))
    }

    pub(super) async fn scan(
        &self,
        (start, end): &Among,
        from: Option<&Position>,
        most: usize,
    ) -> Result<(Vec<Bytes>, Option<Position>), ServiceError> {
        let (start, end, page_size) = (start.clone(), end.clone(), i32::try_from(most).unwrap_or(i32::MAX));
        let mut scan = pb::ScanRequest { start, end, page_size, keys_only: true, ..Default::default() };
        let bounds = Bounds::new(self.space.id, Layout::Hash, &scan);
        if let Some((slot, key)) = from {
            let position = keys::encode_at(self.space.id, Some(*slot), key).max(bounds.first());
            scan.cursor = cursor::encode(bounds.fingerprint(), &position);
        }
        let Response::Scan(page) = self.call(Request::Scan(scan)).await? else { return Err(mismatched()) };
        let next = cursor::decode(bounds.fingerprint(), &page.cursor).ok();
        let next = next.and_then(|next| keys::slot_of(&next).zip(keys::decode(Layout::Hash, &next)));
        Ok((page.entries.into_iter().map(|entry| entry.key).collect(), next))
    }

    /// Whether its conditions held.
    pub(super) async fn commit(&self, batch: Batch) -> Result<bool, ServiceError> {
        let condition = |(key, version): (Bytes, Option<u64>)| pb::Condition {
            key,
            expected: Some(version.map_or(Expected::Exists(false), Expected::CommitTimestamp)),
        };
        let conditions = batch.conditions.into_iter().map(condition).collect();
        let operations = batch.edits.into_iter().map(operation).collect();
        let Response::BatchWrite(written) =
            self.call(Request::BatchWrite(pb::BatchWriteRequest { header: None, conditions, operations })).await?
        else {
            return Err(mismatched());
        };
        Ok(written.succeeded)
    }

    /// Behind a pointer, or the whole way of a request would be compiled into each caller.
    fn call(&self, request: Request) -> BoxFuture<'_, Result<Response, ServiceError>> {
        Box::pin(self.insist(request))
    }

    async fn insist(&self, request: Request) -> Result<Response, ServiceError> {
        let mut write = requests::is_write(&request).then(|| self.numbers.begin());
        let (mut is_unknown, mut began) = (false, 0);
        loop {
            let mut attempt = request.clone();
            *requests::header_mut(&mut attempt) = RequestHeader {
                keyspace: self.name.clone(),
                timeout_ms: self.until.saturating_duration_since(Instant::now()).clamp(PAUSE, ATTEMPT).as_millis()
                    as u32,
                session: write.as_ref().map(|write| write.session()),
                reserve: if self.conflicts > 0 { self.owner } else { 0 },
                began,
                ..RequestHeader::default()
            };
            let error = match self.server.call(&Caller::Node, attempt, grpc_timeout(None)).await {
                Ok((response, _)) => return Ok(response),
                Err(told) => told.error,
            };
            let mut helps = error.retry().helps() && !matches!(error, ServiceError::ReadOnly { .. } if !is_unknown);
            if let ServiceError::Yielded { began: first } = error {
                (write, began, is_unknown, helps) = (Some(self.numbers.begin()), first, false, true);
            }
            is_unknown |= write.is_some() && error.outcome() == Outcome::Unknown;
            let pause = error.retry_after().unwrap_or_default().max(PAUSE);
            if !helps || Instant::now() + pause >= self.until {
                return Err(if is_unknown { unknown(&error) } else { error });
            }
            sleep(pause).await;
        }
    }
}

fn operation(Edit { key, value, expires }: Edit) -> pb::WriteOperation {
    let expiry = expires.map(|at| pb::Expiry { when: Some(When::AtMs(at)) });
    pb::WriteOperation {
        operation: Some(match value {
            Some(value) => Operation::Put(pb::PutOperation { key, value, expiry }),
            None => Operation::Delete(pb::DeleteOperation { key }),
        }),
    }
}

fn mismatched() -> ServiceError {
    internal("an answer of another kind", Outcome::Unknown)
}
