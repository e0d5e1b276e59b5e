//! Starts a job once the caller's limits admit it. An admitted job starts at once, without a future.
//!
//! Not here: how long a job waits for a rate limit (`session`).

use kv_proto::errors::ServiceError;
use kv_proto::pb::redis::v1::Job;

use super::RequestState;
use crate::failure::Result;
use crate::node::ShardQueueId;
use crate::session::Session;

/// Starts an admitted job.
pub(super) trait Start: FnOnce(&Session, Job) -> Result<RequestState> + Send + 'static {}

impl<F: FnOnce(&Session, Job) -> Result<RequestState> + Send + 'static> Start for F {}

pub(super) fn submit_to(queue_id: ShardQueueId) -> impl Start {
    move |session: &Session, job| Ok(RequestState::Job(session.shared.node.submit(queue_id, vec![job])))
}

/// Admits a job and starts it, now or after a wait for its rate limit.
pub(super) fn admit(session: &Session, database: u32, mut job: Job, start: impl Start) -> Result<RequestState> {
    match session.try_admit(database, &mut job) {
        Ok(()) => start(session, job),
        Err(refused) => hold(session, database, job, &refused, start),
    }
}

/// Lets a refused job wait for its rate limit, or returns its error.
#[cold]
pub(super) fn hold(
    session: &Session,
    database: u32,
    job: Job,
    refused: &ServiceError,
    start: impl Start,
) -> Result<RequestState> {
    let admitted = session.admit_later(database, job, refused)?;
    let session = session.clone();
    Ok(RequestState::Held(Box::pin(async move { start(&session, admitted.await?) })))
}
