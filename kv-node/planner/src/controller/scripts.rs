//! Test support: runs the controller's golden scripts in `scripts/` against a simulated cluster.
//!
//! Commands:
//! - setup: `nodes N`, `node N [zone=NAME] [weight=N]`, `keyspace NAME replicas=N shards=N [kind=range]`,
//!   `leaders KEYSPACE zones=NAME,NAME`, `replicas KEYSPACE count=N`, `newest` (activates the newest feature level);
//! - controller: `plan` (only prints), `round [N]`, `settle` (runs rounds until idle), `hold` (saves a plan), `late`
//!   (executes the saved plan), `takeover` (by a new controller), `calm` (allows balancing);
//! - admin requests: `drain N [force=NAME]`, `undrain N`, `remove N [force=NAME]`, `move SHARD from=N to=N`,
//!   `learner SHARD node=N`, `promote SHARD node=N`, `voters SHARD nodes=N,N`, `drop SHARD node=N [force=NAME]`,
//!   `cancel ACTION`, `split SHARD at=KEY`, `merge SHARD [first=KEY]` (the first chunk ends at KEY), `pause`, `resume`,
//!   `finish` (an upgrade);
//! - node state: `kill N`, `start N`, `lost N`, `slow N`, `fast N`, `full N`, `free N` (no longer full),
//!   `tight N` (no space for another replica), `throttle N` (its disk is slow),
//!   `deaf N` (unreachable only for the controller), `knows N level=N` (runs another build), `hang N` (its disk),
//!   `recover N` (on probation), `fit N`, `disk N bytes=N`, `overhead N cores=CORES`;
//! - shard state: `leader SHARD node=N`, `damage SHARD node=N`, `stuck SHARD`, `whole SHARD` (has no split key),
//!   `freeze SHARD` (as a crashed controller leaves it), `overtake SHARD` (raises its range epoch),
//!   `remember SHARD` and `lag SHARD` (its leader reports the remembered state), `apply SHARD` (ends that lag),
//!   `joint SHARD` (makes its learners voters in a joint configuration), `uniform SHARD` (leaves that),
//!   `size SHARD bytes=N`, `hot SHARD` (has a hot key), `spanned SHARD` (its requests would span a split),
//!   `load SHARD [leader=CORES] [follower=CORES] [wave=SECONDS]` (a node has 4 cores);
//! - time: `pass SECONDS`, `unwatched SECONDS` (with no controller), `watch MINUTES` (prints balancing steps);
//! - output: `show`, `actions`, `silences` (recorded downtime), `outlook` (the balance report),
//!   `suggestions` (of merges).
//!
//! Not here: the simulated cluster (`world`).

use std::error::Error;

use goldenscript::{ArgumentConsumer, Command, Context};
use kv_node_catalog::Change;
use kv_node_catalog::records::{Record, runs};
use kv_proto::levels::NEWEST;
use kv_proto::pb::admin::v1::{
    AddLearnerRequest, ChangeVotersRequest, CreateKeyspaceRequest, KeyspaceKind, LeaderZones, MergeShardsRequest,
    MoveReplicaRequest, NodeState, PromoteLearnerRequest, RemoveReplicaRequest, SplitShardRequest, UnfitCause,
    UpdateKeyspaceRequest, UpdateNodeRequest,
};

use super::costs::Load;
use super::downtime::DowntimeTracker;
use super::load::LoadTracker;
use super::observed::{Levels, SplitRefusal};
use super::plan::plan;
use super::world::{POLL_INTERVAL_SECONDS, SILENCE_MAX, ScriptResult, World};
use crate::edits::survival::Responders;
use crate::edits::{actions, balance, keyspaces, levels, merges, nodes, splits};

