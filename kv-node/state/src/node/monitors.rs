//! Starts the periodic jobs that a server process runs, but a simulated node does not: they watch the disk and the key
//! files, record activity, export traces, and report when the node has rejoined its cluster.
//!
//! Not here: the jobs that every node runs (`start`).

use std::sync::Arc;

use kv_node_base::panics::supervise;
use kv_node_base::stalls;
use kv_proto::pb::admin::v1::DiskLevel;
use kv_raft::replica::DiskSpace;
use kv_raft::tasks::SpawnBoxed as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Node, disk, forecast, full_disks, history, rejoin, spans};
use crate::security::keyring::Keyring;

/// Spawns the jobs on `watchers`. The caller cancels `serving` when the shutdown begins, and `cancel` when it ends.
pub fn spawn(
    node: &Node,
    keyring: Arc<Keyring>,
    watchers: &TaskTracker,
    serving: &CancellationToken,
    cancel: &CancellationToken,
) {
    let shared = Arc::clone(node.shared());
    let config = Arc::clone(&shared.config);
    let readiness = Arc::clone(&shared.readiness);
    watchers.spawn_boxed(supervise("rejoin check", Arc::clone(&shared), serving.clone(), rejoin::follow));
    watchers.spawn_boxed(supervise("disk forecast", Arc::clone(&shared), serving.clone(), forecast::follow));
    watchers.spawn_boxed(supervise("trace export", Arc::clone(&shared), serving.clone(), spans::export));
    watchers.spawn_boxed(supervise("activity", Arc::clone(&shared), serving.clone(), history::follow));
    watchers.spawn_boxed(supervise("disks of peers", Arc::clone(&shared), serving.clone(), full_disks::follow));
    let report_disk = move |room, shortage: Option<_>| {
        let (why, read_only) = shortage.unzip();
        let level = match room {
            DiskSpace::Plenty => DiskLevel::Plenty,
            DiskSpace::Low => DiskLevel::Low,
            DiskSpace::Critical => DiskLevel::Critical,
            DiskSpace::None => DiskLevel::Exhausted,
        };
        shared.record_disk_level(shared.node(), level);
        shared.host.context().set_room(room);
        shared.host.set_disk(why);
        stalls::record("replication", shared.host.context().data().disk().waits().first());
        shared.admission.set_read_only(read_only);
    };
    watchers.spawn_boxed(supervise(
        "key files",
        (keyring, Arc::clone(&config)),
        cancel.clone(),
        |(keyring, config), until| async move {
            keyring.follow(&config, until).await;
        },
    ));
    let measured = Arc::clone(node.shared());
    let measure = move || disk::measure(&measured);
    // A memory node measures its engines, which close during the shutdown.
    let until = if config.is_in_memory() { serving.clone() } else { cancel.clone() };
    watchers.spawn_boxed(disk::watch(config, measure, readiness, until, report_disk));
}
