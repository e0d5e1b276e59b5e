//! Executes one step of a merge at the leaders of its two shards.
//!
//! Invariants: the boundary comes only from the responses to entries that the groups have committed (ADR 0112).
//!
//! Not here: choosing the step, and the catalog change that follows it (kv-node-planner, `controller::merge`).

use futures::TryFutureExt as _;
use kv_node_base::log;
use kv_node_base::refusals::refused;
use kv_node_base::time::now_ms;
use kv_node_catalog::Records;
use kv_node_planner::controller::committed::{CommittedRange, has_range_epoch};
use kv_node_planner::controller::merge::{self, MergeBoundary};
use kv_node_planner::controller::step::{Merge, MergeKind, MergeParticipant, Step};
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::keys::SLOT_PREFIX_BYTES;
use kv_proto::pb::admin::v1::Shard;
use kv_proto::pb::raft::v1::replica_step_request::Step as WireStep;
use kv_proto::pb::raft::v1::{AbsorbStep, CedeStep, FenceStep, ReportStep, ThawStep};
use kv_raft::failpoint;

use super::Executor;

const SNAPSHOT_PINNED: &str =
    "a snapshot is still pinned, perhaps by a finished export, backup or watch: try again later";

impl Executor {
    /// Executes a step of a merge and returns the step that records the boundary. After an interruption, the next round
    /// finds the source frozen or a range epoch raised.
    pub(super) async fn merge(&self, records: &Records, step: &Merge) -> Option<Step> {
        let action = records.actions.get(&step.action)?;
        let [target, source] = [&step.target, &step.source].map(|side| records.shards.get(&side.shard));
        let target = target?;
        let source = source?;
        match self.boundary(step, source).await {
            Ok(boundary) => Some(merge::follow(action, [target, source], &boundary, now_ms())),
            // No keys have moved.
            Err(ServiceError::Refused { why, .. }) => Some(merge::refused(action, &why, now_ms())),
            Err(error) => {
                log::info!(shard = target.shard_id, giver = source.shard_id, %error, "merge step failed; the next round retries");
                None
            }
        }
    }

    async fn boundary(&self, step: &Merge, source: &Shard) -> Result<MergeBoundary, ServiceError> {
        let ask = |side: &MergeParticipant, wire: WireStep| {
            self.peers.replica_step(
                NodeId(side.leader_node),
                self.request(side.shard, side.epoch, wire),
                self.step_timeout(),
            )
        };
        let commit =
            |side: &MergeParticipant, wire: WireStep| ask(side, wire).map_ok(|response| CommittedRange::of(&response));
        let fence = |side: &MergeParticipant| commit(side, WireStep::Fence(FenceStep {}));
        let (frozen, target, refusal) = match step.kind {
            MergeKind::Resolve { refusal } => {
                // A target that has lost a split ends where the source ends, without having its keys.
                if !has_range_epoch(&ask(&step.target, WireStep::Report(ReportStep {})).await?, step.target.range_epoch)
                {
                    return Err(refused(format!(
                        "shard {} has lost a split or merge in a forced recovery",
                        step.target.shard
                    )));
                }
                // The source comes first. No chunk can be ceded after its fence, and none absorbed after the target's.
                (fence(&step.source).await?, fence(&step.target).await?, refusal)
            }
            MergeKind::MoveChunk { is_hashed } => {
                let cede = CedeStep {
                    range_epoch: step.source.range_epoch,
                    takers_range_epoch: step.target.range_epoch,
                    together_bytes: if is_hashed { u32::try_from(SLOT_PREFIX_BYTES).unwrap_or(0) } else { 0 },
                };
                let ceded = ask(&step.source, WireStep::Cede(cede)).await?;
                let frozen = CommittedRange::of(&ceded);
                failpoint!("merge.ceded", await);
                let target = commit(&step.target, WireStep::Absorb(AbsorbStep { piece: ceded.piece })).await?;
                if target.epoch() > step.target.range_epoch {
                    (frozen, target, None)
                } else {
                    // A replaced controller may send the same chunk again, when the pin has expired.
                    (frozen, fence(&step.target).await?, Some(SNAPSHOT_PINNED))
                }
            }
        };
        failpoint!("merge.taken", await);
        let source = if *target.end() == source.end {
            frozen
        } else {
            let thaw = ThawStep { range_epoch: frozen.epoch(), start: target.end().clone() };
            commit(&step.source, WireStep::Thaw(thaw)).await?
        };
        Ok(MergeBoundary { target, source, refusal: refusal.map(str::to_owned) })
    }
}