impl World {
    fn act(&mut self, name: &str, shard_id: u64, arguments: &mut ArgumentConsumer<'_>) -> ScriptResult {
        let epoch = number(arguments, "epoch")?;
        let force: Vec<String> = arguments.take_key("force").map(str::to_owned).into_iter().collect();
        let records = self.records.clone();
        let action = match name {
            "move" => {
                let from_node_id = number(arguments, "from")?;
                let to_node_id = number(arguments, "to")?;
                let request = MoveReplicaRequest { shard_id, from_node_id, to_node_id, epoch };
                actions::move_replica(&records, &request, 5)
            }
            "learner" => {
                let node_id = number(arguments, "node")?;
                actions::add_learner(&records, &AddLearnerRequest { shard_id, node_id, epoch }, 5)
            }
            "promote" => {
                let node_id = number(arguments, "node")?;
                actions::promote(&records, &PromoteLearnerRequest { shard_id, node_id, epoch }, 5)
            }
            "drop" => {
                let node_id = number(arguments, "node")?;
                actions::remove_replica(&records, &RemoveReplicaRequest { shard_id, node_id, epoch, force }, 5)
            }
            _ => {
                let nodes = arguments.take_key("nodes").unwrap_or_default().split(',');
                let node_ids = nodes.map(str::parse).collect::<Result<_, _>>()?;
                actions::change_voters(&records, &ChangeVotersRequest { shard_id, node_ids, epoch, force }, 5)
            }
        };
        let action = self.edit(action)?;
        Ok(format!("action {}\n", action.action_id))
    }

    fn node_command(&mut self, name: &str, id: u64, arguments: &mut ArgumentConsumer<'_>) -> ScriptResult {
        let force: Vec<String> = arguments.take_key("force").map(str::to_owned).into_iter().collect();
        let records = self.records.clone();
        match name {
            "drain" => self.edit(nodes::drain(&records, id, &force, 5).map(|(change, ..)| (change, ())))?,
            "undrain" => _ = self.edit(nodes::undrain(&records, id, 5))?,
            "remove" => {
                let responders = Responders::reachable(records.nodes.keys().copied().filter(|node| self.is_up(*node)));
                self.edit(nodes::remove(&records, id, &force, &responders))?;
            }
            "kill" => _ = self.dead.insert(id),
            "start" => {
                self.dead.remove(&id);
                self.costs.restart(&records, id);
            }
            "slow" => _ = self.slow.insert(id),
            "full" => _ = self.full.insert(id),
            "free" => _ = self.full.remove(&id),
            "tight" => _ = self.room.insert(id, 0),
            "deaf" => _ = self.deaf.insert(id),
            "hang" => _ = self.unfit.insert(id, UnfitCause::HungDisk),
            "throttle" => {
                self.unfit.insert(id, UnfitCause::SlowDisk);
                self.slow_since.insert(id, self.costs.seconds);
            }
            "recover" => {
                self.slow_since.remove(&id);
                self.unfit.remove(&id);
                self.on_probation.insert(id);
            }
            "fit" => _ = self.on_probation.remove(&id),
            "disk" => _ = self.costs.disks.insert(id, number(arguments, "bytes")?),
            "overhead" => _ = self.costs.overheads.insert(id, arguments.take_key("cores").unwrap_or("0").parse()?),
            "fast" => _ = self.slow.remove(&id),
            _ => return self.set_node(id, NodeState::Lost),
        }
        Ok(String::new())
    }
}

fn number(arguments: &mut ArgumentConsumer<'_>, key: &str) -> Result<u64, Box<dyn Error>> {
    Ok(arguments.take_key(key).map(str::parse).transpose()?.unwrap_or(0))
}

