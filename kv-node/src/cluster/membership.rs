//! A node asks a cluster to let it in, and tells it of a changed address.
//!
//! Invariants: asks again until it is let in or refused for good; the instance id makes asking twice harmless.
//!
//! Not here: deciding (catalog, edits, nodes).

pub mod bootstrap;
pub mod members;
pub mod seeds;
pub mod waiting;

use std::time::Duration;

use futures::future::join_all;
use kv_proto::errors::ServiceError;
use kv_proto::pb::raft::v1::{JoinRequest, JoinResponse};
use tokio_util::sync::CancellationToken;

use crate::cluster::peers::Peers;
use crate::config::Config;
use crate::identity::Identity;
use crate::security::keyring::Keyring;
use crate::version::VERSION;
use kv_raft::failpoint;

/// One member's time to answer: it may have to wait for an election.
const ASK: Duration = Duration::from_secs(5);

/// Between two rounds over all members; small enough that a cluster started all at once forms at once.
const PAUSE: Duration = Duration::from_millis(300);

/// Rounds between two log lines about waiting.
const ROUNDS_QUIET: u32 = 20;

/// Why a node was not let in.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// For good.
    #[error("the cluster does not let this node in: {0}")]
    Refused(ServiceError),
    /// The process was asked to stop meanwhile.
    #[error("stopped while waiting to be let in")]
    Stopped,
}

/// Asks the members at these addresses in turn until one lets this node in.
pub async fn join(
    peers: &Peers,
    addresses: &[String],
    identity: &Identity,
    (config, keyring): (&Config, &Keyring),
    cancel: &CancellationToken,
) -> Result<JoinResponse, JoinError> {
    for round in 0_u32.. {
        for address in &expand(addresses).await {
            failpoint!("join.ask");
            let asked = peers.join(address, request(identity, config, keyring), ASK);
            let Some(answer) = cancel.run_until_cancelled(asked).await else { return Err(JoinError::Stopped) };
            match answer {
                Ok(response) => return Ok(response),
                Err(error) if is_final(&error) => return Err(JoinError::Refused(error)),
                Err(error) if round.is_multiple_of(ROUNDS_QUIET) => {
                    tracing::info!(address, %error, "waiting to be let into the cluster");
                }
                Err(error) => tracing::debug!(address, %error, "not let in yet"),
            }
        }
        if cancel.run_until_cancelled(tokio::time::sleep(PAUSE)).await.is_none() {
            return Err(JoinError::Stopped);
        }
    }
    Err(JoinError::Stopped)
}

/// A list with the addresses of each name that has several.
async fn expand(list: &[String]) -> Vec<String> {
    join_all(list.iter().map(|name| kv_net::names::expand(name))).await.into_iter().flatten().collect()
}

/// What a node says of itself.
#[must_use]
pub fn request(identity: &Identity, config: &Config, keyring: &Keyring) -> JoinRequest {
    JoinRequest {
        cluster_id: identity.cluster_id.clone(),
        instance_id: identity.instance_bytes().into(),
        address: config.advertise.clone(),
        http_address: config.http_advertise.clone(),
        version: VERSION.to_owned(),
        hops: 0,
        known_feature_level: config.known_feature_level,
        token: keyring.invitation(),
    }
}

/// Whether asking again cannot help.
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
