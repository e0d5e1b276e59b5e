//! Joining a cluster, from the joining node's side. A member sends the same request to announce a new address.
//!
//! Invariants: the node retries until it is admitted or permanently refused; its instance id makes the request
//! idempotent.
//!
//! Not here: admitting a node (kv-node-planner).

pub mod addresses;
pub mod bootstrap;
pub mod members;
pub mod seeds;
pub mod waiting;

use std::time::Duration;

use futures::future::join_all;
use kv_node_base::config::Config;
use kv_node_base::identity::Identity;
use kv_node_base::{log, version};
use kv_proto::errors::ServiceError;
use kv_proto::pb::raft::v1::{JoinRequest, JoinResponse};
use kv_proto::phrases::JOIN_REFUSED;
use tokio_util::sync::CancellationToken;

use crate::cluster::peers::Peers;
use crate::security::keyring::Keyring;
use kv_raft::failpoint;

/// Timeout of one join request. The member may have to wait for an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between two passes over all members; short, so that nodes that start together form a cluster quickly.
const RETRY_BACKOFF: Duration = Duration::from_millis(300);

/// Replaces [`RETRY_BACKOFF`] for a node that is still told to wait after [`ROUNDS_QUIET`] rounds. Each of its requests
/// makes the cluster ask all members for their status.
const REFUSED_BACKOFF: Duration = Duration::from_secs(2);

/// Rounds between two log lines about waiting.
const ROUNDS_QUIET: u32 = 20;

/// Why a node did not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster refused the node permanently.
    #[error("the cluster refuses to admit this node: {0}")]
    Refused(ServiceError),
    /// The process was stopped first.
    #[error("stopped while waiting to join")]
    Stopped,
}

/// Sends a join request to each address in turn until a member admits this node. `waits` receives the reason when the
/// cluster tells the node to wait.
pub async fn join(
    peers: &Peers,
    addresses: &[String],
    identity: &Identity,
    config: &Config,
    keyring: &Keyring,
    waits: impl Fn(&str),
    cancel: &CancellationToken,
) -> Result<JoinResponse, JoinError> {
    let mut said = String::new();
    for round in 0_u32.. {
        let mut backoff = RETRY_BACKOFF;
        for address in &expand(addresses).await {
            failpoint!("join.ask");
            let asked = peers.join(address, request(identity, config, keyring), REQUEST_TIMEOUT);
            let Some(answer) = cancel.run_until_cancelled(asked).await else { return Err(JoinError::Stopped) };
            match answer {
                Ok(response) => return Ok(response),
                Err(error) if is_final(&error) => return Err(JoinError::Refused(error)),
                // The catalog's leader has decided, so the other addresses would give the same answer.
                Err(ServiceError::NotReady { why, .. }) if why.starts_with(JOIN_REFUSED) => {
                    if why != said {
                        log::info!(why, "waiting to join the cluster");
                        waits(&why);
                        said = why;
                    }
                    backoff = if round < ROUNDS_QUIET { RETRY_BACKOFF } else { REFUSED_BACKOFF };
                    break;
                }
                Err(error) if round.is_multiple_of(ROUNDS_QUIET) => {
                    log::info!(address, %error, "waiting to join the cluster");
                }
                Err(error) => log::debug!(address, %error, "join attempt failed"),
            }
        }
        if cancel.run_until_cancelled(tokio::time::sleep(backoff)).await.is_none() {
            return Err(JoinError::Stopped);
        }
    }
    Err(JoinError::Stopped)
}

/// Replaces each DNS name that has several addresses with those addresses.
async fn expand(list: &[String]) -> Vec<String> {
    join_all(list.iter().map(|name| kv_net::names::expand(name))).await.into_iter().flatten().collect()
}

/// Builds this node's join request.
#[must_use]
pub fn request(identity: &Identity, config: &Config, keyring: &Keyring) -> JoinRequest {
    JoinRequest {
        cluster_id: identity.cluster_id.clone(),
        instance_id: identity.instance_bytes().into(),
        address: config.advertise.clone(),
        http_address: config.http_advertise.clone(),
        version: version::current().to_owned(),
        hops: 0,
        known_feature_level: config.known_feature_level,
        token: keyring.join_token(),
        zone: (!config.zone.is_empty()).then(|| config.zone.clone()),
        weight: config.weight,
    }
}

/// Whether a join error is permanent, so that retrying cannot help.
#[must_use]
pub fn is_final(error: &ServiceError) -> bool {
    matches!(
        error,
        ServiceError::Refused { .. }
            | ServiceError::ClusterMismatch { .. }
            | ServiceError::Invalid { .. }
            | ServiceError::Unauthenticated { .. }
    )
}
