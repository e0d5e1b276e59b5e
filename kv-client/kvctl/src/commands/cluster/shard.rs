//! `kvctl shard`: lists, splits and merges shards, and changes their replicas and leaders. A shard is a key range with
//! its own Raft group.
//!
//! Not here: waiting for these changes (`action`), formatting (`shard_view`), shard load (`shard_top`),
//! consistency checks (`shard_check`).

use std::time::Duration;

use clap::Subcommand;
use kv_client::Admin;
use kv_client::latest::Latest;
use kv_proto::pb::admin::v1::{
    Action, AddLearnerRequest, ChangeVotersRequest, GetNodeStatusRequest, MergeShardsRequest, MoveReplicaRequest,
    PromoteLearnerRequest, RemoveReplicaRequest, ShardListing, SplitShardRequest, TransferLeaderRequest,
};
use kv_view::human;
use kv_view::shards::{kinds, leader_of};
use serde_json::json;

use crate::commands::cluster::action::WaitArgs;
use crate::commands::cluster::dry_run::DryRun;
use crate::commands::cluster::shard_check::CheckArgs;
use crate::commands::cluster::shard_top::TopArgs;
use crate::commands::cluster::shard_view;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::style::Tone;

/// The longest that the check of a move's target may delay the move.
const TARGET_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Subcommands of `shard`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ShardCommand {
    /// List shards with leader, replicas and lag
    #[command(visible_alias = "ls")]
    List {
        /// Only this keyspace
        #[arg(value_name = "KEYSPACE")]
        of: Option<String>,
    },
    /// Show a shard's range and the state of each replica
    Describe {
        /// Shard ID, from `shard list`
        shard: u64,
    },
    /// Show the busiest shards, their hot keys, and advice
    Top(TopArgs),
    /// Split a shard in two; no data moves
    Split {
        /// Shard ID, from `shard list`
        shard: u64,
        /// First key of the new shard, in --key-encoding; a hash keyspace splits at that key's slot. Default: split
        /// into halves of equal size
        #[arg(long, value_name = "KEY")]
        at: Option<String>,
        #[command(flatten)]
        options: ShardChangeArgs,
    },
    /// Merge the next shard into this one
    Merge {
        /// ID of the shard that remains, from `shard list`
        shard: u64,
        #[command(flatten)]
        options: ShardChangeArgs,
    },
    /// Move a replica from one node to another
    Move {
        /// Shard ID, from `shard list`
        shard: u64,
        /// Source node
        #[arg(long, value_name = "NODE")]
        from: u64,
        /// Target node
        #[arg(long, value_name = "NODE")]
        to: u64,
        #[command(flatten)]
        options: ShardChangeArgs,
    },
    /// Compare the content of all replicas (exit code 5 if one differs)
    Check(CheckArgs),
    /// Transfer leadership to another replica
    TransferLeader {
        /// Shard ID, from `shard list`
        shard: u64,
        /// Node of the new leader. Default: the most up-to-date replica
        #[arg(long, value_name = "NODE")]
        to: Option<u64>,
    },
    /// Add a learner: a replica that does not vote
    AddLearner {
        /// Shard ID, from `shard list`
        shard: u64,
        /// Node to add the learner on
        #[arg(long)]
        node: u64,
        #[command(flatten)]
        options: ShardChangeArgs,
    },
    /// Promote a caught-up learner to a voter
    Promote {
        /// Shard ID, from `shard list`
        shard: u64,
        /// Node that hosts the learner
        #[arg(long)]
        node: u64,
        #[command(flatten)]
        options: ShardChangeArgs,
    },
    /// Set the voters to exactly the replicas on these nodes
    ChangeVoters {
        /// Shard ID, from `shard list`
        shard: u64,
        /// Nodes of all voters
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', required = true)]
        nodes: Vec<u64>,
        /// Skip a safety check: "quorum" allows fewer voters than the keyspace's replica count
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
        #[command(flatten)]
        options: ShardChangeArgs,
    },
    /// Remove the replica on a node
    RemoveReplica {
        /// Shard ID, from `shard list`
        shard: u64,
        /// Node that hosts the replica
        #[arg(long)]
        node: u64,
        /// Skip a safety check: "quorum" allows fewer voters than the keyspace's replica count
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
        #[command(flatten)]
        options: ShardChangeArgs,
    },
}

/// Options shared by the commands that change a shard.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ShardChangeArgs {
    /// Apply only if the shard is still at this epoch; 0 skips the check
    #[arg(long, default_value_t = 0)]
    epoch: u64,
    #[command(flatten)]
    waiting: WaitArgs,
    #[command(flatten)]
    trial: DryRun,
}

