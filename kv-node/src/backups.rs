//! Backups that the cluster makes by itself: the node that leads shard 1 copies to where a schedule says, as anybody else would.
//!
//! Invariants: one node at a time works on schedules, on a thread that leaves the processor to requests; a cluster without schedules has no
//! such thread.
//!
//! Not here: how a backup is made (kv-backup); the schedules (catalog, edits).

mod work;
pub mod due;
pub mod place;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::SYSTEM_SHARD;
use kv_raft::background;
use kv_raft::panics::{Scope, contain};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::node::NodeShared;

/// Between two looks whether shard 1 is led here.
const LOOK: Duration = Duration::from_millis(500);

/// Work that is cancelled has this long to end.
const ENDS: Duration = Duration::from_secs(2);

/// Works on schedules wherever it is this node's turn, until cancelled.
pub async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    loop {
        if cancel.run_until_cancelled(sleep(LOOK)).await.is_none() {
            return;
        }
        if !is_turn(&shared) {
            continue;
        }
        let turn = cancel.child_token();
        let (ended, mut end) = oneshot::channel::<()>();
        let (of_work, until) = (Arc::clone(&shared), turn.clone());
        let node_runtime = Handle::current();
        let begun = background::spawn(move || {
            // After a panic, the next iteration starts a new thread.
            let _ = contain(Scope::Job, || work::run(of_work, node_runtime, &until));
            drop(ended);
        });
        if let Err(error) = begun {
            tracing::warn!(%error, "no backups are made here now");
            continue;
        }
        let mut late = pin!(async {
            cancel.cancelled().await;
            sleep(ENDS).await;
        });
        loop {
            tokio::select! {
                _ = &mut end => break,
                // A folder on the network may answer nobody any more: the node does not wait for it.
                () = &mut late => return,
                () = sleep(LOOK) => {
                    if !is_turn(&shared) {
                        turn.cancel();
                    }
                }
            }
        }
    }
}

fn is_turn(shared: &NodeShared) -> bool {
    !shared.view.load().catalog().backup_schedules.is_empty()
        && shared.host.replica(SYSTEM_SHARD).is_some_and(|replica| replica.is_leader())
}
