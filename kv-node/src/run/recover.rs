//! `kv-node unsafe-recover-shard`: the last resort for a shard that has permanently lost its quorum, like etcd's
//! `--force-new-cluster`.
//!
//! It runs on the data directory of a stopped node and makes that node's replica the only voter. Acknowledged writes
//! that this replica had not received are lost. After the node restarts, the controller drops the other replicas and
//! creates as many new ones as the keyspace requires.
//!
//! Invariants:
//! - a data directory that is in use is refused;
//! - nothing changes unless the operator explicitly accepts the data loss;
//! - the nodes of the other voters are excluded while they keep their old data, with which they could form a second
//!   quorum.
//!
//! Not here: rewriting the Raft log (`kv_raft::recovery`); recovering every shard by a plan (`all_shards`).

pub mod all_shards;
mod text;
mod plan;
mod probe;
mod report;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use kv_node_base::config::Config;
use kv_node_base::data_path::DataPath;
use kv_node_base::identity::{DataDirectory, Identity, IdentityError, Stage, starts};
use kv_node_catalog::CatalogView;
use kv_node_catalog::current::CurrentCatalog;
use kv_node_state::node::start::{Engines, StartError, open_engines};
use kv_node_state::security::keyring::Keyring;
use kv_node_state::security::storage_encryption::{KEY_FILE, StorageEncryption};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::words::list;
use kv_raft::log_store::LogMetrics;
use kv_raft::recovery::{RecoveryError, RecoveryReport, force_sole_voter};
use kv_raft::transaction::UnresolvedTransaction;

use super::ownership;

/// Why a shard recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// Another process is using the data directory.
    #[error("{0}: stop the node first; nothing was changed")]
    InUse(IdentityError),
    /// The path is not a valid data directory.
    #[error(transparent)]
    Identity(IdentityError),
    /// The directory holds no data of a cluster member.
    #[error("{0} holds no member of a cluster: pass the node's data directory with --data-dir; nothing was changed")]
    NotAMember(String),
    /// A storage engine cannot be opened.
    #[error(transparent)]
    Engines(#[from] StartError),
    /// The shard cannot be recovered from this node's data.
    #[error("{0}; no shard was changed")]
    Refused(RecoveryError),
    /// The Raft log failed, possibly after it was changed.
    #[error("the recovery is not finished: fix the cause and run it again, which repeats all its steps")]
    Unfinished(#[source] RecoveryError),
    /// The shard's other nodes have not been excluded yet.
    #[error("cannot fence the shard's other nodes: {0}; fix the cause and run it again")]
    NotFenced(IdentityError),
}

/// The result of a shard recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The changes to the Raft log.
    pub report: RecoveryReport,
    /// The excluded nodes: those of the other voters, except the ones that the operator keeps.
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

/// Makes the replica in this data directory the only voter of its shard. The nodes in `kept` still exist and are not
/// excluded.
///
/// The future is boxed here so that each calling binary does not compile it again.
pub fn recover<'a>(
    config: &'a Config,
    shard: ShardId,
    kept: &'a [NodeId],
) -> LocalBoxFuture<'a, Result<Recovered, RecoverError>> {
    Box::pin(recover_here(config, shard, kept))
}

async fn recover_here(config: &Config, shard: ShardId, kept: &[NodeId]) -> Result<Recovered, RecoverError> {
    let node = StoppedNode::open(config).await?;
    let StoppedNode { directory, identity, view, engines, .. } = &node;
    let report = force_sole_voter(&engines.log, &engines.data, identity.node(), shard).await;
    node.close().await;
    let report = report?;
    // Combine the log's last membership with the catalog, which may be stale or lost.
    let placed = view.shard(shard).into_iter().flat_map(|shard| &shard.descriptor.replicas);
    let members = report.former.iter().flat_map(|former| former.nodes().map(|(_, member)| NodeId(member.node)));
    let holders: BTreeSet<NodeId> = placed.map(|replica| NodeId(replica.node_id)).chain(members).collect();
    let is_gone = |node: &NodeId| *node != identity.node() && !kept.contains(node);
    let given_up: Vec<NodeId> = holders.into_iter().filter(is_gone).collect();
    starts::give_up(&directory.starts_file(), &given_up, kept).map_err(RecoverError::NotFenced)?;
    Ok(Recovered { report, given_up })
}

/// The locked data directory of a stopped member, with its engines open.
struct StoppedNode {
    identity: Identity,
    keyring: Arc<Keyring>,
    /// The cached catalog.
    view: Arc<CatalogView>,
    engines: Engines,
    directory: DataDirectory,
}

impl StoppedNode {
    /// Opens the directory. A process of root continues as the directory's owner.
    async fn open(config: &Config) -> Result<Self, RecoverError> {
        let no_member = || RecoverError::NotAMember(config.data_dir.display().to_string());
        // The secret may be readable only by root.
        let keyring = Keyring::open(config);
        let mut config = config.clone();
        config.data_dir = ownership::become_owner(&config.data_dir).map_err(|source| IdentityError::Io {
            path: config.data_dir.clone(),
            what: "switch to its owner",
            source,
        })?;
        let config = Arc::new(config);
        let directory = DataDirectory::open_existing(DataPath::root(&config))?.ok_or_else(no_member)?;
        let identity =
            directory.read_identity()?.filter(|identity| identity.stage == Stage::Member).ok_or_else(no_member)?;
        // A directory without storage keys can be recovered without the secret and the certificates.
        let has_keys = directory.path().join(KEY_FILE).exists().unwrap_or(true);
        let keyring = Arc::new(if has_keys { keyring.map_err(StartError::from)? } else { keyring.unwrap_or_default() });
        let encryption =
            Arc::new(StorageEncryption::open(directory.path(), &config, &keyring).map_err(StartError::from)?);
        let view = CurrentCatalog::open_with(directory.catalog_file(), false, encryption.clone())?.load();
        // A recovery applies no entries, so it needs no account of the configured size.
        let memory = kv_raft::data_engine::DataOptions::default().memory;
        let engines =
            open_engines(&directory, &config, encryption.storage(), LogMetrics::unregistered(), memory).await?;
        Ok(Self { identity, keyring, view, engines, directory })
    }

    async fn close(&self) {
        self.engines.data.close().await;
        self.engines.log.close().await;
    }
}

/// Formats the result of a recovery for the operator.
#[must_use]
pub fn describe(Recovered { report, given_up }: &Recovered) -> String {
    let others = match given_up.as_slice() {
        [] => "No other node is excluded.".to_owned(),
        [only] => format!("Node {only} is excluded: it cannot rejoin with its old data."),
        several => {
            format!("Nodes {} are excluded: they cannot rejoin with their old data.", list(several))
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

fn describe_unfinished(transaction: &UnresolvedTransaction) -> String {
    let shards = transaction.shards();
    format!(
        "Transaction {} has a part here that may not be applied yet, and others in shards {}: it is resolved \
         once they respond. If one of them was also recovered, check the transaction's writes there.",
        transaction.id,
        list(&shards)
    )
}
