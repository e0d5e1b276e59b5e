//! The flag `--fast-failover`, and the checks that keep a node of an earlier release from silently ignoring it.

use kv_proto::levels::FAST_FAILOVER;
use kv_proto::pb::admin::v1::Keyspace;

use crate::context::Context;
use crate::io::exit::{Failure, upgrade_needed};

/// The values of `--fast-failover`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum FastFailoverArg {
    /// Replace a crashed leader at once
    On,
    /// Serve lease reads without a quorum round
    Off,
}

impl FastFailoverArg {
    pub(super) fn is_on(self) -> bool {
        self == Self::On
    }
}

/// Returns why a cluster below the feature level cannot turn fast failover on.
pub(crate) fn unsupported() -> String {
    upgrade_needed("keyspaces with fast failover", FAST_FAILOVER)
}

impl Context {
    /// Refuses fast failover below its feature level, before anything changes.
    pub(super) async fn check_failover_level(&self, requested: Option<bool>) -> Result<(), Failure> {
        if requested == Some(true) && self.feature_levels().await.is_ok_and(|(level, _)| level < FAST_FAILOVER) {
            return Err(Failure::no("REFUSED", unsupported()));
        }
        Ok(())
    }
}

/// Checks the keyspace in a response, because the feature level is hidden from a user who may not observe.
pub(super) fn check_applied(requested: Option<bool>, keyspace: Option<&Keyspace>) -> Result<(), Failure> {
    if requested == Some(true) && keyspace.is_some_and(|keyspace| !keyspace.fast_failover) {
        return Err(Failure::no("REFUSED", unsupported()).advise("the rest of the command was applied"));
    }
    Ok(())
}
