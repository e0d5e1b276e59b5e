//! Chooses the thread that evaluates Redis jobs, and contains their panics.
//!
//! Fast jobs run on the calling worker thread, which saves two thread switches and keeps their data in one CPU's cache.
//! If they must wait for a row, `rows` first moves the worker's other tasks to another thread.

use std::sync::Arc;

use kv_node_base::refusals::refused;
use kv_proto::errors::ServiceError;
use kv_proto::pb::redis::v1::Job;
use kv_raft::panic_failpoint;
use kv_raft::panics::{Panicked, Scope, contain};
use kv_values::round::JobResult;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::redis::blocking::spawn_blocking;
use crate::redis::stopping;

/// The limit on concurrent evaluations of one kind. Each may occupy a blocking thread, and wait for a read that needs
/// another.
const THREADS_MAX: usize = 32;

/// The threads for one kind of evaluation.
pub(super) struct Threads(Arc<Semaphore>);

impl Default for Threads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_MAX)))
    }
}

impl Threads {
    /// Runs an evaluation. A panic outside of any job is returned as a refusal, after which a round takes one job at a
    /// time and so finds the cause.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        is_fast: bool,
        evaluation: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let refusal = || refused(Panicked.to_string());
        let permit = Arc::clone(&self.0).acquire_owned().await;
        if is_fast && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
            return contain(Scope::Redis, evaluation).map_err(|_| refusal());
        }
        let evaluated = spawn_blocking(move || {
            let _permit = permit;
            evaluation()
        });
        evaluated.await.map_err(|error| if error.is_panic() { refusal() } else { stopping() })
    }
}

/// Runs one job of a round; `None` if it panicked. Only the failpoint reads the job.
pub(super) fn guard(_job: &Job, run: &mut dyn FnMut() -> JobResult) -> Option<JobResult> {
    let mut result = None;
    let contained = contain(Scope::Redis, || {
        result = Some(run());
        panic_failpoint!("redis.evaluated", _job);
    });
    contained.ok().and(result)
}