impl goldenscript::Runner for World {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult {
        let mut arguments = command.consume_args();
        let name = command.name.as_str();
        let mut id = || -> Result<u64, Box<dyn Error>> { Ok(arguments.next_pos().unwrap_or("1").parse()?) };
        match name {
            "nodes" => {
                let count = id()?;
                self.nodes(count)
            }
            "keyspace" => {
                let name = arguments.next_pos().unwrap_or_default().to_owned();
                let replicas = u32::try_from(number(&mut arguments, "replicas")?)?;
                let shards = u32::try_from(number(&mut arguments, "shards")?)?;
                let is_range = arguments.take_key("kind") == Some("range");
                let kind = if is_range { KeyspaceKind::Range } else { KeyspaceKind::Hash }.into();
                let request = CreateKeyspaceRequest { name, kind, replicas, shards, ..Default::default() };
                let records = self.records.clone();
                let dead = self.dead.clone();
                self.edit(keyspaces::create(&records, &request, |node| !dead.contains(&node), 5))?;
                Ok(String::new())
            }
            "erase" => {
                let name = arguments.next_pos().unwrap_or_default().to_owned();
                let records = self.records.clone();
                self.edit(keyspaces::delete(&records, &name))?;
                Ok(String::new())
            }
            "plan" | "hold" => {
                self.live();
                let observed = self.observe();
                let steps = plan(&self.records, &observed);
                let lines = steps.iter().map(|step| format!("{step:#}\n")).collect();
                self.kept = Some((self.records.clone(), steps));
                Ok(lines)
            }
            "late" => {
                let (base, steps) = self.kept.take().ok_or("nothing is kept")?;
                Ok(self.execute(&base, steps))
            }
            "round" => {
                let rounds = id()?;
                Ok((0..rounds).map(|_| self.round()).collect())
            }
            "settle" => self.settle(),
            "show" => Ok(self.show()),
            "actions" => Ok(self.actions()),
            "running" => Ok(format!("{}\n", self.records.actions.values().filter(|action| runs(action)).count())),
            "pass" => {
                for _ in 0..id()?.div_ceil(POLL_INTERVAL_SECONDS) {
                    self.pass(POLL_INTERVAL_SECONDS);
                }
                Ok(String::new())
            }
            "unwatched" => {
                self.pass(id()?);
                Ok(String::new())
            }
            "takeover" => {
                self.silences.forget();
                self.tracker = LoadTracker::default();
                Ok(String::new())
            }
            "silences" => Ok(self.silences()),
            "newest" => {
                let mut cluster = self.records.cluster.clone().ok_or("no cluster")?;
                (cluster.feature_level, cluster.next_feature_level) = (NEWEST, NEWEST);
                let nodes = self.records.nodes.keys();
                self.levels = nodes.map(|node| (*node, Levels { known: NEWEST, noted: NEWEST })).collect();
                let mut change = Change::default();
                change.put(Record::Cluster(cluster));
                self.edit(Ok((change, String::new())))
            }
            "node" => {
                let node_id = id()?;
                let zone = arguments.take_key("zone").map(str::to_owned);
                let weight = arguments.take_key("weight").map(str::parse).transpose()?;
                let edited = nodes::update(&self.records, &UpdateNodeRequest { node_id, zone, weight });
                self.edit(edited)?;
                Ok(String::new())
            }
            "leaders" => {
                let name = arguments.next_pos().unwrap_or_default().to_owned();
                let zones = arguments.take_key("zones").unwrap_or_default().split(',').map(str::to_owned).collect();
                let leader_zones = Some(LeaderZones { zones });
                let request = UpdateKeyspaceRequest { name, leader_zones, ..Default::default() };
                let edited = keyspaces::update(&self.records, &request, 5);
                self.edit(edited)?;
                Ok(String::new())
            }
            "replicas" => {
                let name = arguments.next_pos().unwrap_or_default().to_owned();
                let replicas = Some(u32::try_from(number(&mut arguments, "count")?)?);
                let request = UpdateKeyspaceRequest { name, replicas, ..Default::default() };
                let edited = keyspaces::update(&self.records, &request, 5);
                self.edit(edited)?;
                Ok(String::new())
            }
            "load" => {
                let shard = id()?;
                let mut cores = |key| arguments.take_key(key).unwrap_or("0").parse::<f64>();
                let load = Load { leader: cores("leader")?, follower: cores("follower")?, wave: 0 };
                let wave = number(&mut arguments, "wave")?;
                self.costs.loads.insert(shard, Load { wave, ..load });
                Ok(String::new())
            }
            "size" => {
                let shard = id()?;
                self.costs.sizes.insert(shard, number(&mut arguments, "bytes")?);
                Ok(String::new())
            }
            "watch" => {
                let minutes = id()?;
                self.watch(minutes)
            }
            "pause" | "resume" => {
                let edited = balance::pause(&self.records, name == "pause");
                self.edit(edited.map(|change| (change, String::new())))
            }
            "outlook" => Ok(self.outlook()),
            "suggestions" => Ok(self.merge_suggestions()),
            "knows" => {
                let node = id()?;
                let known = u32::try_from(number(&mut arguments, "level")?)?;
                if known < self.levels_of(node).noted {
                    return Err("its build refuses the data directory".into());
                }
                self.levels.insert(node, Levels { known, ..self.levels_of(node) });
                Ok(String::new())
            }
            "finish" => {
                let known = |node: u64| self.is_up(node).then(|| self.levels_of(node).known);
                let edited = levels::finish(&self.records, known);
                let cluster = self.edit(edited)?;
                let (level, next) = levels::of_cluster(&cluster);
                Ok(format!("level {level}, next {next}\n"))
            }
            "calm" => {
                self.calm = true;
                Ok(String::new())
            }
            "whole" => {
                self.whole.insert(id()?);
                Ok(String::new())
            }
            "hot" | "spanned" => {
                let refusal = if name == "hot" { SplitRefusal::HotKey } else { SplitRefusal::SpanningRequests };
                self.split_refusals.insert(id()?, refusal);
                Ok(String::new())
            }
            "stuck" => {
                self.stuck.insert(id()?);
                Ok(String::new())
            }
            "split" => {
                let shard_id = id()?;
                let at = arguments.take_key("at").unwrap_or_default().to_owned().into();
                let request = SplitShardRequest { shard_id, at, epoch: number(&mut arguments, "epoch")? };
                let records = self.records.clone();
                let action = self.edit(splits::split(&records, &request, "", 5))?;
                Ok(format!("action {}: shard {}\n", action.action_id, action.new_shard_id))
            }
            "merge" => {
                let request = MergeShardsRequest { shard_id: id()?, epoch: 0 };
                self.piece = arguments.take_key("first").map(str::to_owned);
                let records = self.records.clone();
                let action = self.edit(merges::merge(&records, &request, "", 5))?;
                Ok(format!("action {}: shard {}\n", action.action_id, action.merged_shard_id))
            }
            "freeze" => {
                let group = self.groups.get_mut(&id()?).ok_or("no group")?;
                (group.frozen, group.range_epoch) = (true, group.range_epoch + 1);
                Ok(String::new())
            }
            "joint" | "uniform" => {
                let group = self.groups.get_mut(&id()?).ok_or("no group")?;
                group.voters.append(&mut group.learners);
                group.is_joint = name == "joint";
                Ok(String::new())
            }
            "remember" => {
                self.remembered = self.groups.get(&id()?).ok_or("no group")?.clone();
                Ok(String::new())
            }
            "lag" => {
                self.lagging.insert(id()?, self.remembered.clone());
                Ok(String::new())
            }
            "apply" => {
                self.lagging.remove(&id()?);
                Ok(String::new())
            }
            "overtake" => {
                let shard = id()?;
                self.groups.get_mut(&shard).ok_or("no group")?.range_epoch += 1;
                Ok(String::new())
            }
            "leader" => {
                let shard = id()?;
                let node = number(&mut arguments, "node")?;
                let descriptor = self.records.shards.get(&shard).ok_or("no such shard")?;
                let replica = descriptor.replicas.iter().find(|replica| replica.node_id == node).ok_or("no replica")?;
                self.groups.get_mut(&shard).ok_or("no group")?.leader = replica.replica_id;
                Ok(String::new())
            }
            "cancel" => {
                let records = self.records.clone();
                let action = id()?;
                self.edit(actions::cancel(&records, action, 5))?;
                Ok(String::new())
            }
            "drain" | "undrain" | "remove" | "kill" | "start" | "slow" | "fast" | "full" | "tight" | "deaf"
            | "free" | "lost" | "hang" | "throttle" | "recover" | "fit" | "disk" | "overhead" => {
                let node = id()?;
                self.node_command(name, node, &mut arguments)
            }
            "damage" => {
                let shard = id()?;
                let node = number(&mut arguments, "node")?;
                let replicas = self.records.shards.get(&shard).map(|shard| shard.replicas.clone()).unwrap_or_default();
                let on = replicas.iter().filter(|replica| replica.node_id == node);
                self.damaged.extend(on.map(|replica| (shard, replica.replica_id)));
                Ok(String::new())
            }
            "move" | "learner" | "promote" | "drop" | "voters" => {
                let shard = id()?;
                self.act(name, shard, &mut arguments)
            }
            _ => Err(format!("no such command: {name}").into()),
        }
    }
}

/// Runs a script, and fails if the output differs from the recorded output.
pub(super) fn run(script: &str) {
    let path = format!("{}/src/controller/scripts/{script}", env!("CARGO_MANIFEST_DIR"));
    let mut world = World { silences: DowntimeTracker::new(SILENCE_MAX), ..World::default() };
    goldenscript::run(&mut world, path).unwrap();
}
