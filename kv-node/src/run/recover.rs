//! `kv-node unsafe-recover-shard`: the last resort for a shard whose majority is gone for good.
//!
//! Works on the data folder of a stopped node. Its replica becomes the only voter; whatever the others had acknowledged
//! and this one had not received is lost. When the node runs again the catalog follows: the other replicas are dropped,
//! and new ones are created as the keyspace asks for.
//!
//! Invariants: refuses a folder that a process uses; changes nothing unless the loss is accepted in words; the nodes that had
//! the other voters are refused from then on while they have their old data, with which they would go on without this one.
//!
//! Not here: what is written into the log (kv-raft, recovery).

use std::collections::BTreeSet;

use futures::future::LocalBoxFuture;
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::words::list;
use kv_raft::log_store::LogMetrics;
use kv_raft::recovery::{RecoveryError, RecoveryReport, force_sole_voter};
use kv_raft::transaction::Unfinished;

use crate::catalog::current::CurrentCatalog;
use crate::config::Config;
use crate::identity::{DataFolder, IdentityError, Stage, starts};
use crate::node::start::{StartError, open_engines};

/// Why nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A process uses the data folder.
    #[error("{0}: stop the node first; nothing was changed")]
    InUse(IdentityError),
    /// The data folder is not one.
    #[error(transparent)]
    Identity(IdentityError),
    /// There is no node's data in it.
    #[error("{0} holds no member of a cluster: name the node's data folder with --data-dir; nothing was changed")]
    NotAMember(String),
    /// An engine does not open.
    #[error(transparent)]
    Engines(#[from] StartError),
    /// The shard cannot be recovered from here.
    #[error("{0}; no shard was changed")]
    Refused(RecoveryError),
    /// Its log failed, before or after the first change.
    #[error("the recovery is not finished: mend the cause and run it again, which does anew whatever this run began")]
    Unfinished(#[source] RecoveryError),
    /// The other nodes are not shut out yet.
    #[error("the other nodes of the shard are not noted as given up: {0}; mend the cause and run it again")]
    NotNoted(IdentityError),
}

/// What was done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// To the log.
    pub report: RecoveryReport,
    /// The nodes that had the other voters, but for those that are kept.
    pub given_up: Vec<NodeId>,
}

impl From<RecoveryError> for RecoverError {
    fn from(error: RecoveryError) -> Self {
        match error {
            RecoveryError::Log(_) | RecoveryError::Io(_) => Self::Unfinished(error),
            RecoveryError::NotHeld { .. }
            | RecoveryError::Mixed { .. }
            | RecoveryError::Data(_)
            | RecoveryError::Empty(_)
            | RecoveryError::Gap { .. } => Self::Refused(error),
        }
    }
}

impl From<IdentityError> for RecoverError {
    fn from(error: IdentityError) -> Self {
        if matches!(error, IdentityError::InUse { .. }) { Self::InUse(error) } else { Self::Identity(error) }
    }
}

/// Makes this folder's replica the only voter of its shard. `kept` are nodes that are not gone.
/// Boxed here for the same reason as the run of a node.
#[must_use]
pub fn recover<'a>(
    config: &'a Config,
    shard: ShardId,
    kept: &'a [NodeId],
) -> LocalBoxFuture<'a, Result<Recovered, RecoverError>> {
    Box::pin(recover_here(config, shard, kept))
}

async fn recover_here(config: &Config, shard: ShardId, kept: &[NodeId]) -> Result<Recovered, RecoverError> {
    let no_member = || RecoverError::NotAMember(config.data_dir.display().to_string());
    let folder = DataFolder::open_existing(&config.data_dir)?.ok_or_else(no_member)?;
    let identity = folder.read_identity()?.filter(|identity| identity.stage == Stage::Member).ok_or_else(no_member)?;
    let engines = open_engines(&folder, config, LogMetrics::unregistered()).await?;
    let report = force_sole_voter(&engines.log, &engines.data, identity.node(), shard).await;
    engines.data.close().await;
    engines.log.close().await;
    let report = report?;
    // What the log last said of its group, and the catalog, which may lie further back or be lost.
    let view = CurrentCatalog::open(folder.catalog_file(), false)?.load();
    let placed = view.shard(shard).into_iter().flat_map(|shard| &shard.descriptor.replicas);
    let members = report.former.iter().flat_map(|former| former.nodes().map(|(_, member)| NodeId(member.node)));
    let holders: BTreeSet<NodeId> = placed.map(|replica| NodeId(replica.node_id)).chain(members).collect();
    let is_gone = |node: &NodeId| *node != identity.node() && !kept.contains(node);
    let given_up: Vec<NodeId> = holders.into_iter().filter(is_gone).collect();
    starts::give_up(&folder.starts_file(), &given_up, kept).map_err(RecoverError::NotNoted)?;
    Ok(Recovered { report, given_up })
}

/// What was done, for the person who did it.
#[must_use]
pub fn describe(Recovered { report, given_up }: &Recovered) -> String {
    let others = match given_up.as_slice() {
        [] => "No other node is given up.".to_owned(),
        [only] => format!("Node {only} is given up: with its old data it is not let in again."),
        several => {
            format!("Nodes {} are given up: with their old data they are not let in again.", list(several))
        }
    };
    let transactions = match report.unfinished.as_slice() {
        [] => String::new(),
        some => format!("{}\n", some.iter().map(describe_unfinished).collect::<Vec<_>>().join("\n")),
    };
    let index = |id: Option<kv_raft::types::LogId>| id.map_or(0, |id| id.index);
    format!(
        "shard {}: replica {} is now the only voter (forced entry {}).\n\
         It had applied entry {}, knew {} as committed and had {} in its log. Writes acknowledged after that are lost.\n\
         {transactions}{others}\n\
         Start this node; the catalog drops the other replicas and creates new ones.",
        report.shard,
        report.replica,
        report.forced.index,
        index(report.applied),
        index(report.committed),
        index(report.last)
    )
}

fn describe_unfinished(transaction: &Unfinished) -> String {
    let shards: Vec<_> = transaction.participants.iter().collect();
    format!(
        "Transaction {} has a part here that may not be applied yet, and others in shards {}: it ends once they answer. If one of them was \
         recovered as well, compare what it wrote there.",
        transaction.id,
        list(&shards)
    )
}
