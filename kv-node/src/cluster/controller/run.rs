//! The loop around the plan: look, plan, execute.
//!
//! Invariants: nothing is done while shard 1 is led elsewhere; a plan that asks for anything is made again from the
//! records as shard 1's leader has them now; each round ends before the next begins.
//!
//! Not here: what to do (plan).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::keys::SLOT_PREFIX_BYTES;
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeStatus, Shard, SplitShardRequest};
use kv_proto::pb::raft::v1::replica_step_request::Step as WireStep;
use kv_proto::pb::raft::v1::{
    AbsorbStep, AddLearnerStep, CedeStep, ChangeVotersStep, FenceStep, FindSplitKeyStep, RemoveLearnerStep,
    ReplicaStepRequest, ReportStep, SplitStep, ThawStep, TransferLeaderStep,
};
use kv_raft::failpoint;
use kv_raft::replica::Replica;
use kv_raft::types::LogId;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::merge::{self, Border};
use super::observed::{Observed, Sight, Sizes};
use super::plan::plan;
use super::silence::Silences;
use super::step::{Cut, GroupCheck, GroupStep, GroupStepKind, Merge, Side, Step};
use super::transfers::Transfers;
use crate::catalog::current::CurrentCatalog;
use crate::catalog::edits::splits;
use crate::catalog::store;
use crate::catalog::{Records, view};
use crate::cluster::host::Host;
use crate::cluster::peers::Peers;
use crate::config::{Config, live};
use crate::time::now_ms;

/// Between rounds while nothing is to do; balance and the end of an outage are noticed this late.
const IDLE: Duration = Duration::from_secs(2);

/// Each round asks every node for an account of all its replicas, which is most of what a thousand idle shards cost. So where rounds
/// take long, there are so many times that between them, up to [`IDLE_MAX`].
const IDLE_REST: u32 = 100;
const IDLE_MAX: Duration = Duration::from_secs(5);

/// Between rounds while something goes on.
const BUSY: Duration = Duration::from_millis(150);

/// A change of the catalog begins the next round at once, but after so many times what the last one took, or [`BUSY`] if that is less: a
/// thousand new shards elect their leaders one after the other, and each round reads all there are.
const REST: u32 = 4;

/// Between looks whether shard 1 is led here.
const LOOK: Duration = Duration::from_millis(100);

/// Nothing is balanced until everything has been quiet for this long: after a restart leaders come home slowly.
const CALM_AFTER: Duration = Duration::from_secs(5);

/// A leader that could not be moved is left where it is for this long, when it is moved for balance only.
const STUCK: Duration = Duration::from_secs(30);

/// Between two looks at how large shards are.
const SIZES: Duration = Duration::from_secs(30);

/// A shard that has no key to be cut at is left whole for this long.
const UNCUT: Duration = Duration::from_secs(600);

/// Steps on groups at once.
const STEPS_AT_ONCE: usize = 8;

/// Nodes asked at once.
const NODES_AT_ONCE: usize = 32;

/// Longest wait for one step on a group.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs where shard 1's leader is.
pub struct Controller {
    cluster_id: String,
    host: Arc<Host>,
    current: Arc<CurrentCatalog>,
    peers: Peers,
    /// Told of every change of the catalog.
    changed: Arc<Notify>,
    disturbed: Instant,
    alive: BTreeSet<u64>,
    /// What this controller counted since it took over.
    silences: Silences,
    /// As the node was started.
    config: Arc<Config>,
    /// The last look at the nodes.
    looked: Instant,
    /// Shards whose leader could not be moved, and when.
    stuck: BTreeMap<u64, Instant>,
    /// Where leaders were.
    transfers: Transfers,
    /// What each shard held when its size was last asked for, and when that was.
    sizes: Option<(Instant, Sizes)>,
    /// What was observed last, for whoever asks; nothing while another controller is at work.
    sight: Sight,
    /// Shards that had no key to be cut at, and when.
    uncut: BTreeMap<u64, Instant>,
    /// The records as of the last look, and the entry of shard 1 they were read at.
    read: Option<(Option<LogId>, Arc<Records>)>,
}

impl Controller {
    /// Does nothing before [`Controller::run`].
    #[must_use]
    pub fn new(
        cluster_id: String,
        host: Arc<Host>,
        current: Arc<CurrentCatalog>,
        peers: Peers,
        changed: Arc<Notify>,
    ) -> Self {
        let (disturbed, alive, stuck) = (Instant::now(), BTreeSet::new(), BTreeMap::new());
        let (silences, looked) = (Silences::default(), disturbed);
        let (transfers, sizes, sight, read) = (Transfers::default(), None, Sight::default(), None);
        let (uncut, config) = (BTreeMap::new(), Arc::default());
        Self {
            cluster_id,
            host,
            current,
            peers,
            changed,
            disturbed,
            alive,
            silences,
            config,
            looked,
            stuck,
            transfers,
            sizes,
            sight,
            uncut,
            read,
        }
    }

