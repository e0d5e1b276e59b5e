//! Faults that consist of administrative calls, and the client that sends them.
//!
//! Not here: scheduling the calls (faults).

use futures::{StreamExt as _, stream};
use kv_client::admin::{Admin, pb};
use kv_proto::ids::ShardId;
use kv_proto::pb::admin::v1::{MergeShardsRequest, SplitShardRequest};
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use tokio::sync::mpsc;

use super::{End, Faults};
use crate::world::World;

const CALLS_AT_ONCE: usize = 4;

/// A call to the admin service.
#[derive(Clone, Debug)]
pub(crate) enum AdminCall {
    Transfer { shard: u64, to: u64 },
    Move { shard: u64, from: u64, to: u64 },
    ChangeVoters { shard: u64, nodes: Vec<u64> },
    Split { shard: u64 },
    Merge { shard: u64 },
    Drain { node: u64 },
    Undrain { node: u64 },
}

impl Faults {
    pub(super) fn transfer(&mut self) -> bool {
        let Some((shard, holds, _)) = self.shard() else { return false };
        let Some(to) = holds.choose(&mut self.rng).copied() else { return false };
        self.world.state.lock().progress.count_order(ShardId(shard));
        self.order(AdminCall::Transfer { shard, to });
        true
    }

    pub(super) fn relocate(&mut self) -> bool {
        let Some((shard, holds, others)) = self.shard() else { return false };
        let (Some(from), Some(to)) = (holds.choose(&mut self.rng).copied(), others.choose(&mut self.rng).copied())
        else {
            return false;
        };
        self.world.state.lock().progress.count_order(ShardId(shard));
        self.order(AdminCall::Move { shard, from, to });
        true
    }

    /// Gives a shard more or fewer voters, and later the previous ones. It keeps two, because the controller takes a
    /// drop to one voter for a forced recovery, which ends all watches.
    pub(super) fn change_voters(&mut self, now: u64) -> bool {
        let Some((shard, holds, others)) = self.shard() else { return false };
        let mut nodes = holds.clone();
        nodes.shuffle(&mut self.rng);
        nodes.extend(others);
        nodes.truncate(self.rng.random_range(2..=nodes.len().max(2)));
        self.order(AdminCall::ChangeVoters { shard, nodes });
        self.after(now, 1_000..4_000, End::Voters(shard, holds));
        true
    }

    pub(super) fn order(&self, order: AdminCall) {
        // If the queue is full, the fault is skipped.
        let _ = self.orders.try_send(order);
    }
}

/// Sends each order once. Only an undrain is retried, so that every drain is undone.
pub(crate) async fn send_admin_calls(world: World, mut orders: mpsc::Receiver<AdminCall>) -> turmoil::Result {
    let admin = crate::environment::connect(&world)?.admin();
    // A reaction must not wait for the timeouts of earlier calls.
    let at_once = if world.plan.focus.is_some() { CALLS_AT_ONCE } else { 1 };
    let orders = stream::poll_fn(|context| orders.poll_recv(context));
    orders.for_each_concurrent(at_once, |order| send(&world, &admin, order)).await;
    Ok(())
}

async fn send(world: &World, admin: &Admin, order: AdminCall) {
    let done = match order.clone() {
        AdminCall::Transfer { shard, to } => {
            let request = pb::TransferLeaderRequest { shard_id: shard, to_node_id: to, epoch: 0 };
            admin.transfer_leader(request).await.map(|_| ())
        }
        AdminCall::Move { shard, from, to } => {
            let request = pb::MoveReplicaRequest { shard_id: shard, from_node_id: from, to_node_id: to, epoch: 0 };
            admin.move_replica(request).await.map(|_| ())
        }
        AdminCall::ChangeVoters { shard, nodes } => {
            let force = vec!["quorum".to_owned()];
            let request = pb::ChangeVotersRequest { shard_id: shard, node_ids: nodes, epoch: 0, force };
            admin.change_voters(request).await.map(|_| ())
        }
        AdminCall::Split { shard } => {
            let request = SplitShardRequest { shard_id: shard, ..Default::default() };
            admin.clone().latest().split_shard(request).await.map(|_| ())
        }
        AdminCall::Merge { shard } => {
            let request = MergeShardsRequest { shard_id: shard, epoch: 0 };
            admin.clone().latest().merge_shards(request).await.map(|_| ())
        }
        AdminCall::Drain { node } => {
            admin.drain_node(pb::DrainNodeRequest { node_id: node, force: Vec::new() }).await.map(|_| ())
        }
        AdminCall::Undrain { node } => {
            while let Err(error) = admin.undrain_node(pb::UndrainNodeRequest { node_id: node }).await {
                if world.state.lock().over || matches!(error, kv_client::Error::Service { .. }) {
                    break;
                }
            }
            Ok(())
        }
    };
    tracing::info!(?order, ?done, "order");
}
