//! Scheduled backups. The leader of the catalog shard (shard 1) runs them through the ordinary client API.
//!
//! Invariants: the schedules run on a low-priority thread that yields the CPU to requests. A cluster without schedules
//! has no such thread. A replaced leader keeps working until it learns of its successor, so two workers may overlap.
//!
//! Not here: creating a backup (kv-backup); storing schedules (kv-node-planner).

mod work;
mod copy;
mod warning;
mod restorable;
pub mod due;
pub mod target_check;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kv_node_base::log;
use kv_node_state::node::NodeShared;
use kv_proto::ids::SYSTEM_SHARD;
use kv_raft::background;
use kv_raft::panics::{Scope, contain};
use kv_raft::ticks;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Interval between checks whether this node leads the catalog shard.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long shutdown waits for the cancelled backup thread.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the backup schedules whenever this node leads the catalog shard, until cancelled.
pub fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            if cancel.run_until_cancelled(ticks::sleep(LEADER_POLL_INTERVAL)).await.is_none() {
                return;
            }
            if !is_responsible(&shared) {
                shared.backup_runs.abandon_waiting();
                continue;
            }
            let leadership = cancel.child_token();
            let (ended, mut end) = oneshot::channel::<()>();
            let worker_shared = Arc::clone(&shared);
            let until = leadership.clone();
            let node_runtime = Handle::current();
            let begun = background::spawn(move || {
                // After a panic, the next iteration starts a new thread.
                let _ = contain(Scope::Job, || work::run(worker_shared, node_runtime, &until));
                drop(ended);
            });
            if let Err(error) = begun {
                log::warn!(%error, "cannot start the thread for scheduled backups");
                continue;
            }
            let mut late = pin!(async {
                cancel.cancelled().await;
                sleep(SHUTDOWN_TIMEOUT).await;
            });
            loop {
                tokio::select! {
                    _ = &mut end => break,
                    // A network file system may hang forever, and must not block shutdown.
                    () = &mut late => return,
                    () = ticks::sleep(LEADER_POLL_INTERVAL) => {
                        if !is_responsible(&shared) {
                            leadership.cancel();
                        }
                    }
                }
            }
        }
    })
}

fn is_responsible(shared: &NodeShared) -> bool {
    !shared.view.load().catalog().backup_schedules.is_empty()
        && shared.host.replica(SYSTEM_SHARD).is_some_and(|replica| replica.is_leader())
}