    /// Shows there what it observes.
    #[must_use]
    pub fn showing(self, sight: &Sight) -> Self {
        Self { sight: Arc::clone(sight), ..self }
    }

    /// Has it go by these settings, unless the cluster has others.
    #[must_use]
    pub fn configured(self, config: Arc<Config>) -> Self {
        Self { config, ..self }
    }

    /// Until cancelled. What waits for other nodes then is given up: they may be stopping as well, and what became of it the next
    /// leader's controller finds out as if this node had crashed.
    pub async fn run(mut self, cancel: CancellationToken) {
        let mut leads = false;
        let mut version = self.current.watch();
        while !cancel.is_cancelled() {
            let replica = self.host.replica(SYSTEM_SHARD).filter(|replica| replica.is_leader());
            if leads != replica.is_some() {
                leads = !leads;
                (self.disturbed, self.looked) = (Instant::now(), Instant::now());
                self.silences.forget();
                (self.transfers, self.sizes) = (Transfers::default(), None);
                self.sight.store(None);
                tracing::info!(leads, "placement controller");
            }
            let begun = Instant::now();
            let pause = match replica {
                None => LOOK,
                Some(replica) => match cancel.run_until_cancelled(self.round(&replica)).await {
                    Some(true) => BUSY,
                    Some(false) => (begun.elapsed() * IDLE_REST).clamp(IDLE, IDLE_MAX),
                    None => return,
                },
            };
            let rest = (begun.elapsed() * REST).min(BUSY);
            let changed = async {
                tokio::time::sleep(rest).await;
                version.changed().await
            };
            tokio::select! {
                () = cancel.cancelled() => {}
                () = tokio::time::sleep(pause) => {}
                changed = changed, if leads => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// One round; tells whether anything goes on.
    async fn round(&mut self, replica: &Replica) -> bool {
        let Some(records) = self.local_records().await else { return true };
        let mut observed = self.observe(&records).await;
        observed.calm = self.is_calm(&observed);
        let config = live::apply(&self.config, records.cluster.as_ref().map_or(&[], |cluster| &cluster.settings));
        self.silences.set_max(config.node_silence_max);
        observed.merge_after_ms = u64::try_from(config.merge_after.as_millis()).unwrap_or(u64::MAX);
        let passed = std::mem::replace(&mut self.looked, Instant::now()).elapsed();
        observed.silent = self.silences.note(&records, &observed.heard, passed);
        observed.measured = self.transfers.note(&observed.groups, passed);
        self.stuck.retain(|_, since| since.elapsed() < STUCK);
        observed.stuck = self.stuck.keys().copied().collect();
        self.uncut.retain(|_, since| since.elapsed() < UNCUT);
        observed.uncut = self.uncut.keys().copied().collect();
        let observed = Arc::new(observed);
        self.sight.store(Some(Arc::clone(&observed)));
        if plan(&records, &observed).is_empty() {
            return records.actions.values().any(crate::catalog::records::runs);
        }
        // Something is to do: decide from what the leader has now.
        let records = match store::read(replica).await {
            Ok(records) => records,
            Err(error) => {
                tracing::info!(%error, "the catalog cannot be read now");
                return true;
            }
        };
        failpoint!("controller.plan");
        let steps = plan(&records, &observed);
        self.disturbed = Instant::now();
        let (groups, catalog): (Vec<Step>, Vec<Step>) =
            steps.into_iter().partition(|step| matches!(step, Step::Group(_)));
        for step in catalog {
            let step = match step {
                Step::Cut(cut) => self.cut(&records, &cut).await,
                Step::Merge(merge) => self.merge(&records, &merge).await,
                Step::Catalog { .. } | Step::Group(_) => Some(step),
            };
            if let Some(step) = step
                && !self.change(replica, &records, step).await
            {
                return true;
            }
        }
        let taken = stream::iter(groups).map(|step| self.group(step)).buffer_unordered(STEPS_AT_ONCE);
        let stuck: Vec<u64> = taken.filter_map(futures::future::ready).collect().await;
        self.stuck.extend(stuck.into_iter().map(|shard| (shard, Instant::now())));
        true
    }

    /// What is applied here, without asking anyone: changes are conditional, so an old state does no harm.
    async fn local_records(&mut self) -> Option<Arc<Records>> {
        let view = match self.host.context().data().view(SYSTEM_SHARD) {
            Ok(view) => view,
            Err(error) => {
                tracing::warn!(%error, "the catalog cannot be read");
                return None;
            }
        };
        let applied = view.applied();
        if let Some((_, records)) = self.read.as_ref().filter(|(read_at, _)| *read_at == applied) {
            return Some(Arc::clone(records));
        }
        let loaded = kv_raft::blocking::spawn_blocking(move || store::load(&view));
        match loaded.await {
            Ok(Ok(records)) => {
                let records = Arc::new(records);
                self.read = Some((applied, Arc::clone(&records)));
                Some(records)
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "the catalog cannot be read");
                None
            }
            Err(_) => None,
        }
    }

    async fn observe(&mut self, records: &Records) -> Observed {
        let members = records.nodes.values().filter(|node| view::is_member(node)).map(|node| node.node_id);
        // Sizes cost the nodes something, and change slowly; they must be new before the replicas of a silent node are replaced.
        let known = self.sizes.take().filter(|(asked, _)| asked.elapsed() < SIZES);
        let without_sizes = known.is_some() && records.nodes.values().all(|node| node.silence.is_none());
        let asked = GetNodeStatusRequest { without_sizes, ..Default::default() };
        let peers = &self.peers;
        let ask = |node: u64| async move { (node, peers.status(NodeId(node), asked).await) };
        let answers = stream::iter(members.collect::<Vec<_>>()).map(ask).buffer_unordered(NODES_AT_ONCE);
        let answered = |(node, answer): (u64, Result<NodeStatus, ServiceError>)| async move {
            answer
                .inspect_err(|error| tracing::debug!(node, %error, "does not answer"))
                .ok()
                .map(|status| (node, status))
        };
        let answers: BTreeMap<u64, NodeStatus> = answers.filter_map(answered).collect().await;
        let observed = Observed::new(now_ms(), &answers);
        let (asked, sizes) = known.filter(|_| without_sizes).unwrap_or_else(|| (Instant::now(), observed.sizes()));
        let observed = observed.with_sizes(&sizes);
        self.sizes = Some((asked, sizes));
        observed
    }

    fn is_calm(&mut self, observed: &Observed) -> bool {
        if observed.alive != self.alive {
            self.alive.clone_from(&observed.alive);
            self.disturbed = Instant::now();
        }
        self.disturbed.elapsed() >= CALM_AFTER
    }

    /// False if the catalog is not as the plan thought.
    async fn change(&self, replica: &Replica, records: &Records, step: Step) -> bool {
        let Step::Catalog { change, why, check } = step else { return true };
        if let Some(check) = check
            && let Err(reason) = self.check(&check).await
        {
            tracing::info!(shard = check.shard, why, reason, "not yet");
            return true;
        }
        match store::apply(replica, records, &change).await {
            Ok(_) => {
                tracing::info!(why, "catalog changed");
                self.changed.notify_one();
                true
            }
            Err(error) => {
                tracing::info!(why, %error, "the catalog was not changed");
                false
            }
        }
    }

    /// Finds the key at which a shard is cut, and what begins that; a shard that has none is left alone for a while.
    async fn cut(&mut self, records: &Records, cut: &Cut) -> Option<Step> {
        let step = WireStep::FindSplitKey(FindSplitKeyStep { by_load: cut.by_load });
        let request = self.request(cut.shard, cut.epoch, step);
        let found = self.peers.replica_step(NodeId(cut.leader_node), request, STEP_TIMEOUT).await;
        let begun = found.and_then(|found| splits::at(records, cut.shard, &found.split_key)).and_then(|at| {
            let request = SplitShardRequest { shard_id: cut.shard, at, epoch: cut.epoch };
            splits::split(records, &request, &cut.why, now_ms())
        });
        match begun {
            Ok((change, action)) => {
                let why = format!("action {} cuts shard {}: {}", action.action_id, cut.shard, cut.why);
                Some(Step::Catalog { change, why, check: None })
            }
            Err(error) => {
                tracing::info!(shard = cut.shard, %error, "a shard is not cut now");
                self.uncut.insert(cut.shard, Instant::now());
                None
            }
        }
    }

    /// Has the next keys of a shard go to the one before it, and the catalog follow. What does not end here is found frozen by the next round.
    async fn merge(&self, records: &Records, step: &Merge) -> Option<Step> {
        let action = records.actions.get(&step.action)?;
        let [taker, giver] = [&step.taker, &step.giver].map(|side| records.shards.get(&side.shard));
        let (taker, giver) = (taker?, giver?);
        match self.border(step, giver).await {
            Ok(border) => Some(merge::follow(action, [taker, giver], &border, now_ms())),
            // It went on with all it had, or was never frozen.
            Err(ServiceError::Refused { why, .. }) => Some(merge::refused(action, &why, now_ms())),
            Err(error) => {
                tracing::info!(shard = taker.shard_id, giver = giver.shard_id, %error, "no keys went over; the next round looks again");
                None
            }
        }
    }

    async fn border(&self, step: &Merge, giver: &Shard) -> Result<Border, ServiceError> {
        let ask = |side: &Side, wire: WireStep| {
            self.peers.replica_step(NodeId(side.leader_node), self.request(side.shard, side.epoch, wire), STEP_TIMEOUT)
        };
        let together_bytes = if step.is_hashed { u32::try_from(SLOT_PREFIX_BYTES).unwrap_or(0) } else { 0 };
        let (takers_range_epoch, mut refusal) = (step.taker.range_epoch, None);
        let (frozen_since, taken) = if step.is_frozen {
            let fence = WireStep::Fence(FenceStep {});
            (step.giver.range_epoch, ask(&step.taker, fence).await?)
        } else {
            let cede =
                WireStep::Cede(CedeStep { range_epoch: step.giver.range_epoch, takers_range_epoch, together_bytes });
            let ceded = ask(&step.giver, cede).await?;
            failpoint!("merge.ceded");
            let taken = ask(&step.taker, WireStep::Absorb(AbsorbStep { piece: ceded.piece })).await?;
            if taken.range_end == giver.start {
                refusal = Some("somebody reads a moment that only one of them still has: try again later".to_owned());
            }
            (ceded.range_epoch, taken)
        };
        failpoint!("merge.taken");
        let (end, takers_epoch) = (taken.range_end, taken.range_epoch);
        if end == giver.end {
            return Ok(Border { end, takers_epoch, givers_epoch: frozen_since, refusal });
        }
        let thaw = WireStep::Thaw(ThawStep { range_epoch: frozen_since, start: end.clone() });
        let givers_epoch = ask(&step.giver, thaw).await?.range_epoch;
        Ok(Border { end, takers_epoch, givers_epoch, refusal })
    }

    /// Whether the group's committed membership really dropped what is about to leave the catalog.
    async fn check(&self, check: &GroupCheck) -> Result<(), String> {
        let request = self.request(check.shard, check.epoch, WireStep::Report(ReportStep {}));
        let response = self.peers.replica_step(NodeId(check.leader_node), request, STEP_TIMEOUT).await;
        let leader = response.map_err(|error| error.to_string())?.leader.unwrap_or_default();
        let named = leader.voter_replica_ids.iter().chain(&leader.learner_replica_ids);
        match named.into_iter().find(|replica| check.gone.contains(replica)) {
            Some(replica) => Err(format!("replica {replica} is still in the group")),
            None => Ok(()),
        }
    }

    /// Takes a step; the shard if its leader could not be moved.
    async fn group(&self, step: Step) -> Option<u64> {
        let Step::Group(step) = step else { return None };
        let GroupStep { shard, epoch, leader_node, .. } = step;
        tracing::info!(%step, "step");
        let request = self.request(shard, epoch, wire(&step.kind));
        if let Err(error) = self.peers.replica_step(NodeId(leader_node), request, STEP_TIMEOUT).await {
            tracing::info!(%step, %error, "the step was not taken; the next round looks again");
            return matches!(step.kind, GroupStepKind::TransferLeader { .. }).then_some(shard);
        }
        None
    }

    fn request(&self, shard_id: u64, planned_epoch: u64, step: WireStep) -> ReplicaStepRequest {
        ReplicaStepRequest { cluster_id: self.cluster_id.clone(), shard_id, planned_epoch, step: Some(step) }
    }
}

fn wire(kind: &GroupStepKind) -> WireStep {
    match kind {
        GroupStepKind::AddLearner { replica, node } => {
            WireStep::AddLearner(AddLearnerStep { replica_id: *replica, node_id: *node })
        }
        GroupStepKind::ChangeVoters { voters } => {
            WireStep::ChangeVoters(ChangeVotersStep { voter_replica_ids: voters.iter().copied().collect() })
        }
        GroupStepKind::RemoveLearner { replica } => WireStep::RemoveLearner(RemoveLearnerStep { replica_id: *replica }),
        GroupStepKind::TransferLeader { replica } => {
            WireStep::TransferLeader(TransferLeaderStep { replica_id: *replica })
        }
        GroupStepKind::Split { key, child, range_epoch } => WireStep::Split(SplitStep {
            key: key.clone(),
            new_shard_id: *child,
            range_epoch: *range_epoch,
            give_up: false,
        }),
        GroupStepKind::GiveUpSplit { key, range_epoch } => {
            WireStep::Split(SplitStep { key: key.clone(), new_shard_id: 0, range_epoch: *range_epoch, give_up: true })
        }
    }
}
