//! Binds a bulk write to one keyspace. Writes go by name, so they also succeed in a keyspace that has replaced the
//! first one, and in one that a recovery has set back.

use std::cell::OnceCell;
use std::time::Duration;

use kv_backup::keyspaces::serving;
use kv_client::ServiceError;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure, is_transient};

const LOOKUP_BACKOFF: Duration = Duration::from_millis(200);

/// How long a command that has already failed waits to learn whether its hint is still valid.
const HINT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Distinguishes a keyspace from all others that have its name, in any cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// A hash of the cluster's id.
    pub(super) cluster: u64,
    pub(super) id: u32,
    /// Nodes up to release 0.1.1 do not report it.
    pub(super) generation: Option<u64>,
}

impl Identity {
    fn new(cluster_id: &str, id: u32, generation: Option<u64>) -> Self {
        Self { cluster: xxh3_64(cluster_id.as_bytes()) >> 32, id, generation }
    }

    /// Ids and generations only grow, so lower ones come from a node that lags.
    fn replaces(self, first: Self) -> bool {
        let is_later = self.generation.zip(first.generation).is_some_and(|(current, first)| current > first);
        self.cluster != first.cluster || self.id > first.id || is_later
    }
}

/// The keyspace that a command writes to.
pub(crate) struct Destination<'a> {
    context: &'a Context,
    name: String,
    /// What the name meant when the first run began.
    first: OnceCell<Identity>,
    /// The hint that says how to begin again.
    restart_hint: &'static str,
}

impl<'a> Destination<'a> {
    pub(crate) fn new(context: &'a Context, name: &str, restart_hint: &'static str) -> Self {
        Self { context, name: name.to_owned(), first: OnceCell::new(), restart_hint }
    }

    /// Returns the identity of the keyspace, once it is bound.
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.first.get().copied()
    }

    /// Binds the name to the keyspace that has it now, unless it is bound. Call it before the first write.
    pub(crate) async fn bind(&self) -> kv_client::Result<()> {
        if self.first.get().is_none() {
            let current = self.current().await?;
            self.first.get_or_init(|| current);
        }
        Ok(())
    }

    /// Binds the name to the keyspace of an earlier run. Fails if another keyspace has it now.
    pub(crate) async fn bind_to(&self, earlier: Identity) -> Result<(), Failure> {
        let current = self.current().await.map_err(|error| error.read("resume"))?;
        if current.replaces(earlier) {
            return Err(self.replaced("since the interrupted run"));
        }
        self.first.get_or_init(|| Identity { generation: earlier.generation.or(current.generation), ..earlier });
        Ok(())
    }

    /// Fails unless the keyspace still has everything that was written to it. Call it after the last write.
    pub(crate) async fn confirm(&self) -> Result<(), Failure> {
        match self.is_replaced().await {
            Ok(false) => Ok(()),
            Ok(true) => Err(self.replaced("while it was being written")),
            Err(error) => {
                let failure = error.read(&format!("confirm the writes to keyspace {}", self.name));
                Err(failure.ending(Exit::Unknown).advise(self.restart_hint))
            }
        }
    }

    /// Like [`Self::confirm`], but succeeds if the cluster does not answer soon.
    pub(crate) async fn probe(&self) -> Result<(), Failure> {
        match timeout(HINT_CHECK_TIMEOUT, self.is_replaced()).await {
            Ok(Ok(true)) => Err(self.replaced("while it was being written")),
            Ok(Ok(false) | Err(_)) | Err(_) => Ok(()),
        }
    }

    /// Replaces the hint of a failure if resuming would skip entries that the keyspace no longer has.
    pub(crate) async fn correct_hint(&self, failure: Failure) -> Failure {
        if failure.advises(self.restart_hint) || self.probe().await.is_ok() {
            return failure;
        }
        failure.advise(format!("keyspace {} was deleted, replaced or recovered: {}", self.name, self.restart_hint))
    }

    fn replaced(&self, when: &str) -> Failure {
        let why = format!(
            "keyspace {} may lack entries: it was deleted and created again, recovered or otherwise replaced {when}",
            self.name
        );
        Failure::no("REFUSED", why).advise(self.restart_hint)
    }

    async fn is_replaced(&self) -> kv_client::Result<bool> {
        let Some(first) = self.identity() else { return Ok(false) };
        match self.current().await {
            Err(error) if matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. })) => Ok(true),
            current => current.map(|current| current.replaces(first)),
        }
    }

    async fn current(&self) -> kv_client::Result<Identity> {
        let client = &self.context.client;
        let deadline = Instant::now() + self.context.global.timeout;
        loop {
            let error = match client.keyspace(&self.name).routes().await {
                Ok(routes) => return Ok(Identity::new(routes.cluster_id(), routes.keyspace().0, routes.generation())),
                Err(error) => error,
            };
            let is_unavailable = is_transient(&error) || error.read("").exit == Exit::Unavailable;
            if !is_unavailable || Instant::now() >= deadline {
                return Err(error);
            }
            // The list of all keyspaces is a second source, for users who may observe.
            let listed = serving(client).await.unwrap_or_default();
            let listed = listed.iter().find(|keyspace| keyspace.name == self.name);
            if let Some((keyspace, cluster_id)) = listed.zip(client.cluster_id()) {
                return Ok(Identity::new(cluster_id, keyspace.keyspace_id, Some(keyspace.identity().generation)));
            }
            if Instant::now() >= deadline {
                return Err(error);
            }
            sleep(LOOKUP_BACKOFF).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_cluster_or_a_higher_id_or_generation_replaces_a_keyspace() {
        let replaces = |cluster, id, generation| {
            Identity::new(cluster, id, generation).replaces(Identity::new("first", 5, Some(70)))
        };
        assert!(replaces("other", 5, Some(70)) && replaces("first", 6, None) && replaces("first", 5, Some(71)));
        assert!(replaces("first", 4, Some(71)), "a restored catalog has an earlier keyspace in a new generation");
        assert!(!replaces("first", 5, Some(70)) && !replaces("first", 5, None) && !replaces("first", 4, Some(69)));
    }
}