impl Context {
    /// Runs `shard`.
    pub(crate) async fn shard(&self, command: &ShardCommand) -> Result<Exit, Failure> {
        match command {
            ShardCommand::List { of } => self.list_shards(of.as_deref().unwrap_or_default()).await,
            ShardCommand::Describe { shard } => self.describe_shard(*shard).await,
            ShardCommand::Check(args) => self.check_shard(args).await,
            ShardCommand::TransferLeader { shard, to } => self.transfer_leader(*shard, *to).await,
            ShardCommand::Top(args) => self.busiest_shards(args).await,
            ShardCommand::Split { shard, at, options } => self.split_shard(*shard, at.as_deref(), *options).await,
            ShardCommand::Merge { shard, options } => self.merge_shards(*shard, *options).await,
            ShardCommand::Move { options, .. }
            | ShardCommand::AddLearner { options, .. }
            | ShardCommand::Promote { options, .. }
            | ShardCommand::ChangeVoters { options, .. }
            | ShardCommand::RemoveReplica { options, .. } => {
                let admin = self.placement(options.trial).await?;
                let (doing, result) = self.change_replicas(&admin, command, *options).await;
                self.finish_change(&doing, result?, *options).await
            }
        }
    }

    async fn split_shard(&self, shard: u64, at: Option<&str>, options: ShardChangeArgs) -> Result<Exit, Failure> {
        let at = at.map(|key| self.key(key)).transpose()?;
        if at.as_ref().is_some_and(|key| key.is_empty()) {
            return Err(Failure::usage("--at is empty: a split point must be a non-empty key")
                .advise("omit --at to split into halves of equal size"));
        }
        let request = SplitShardRequest { shard_id: shard, at: at.unwrap_or_default(), epoch: options.epoch };
        let doing = format!("split shard {shard}");
        let admin = self.placement(options.trial).await?;
        let response = self.submit_change(options.trial, &doing, admin.split_shard(request)).await?;
        self.finish_change(&doing, response.action, options).await
    }

    async fn merge_shards(&self, shard: u64, options: ShardChangeArgs) -> Result<Exit, Failure> {
        let request = MergeShardsRequest { shard_id: shard, epoch: options.epoch };
        let doing = format!("merge shard {shard} with the next one");
        let admin = self.placement(options.trial).await?;
        let response = self.submit_change(options.trial, &doing, admin.merge_shards(request)).await?;
        self.finish_change(&doing, response.action, options).await
    }

    /// Waits for the action that a change started, or prints it after a dry run.
    async fn finish_change(
        &self,
        doing: &str,
        action: Option<Action>,
        options: ShardChangeArgs,
    ) -> Result<Exit, Failure> {
        let action = action.ok_or_else(|| Failure::unavailable("the response contains no action").doing(doing))?;
        if options.trial.dry_run {
            return self.show_planned(doing, &action).await;
        }
        self.finish_action(action, options.waiting).await
    }

    async fn list_shards(&self, keyspace: &str) -> Result<Exit, Failure> {
        let sample = self.sample(keyspace, 0).await?;
        let assessment = sample.assess();
        let kinds = kinds(&sample.catalog.keyspaces);
        let mut shards = sample.shards;
        shards.sort_by_key(|listing| listing.shard.as_ref().map(|shard| (shard.keyspace_id, shard.start.clone())));
        let json = json!({
            "shards": shards.iter().map(|listing| assessment.shard_view(listing, &kinds)).collect::<Vec<_>>()
        });
        self.output.show(json, |style| {
            if shards.is_empty() {
                return "no shards".to_owned();
            }
            let table = shard_view::table(&shards, &assessment, &kinds).render(style);
            let legend = shard_view::legend(&shards, &assessment);
            table + &legend.map(|legend| format!("\n\n{}", style.paint(&legend, Tone::Dim))).unwrap_or_default()
        })?;
        if !sample.outdated_shards.is_empty() {
            let omitted = human::shards(&sample.outdated_shards);
            self.output.note(&format!("not listed, because the node that answered has an old catalog: {omitted}"));
        }
        Ok(Exit::Ok)
    }

    async fn describe_shard(&self, shard: u64) -> Result<Exit, Failure> {
        let sample = self.sample("", shard).await?;
        let assessment = sample.assess();
        let kinds = kinds(&sample.catalog.keyspaces);
        let listing = find_shard(sample.shards, shard)?;
        let json = json!({ "shard": assessment.shard_view(&listing, &kinds) });
        self.output.show(json, |style| shard_view::describe(&listing, &assessment, &kinds, style))?;
        Ok(Exit::Ok)
    }

    pub(super) async fn one_shard(&self, shard: u64) -> Result<ShardListing, Failure> {
        find_shard(self.shards("", shard).await?, shard)
    }

    async fn transfer_leader(&self, shard: u64, to: Option<u64>) -> Result<Exit, Failure> {
        let before = self.one_shard(shard).await?;
        let from = leader_of(&before).map_or(0, |leader| leader.node_id);
        let request = TransferLeaderRequest { shard_id: shard, to_node_id: to.unwrap_or(0), epoch: 0 };
        let doing = format!("transfer the leadership of shard {shard}");
        let response = self.write(&doing, self.admin().transfer_leader(request)).await?;
        let leader = response.leader_node_id;
        let text = match from {
            0 => format!("node {leader} leads shard {shard}"),
            from if from == leader => format!("node {leader} leads shard {shard}, as before"),
            from => format!("node {leader} leads shard {shard}; the previous leader was node {from}"),
        };
        let json = json!({ "shard": shard, "leader_node": leader, "previous_leader_node": from });
        self.output.show(json, |_| text)?;
        Ok(Exit::Ok)
    }

