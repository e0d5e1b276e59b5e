//! Finds the consumer groups whose positions the cluster refuses after `kvctl backup restore`.
//!
//! Invariants: the check writes nothing and never fails the restore, and all its requests share one timeout.
//!
//! Not here: the nodes' periodic check of the groups, which `kvctl doctor` reports later.

use futures::stream::{self, StreamExt as _};
use kv_backup::restore::Restored;
use kv_view::doctor::consumers::reset_command;
use tokio::time::{Instant, timeout_at};

use crate::context::Context;
use crate::io::values;

/// Keyspaces, and groups of each keyspace, that are checked at a time. A group takes one watch for each of its parts.
const CONCURRENT_CHECKS: usize = 4;

impl Context {
    /// Returns a warning for each group that must be reset, or whose position could not be checked.
    pub(super) async fn lost_consumers(&self, restored: &[Restored]) -> Vec<String> {
        let deadline = Instant::now() + self.global.timeout;
        let checks: Vec<_> = restored.iter().map(|keyspace| self.lost_consumers_of(&keyspace.to, deadline)).collect();
        stream::iter(checks).buffered(CONCURRENT_CHECKS).concat().await
    }

    async fn lost_consumers_of(&self, keyspace: &str, deadline: Instant) -> Vec<String> {
        // Most keyspaces have no groups, so a warning about a failed listing would mislead.
        let Ok(Ok(groups)) = timeout_at(deadline, self.client.keyspace(keyspace).consumers()).await else {
            return Vec::new();
        };
        let checks: Vec<_> = groups.iter().map(|group| self.check_consumer(keyspace, &group.name, deadline)).collect();
        let warnings: Vec<_> = stream::iter(checks).buffered(CONCURRENT_CHECKS).collect().await;
        warnings.into_iter().flatten().collect()
    }

    async fn check_consumer(&self, keyspace: &str, group: &str, deadline: Instant) -> Option<String> {
        let consumer = self.client.keyspace(keyspace).consumer(group);
        let problem = match timeout_at(deadline, consumer.state()).await {
            Ok(Ok(state)) => {
                let is_lost = state?.parts.iter().any(|part| part.is_lost);
                is_lost.then_some("has lost its position, and delivers nothing until you run")?
            }
            Ok(Err(_)) | Err(_) => "could not be checked. If it delivers nothing, run",
        };
        let shown = values::show(group.as_bytes());
        Some(format!("consumer {shown} in keyspace {keyspace} {problem} `{}`", reset_command(keyspace, group)))
    }
}
