//! The errors of node startup.

use std::net::SocketAddr;

use kv_node_base::identity::IdentityError;
use kv_raft::data_engine::OpenError as DataOpenError;
use kv_raft::log_store::OpenError as LogOpenError;

use crate::cluster::membership::JoinError;
use crate::cluster::membership::bootstrap::BootstrapError;
use crate::security::keyring::KeyringError;
use crate::security::keys::store::KeyStoreError;
use crate::security::storage_encryption::EncryptionError;

/// Why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The data directory is new, and the configuration does not say which cluster to create or join.
    #[error(
        "the data directory {0} is new: pass --bootstrap to create a cluster, or --join with the addresses of an \
     existing one"
    )]
    WhichCluster(String),
    /// A new node would be reachable from the network without authentication.
    #[error(
        "the data directory is new, and any client that reaches {0} over the network would have full access: \
         give all nodes a cluster secret with --cluster-secret-file (`kvctl cluster-secret` creates one), or \
         pass --open-to-the-network"
    )]
    Open(SocketAddr),
    /// A member of a secure cluster was started without the cluster secret.
    #[error(
        "this node belongs to a secure cluster, but has no cluster secret: start it with --cluster-secret-file \
         (the setting cluster_secret_file)"
    )]
    MissingSecret,
    /// Joining the cluster failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// Opening the audit log failed.
    #[error("cannot open the audit log: {0}")]
    Audit(#[from] std::io::Error),
    /// Opening the tenant key store failed.
    #[error(transparent)]
    KeyStore(#[from] KeyStoreError),
    /// The storage keys cannot be used.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    /// The cluster secret could not be stored or loaded.
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    /// Opening the Raft log failed.
    #[error("cannot open the Raft log: {}", chain(.0))]
    Log(#[from] LogOpenError),
    /// Opening the data engine failed.
    #[error("cannot open the data engine: {}", chain(.0))]
    Data(#[from] DataOpenError),
    /// Creating the cluster failed.
    #[error("cannot create the cluster: {}", chain(.0))]
    Bootstrap(#[from] BootstrapError),
    /// A replica failed to start.
    #[error("cannot start a replica: {}", chain(.0))]
    Replica(#[from] kv_raft::replica::StartError),
    /// Parameters are inconsistent, or a startup task failed.
    #[error("{0}")]
    Other(String),
}

/// Formats an error and its causes on one line.
fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut line = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        line.push_str(": ");
        line.push_str(&error.to_string());
        cause = error.source();
    }
    line
}
