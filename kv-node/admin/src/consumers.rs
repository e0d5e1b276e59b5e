//! Monitors consumer groups for the node's status and metrics. A group is only keys that clients write, so the leader
//! of the shard with those keys finds the group (`search`) and measures its backlog through the client API.
//!
//! Invariants: no shard is woken and nothing is written; a node without groups sends no request.
//!
//! Not here: when a backlog is a problem (kv-view, `doctor::consumers`).

mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use kv_client::latest::as_maintenance;
use kv_client::{Client, ConsumerBacklog, ConsumerCheckpoints, ConsumerRequest};
use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_node_state::node::NodeShared;
use kv_proto::pb::admin::v1::ConsumerStatus;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use self::search::Group;
use crate::own_client;

/// The pause between two rounds, each of which reads the checkpoints of all groups.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// How many groups are checked concurrently.
const CONCURRENT_GROUPS_MAX: usize = 8;

/// The longest time between measurements while the checkpoints stay the same. After a watch, a shard buffers its
/// changes for a minute, which an abandoned group should rarely cause.
const RUNNING_INTERVAL_MAX: Duration = Duration::from_secs(30);
const STOPPED_INTERVAL_MAX: Duration = Duration::from_secs(300);
const LOST_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Keeps [`NodeShared::consumers`] up to date until cancelled.
pub fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (found, groups) = watch::channel(BTreeSet::new());
        let mut client = None;
        let checks = as_maintenance(check_groups(&shared, groups, &mut client));
        cancel.run_until_cancelled(join(search::run(&shared, found), checks)).await;
        if let Some(client) = client {
            client.close().await;
        }
    })
}

/// Waits for the first group, creates the client, and then checks all groups in rounds.
async fn check_groups(shared: &NodeShared, mut groups: watch::Receiver<BTreeSet<Group>>, client: &mut Option<Client>) {
    if groups.changed().await.is_err() {
        return;
    }
    let client: &Client = match own_client::create(shared) {
        Ok(built) => client.insert(built),
        Err(error) => return log::warn!(%error, "cannot create the client that monitors consumer groups"),
    };
    let mut monitors = BTreeMap::<Group, Monitor>::new();
    loop {
        let current = groups.borrow_and_update().clone();
        monitors.retain(|group, _| current.contains(group));
        let current: Vec<Group> = current.into_iter().collect();
        publish(shared, &monitors);
        for chunk in current.chunks(CONCURRENT_GROUPS_MAX) {
            let mut checks = Vec::new();
            for group in chunk {
                let request = client.keyspace(group.keyspace.as_str()).consumer(group.name.as_str());
                checks.push(monitors.remove(group).unwrap_or_default().check(request));
            }
            let checked = join_all(checks).await;
            monitors.extend(chunk.iter().cloned().zip(checked));
            publish(shared, &monitors);
        }
        let _ = timeout(ROUND_INTERVAL, groups.changed()).await;
    }
}

fn publish(shared: &NodeShared, monitors: &BTreeMap<Group, Monitor>) {
    let statuses = monitors.iter().filter_map(|(group, monitor)| monitor.status(group)).collect();
    *shared.consumers.lock() = statuses;
}

/// The known state of one group.
#[derive(Default)]
struct Monitor {
    last: Option<Measurement>,
    /// When the checkpoints were last read. The lag is known only up to this time.
    read_ms: u64,
    error: Option<String>,
}

struct Measurement {
    checkpoints: ConsumerCheckpoints,
    unchanged_since: Instant,
    backlog: ConsumerBacklog,
    repeat_at: Instant,
}

impl Monitor {
    async fn check(mut self, request: ConsumerRequest) -> Self {
        self.error = self.measure(&request).await.err().map(|error| error.to_string());
        self
    }

    async fn measure(&mut self, request: &ConsumerRequest) -> Result<(), kv_client::Error> {
        let Some(checkpoints) = request.checkpoints().await? else {
            self.last = None;
            return Ok(());
        };
        let now = Instant::now();
        let read_ms = now_ms();
        let unchanged = self.last.as_ref().filter(|last| last.checkpoints == checkpoints);
        if unchanged.is_none_or(|last| now >= last.repeat_at) {
            let unchanged_since = unchanged.map_or(now, |last| last.unchanged_since);
            let backlog = request.backlog(&checkpoints).await?;
            let repeat_at = now + repeat_interval(now - unchanged_since, checkpoints.members, backlog);
            self.last = Some(Measurement { checkpoints, unchanged_since, backlog, repeat_at });
        }
        self.read_ms = read_ms;
        Ok(())
    }

    /// Returns `None` if the keys turned out to be no group.
    fn status(&self, group: &Group) -> Option<ConsumerStatus> {
        let backlog = self.last.as_ref().map(|last| last.backlog);
        let members = self.last.as_ref().map_or(0, |last| last.checkpoints.members);
        (backlog.is_some() || self.error.is_some()).then(|| ConsumerStatus {
            keyspace: group.keyspace.clone(),
            name: group.name.clone(),
            members: u32::try_from(members).unwrap_or(u32::MAX),
            lag_ms: match backlog {
                Some(ConsumerBacklog::Since(first)) => Some(self.read_ms.saturating_sub(first.millis())),
                Some(ConsumerBacklog::Empty | ConsumerBacklog::Lost) | None => None,
            },
            is_lost: backlog == Some(ConsumerBacklog::Lost),
            error: self.error.clone().unwrap_or_default(),
        })
    }
}

/// Returns the time until unchanged checkpoints are measured again, which doubles up to a limit.
fn repeat_interval(unchanged_for: Duration, members: usize, backlog: ConsumerBacklog) -> Duration {
    unchanged_for.min(match (backlog, members) {
        (ConsumerBacklog::Lost, 0) => LOST_INTERVAL_MAX,
        (_, 0) => STOPPED_INTERVAL_MAX,
        _ => RUNNING_INTERVAL_MAX,
    })
}