    /// Returns a note if the target of a move reports that it is out of service. A failed check returns none.
    async fn describe_sick_target(&self, node: u64) -> Option<String> {
        let direct = async {
            let target = self.catalog().await.ok()?.nodes.into_iter().find(|known| known.node_id == node)?;
            let request = GetNodeStatusRequest { brief: true, without_sizes: true };
            self.admin().only(&target.address).get_node_status(request).await.ok()?.status
        };
        // Behind a load balancer only the list reaches the target, but the list waits for the slowest node.
        let listed = async {
            let members = self.members().await.ok()?;
            members.into_iter().filter_map(|member| member.status).find(|status| status.node_id == node)
        };
        let first = async {
            tokio::select! {
                Some(status) = direct => Some(status),
                Some(status) = listed => Some(status),
                else => None,
            }
        };
        let status = tokio::time::timeout(TARGET_CHECK_TIMEOUT, first).await.ok()??;
        let cause = status.unfitness?.cause();
        cause.is_out_of_service().then(|| {
            format!("node {node} is sick: {}. The move waits until it recovers; see kvctl doctor", cause.description())
        })
    }

    /// Submits a replica change. Returns a description for messages, and the action that the cluster started.
    async fn change_replicas(
        &self,
        admin: &Admin<Latest>,
        command: &ShardCommand,
        ShardChangeArgs { epoch, trial, .. }: ShardChangeArgs,
    ) -> (String, Result<Option<Action>, Failure>) {
        match command {
            ShardCommand::Move { shard, from, to, .. } => {
                let shard_id = *shard;
                let from_node_id = *from;
                let to_node_id = *to;
                let request = MoveReplicaRequest { shard_id, from_node_id, to_node_id, epoch };
                let doing = format!("move shard {shard} from node {from} to node {to}");
                let sick_target = self.describe_sick_target(to_node_id).await;
                let result = self
                    .submit_change(trial, &doing, admin.move_replica(request))
                    .await
                    .map(|response| response.action);
                if let Some(note) = sick_target.filter(|_| result.is_ok()) {
                    self.output.note(&note);
                }
                (doing, result)
            }
            ShardCommand::AddLearner { shard, node, .. } => {
                let request = AddLearnerRequest { shard_id: *shard, node_id: *node, epoch };
                let doing = format!("add a learner of shard {shard} on node {node}");
                let result =
                    self.submit_change(trial, &doing, admin.add_learner(request)).await.map(|response| response.action);
                (doing, result)
            }
            ShardCommand::Promote { shard, node, .. } => {
                let request = PromoteLearnerRequest { shard_id: *shard, node_id: *node, epoch };
                let doing = format!("promote the learner of shard {shard} on node {node}");
                let result = self
                    .submit_change(trial, &doing, admin.promote_learner(request))
                    .await
                    .map(|response| response.action);
                (doing, result)
            }
            ShardCommand::ChangeVoters { shard, nodes, force, .. } => {
                let shard_id = *shard;
                let node_ids = nodes.clone();
                let force = force.clone();
                let request = ChangeVotersRequest { shard_id, node_ids, epoch, force };
                let doing = format!("change the voters of shard {shard}");
                let result = self
                    .submit_change(trial, &doing, admin.change_voters(request))
                    .await
                    .map(|response| response.action);
                (doing, result)
            }
            ShardCommand::RemoveReplica { shard, node, force, .. } => {
                let shard_id = *shard;
                let node_id = *node;
                let force = force.clone();
                let request = RemoveReplicaRequest { shard_id, node_id, epoch, force };
                let doing = format!("remove the replica of shard {shard} on node {node}");
                let result = self
                    .submit_change(trial, &doing, admin.remove_replica(request))
                    .await
                    .map(|response| response.action);
                (doing, result)
            }
            ShardCommand::List { .. }
            | ShardCommand::Describe { .. }
            | ShardCommand::Check(_)
            | ShardCommand::Top(_)
            | ShardCommand::Split { .. }
            | ShardCommand::Merge { .. }
            | ShardCommand::TransferLeader { .. } => (String::new(), Ok(None)),
        }
    }
}

fn find_shard(listings: Vec<ShardListing>, shard: u64) -> Result<ShardListing, Failure> {
    let is_it = |listing: &ShardListing| listing.shard.as_ref().is_some_and(|record| record.shard_id == shard);
    listings.into_iter().find(is_it).ok_or_else(|| {
        Failure::no("SHARD_NOT_FOUND", format!("shard {shard} does not exist"))
            .advise("kvctl shard list shows the shards")
    })
}
