//! `kvctl keyspace update --replicas`: checks that the cluster has accepted the number, and waits for the shards.
//!
//! Invariants: Ctrl-C stops the wait but never the change, and the message says so.

use std::time::Duration;

use kv_proto::pb::admin::v1::{Catalog, Keyspace, KeyspaceState, ReplicaRole, Shard};

use crate::commands::cluster::action::WaitArgs;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A node of an earlier release drops the field from the request.
pub(crate) const UNSUPPORTED: &str =
    "cannot change while a node runs release 0.1.1 or earlier: upgrade all nodes first";

const PROGRESS_HINT: &str = "kvctl action list shows the progress, and kvctl doctor shows what it waits for";

/// Returns whether the keyspace in a response lacks the requested number of replicas.
pub(crate) fn is_ignored(requested: Option<u32>, keyspace: Option<&Keyspace>) -> bool {
    requested.zip(keyspace).is_some_and(|(replicas, keyspace)| keyspace.replicas != replicas)
}

/// Fails if the cluster has ignored the requested number of replicas.
pub(crate) fn check_applied(requested: Option<u32>, keyspace: Option<&Keyspace>) -> Result<(), Failure> {
    if is_ignored(requested, keyspace) {
        let why = format!("the number of replicas {UNSUPPORTED}");
        return Err(Failure::no("REFUSED", why).advise("the other settings of the keyspace were applied"));
    }
    Ok(())
}

/// How far a change of the replication factor has come, according to one node's catalog.
#[derive(Debug, PartialEq, Eq)]
enum ChangeState {
    /// The catalog does not include the change yet.
    Unseen,
    Running {
        done: u64,
        shards: u64,
    },
    Done,
    /// The keyspace was deleted, or has another replication factor by now.
    Superseded,
}

fn state_of(changed: &Keyspace, catalog: &Catalog) -> ChangeState {
    let current = catalog.keyspaces.iter().find(|keyspace| keyspace.lasting_identity() == changed.lasting_identity());
    let Some(current) = current.filter(|current| current.state() != KeyspaceState::Deleting) else {
        return ChangeState::Superseded;
    };
    if current.epoch < changed.epoch {
        return ChangeState::Unseen;
    }
    if current.replicas != changed.replicas {
        return ChangeState::Superseded;
    }
    let is_done = |shard: &&Shard| {
        let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
        let is_chosen_since = shard.fewer_voters || shard.voters != changed.replicas;
        voters.count() == changed.replicas as usize || is_chosen_since
    };
    let own = || catalog.shards.iter().filter(|shard| shard.keyspace_id == changed.keyspace_id);
    let done = own().filter(is_done).count() as u64;
    let shards = own().count() as u64;
    if done == shards { ChangeState::Done } else { ChangeState::Running { done, shards } }
}

impl Context {
    /// If an update has requested a number of replicas, waits until all shards of the keyspace have them.
    pub(super) async fn follow_replicas(
        &self,
        requested: Option<u32>,
        keyspace: Option<&Keyspace>,
        waiting: WaitArgs,
    ) -> Result<(), Failure> {
        check_applied(requested, keyspace)?;
        let Some((replicas, keyspace)) = requested.zip(keyspace) else { return Ok(()) };
        let in_background = || self.output.note(&format!("the replicas change in the background; {PROGRESS_HINT}"));
        if waiting.no_wait {
            in_background();
            return Ok(());
        }
        self.if_stopped(Failure::interrupted("no longer waiting; the replicas keep changing").advise(PROGRESS_HINT));
        let progress = Progress::share(&self.output, 100);
        loop {
            match self.catalog().await.map(|catalog| state_of(keyspace, &catalog)) {
                Ok(ChangeState::Done) => break,
                Ok(ChangeState::Unseen) => {}
                Ok(ChangeState::Running { done, shards }) => {
                    progress.set(done * 100 / shards, format!("{done} of {shards} shards have {replicas} voters"));
                }
                Ok(ChangeState::Superseded) => {
                    let why = "the keyspace was deleted, or its replicas were changed again";
                    return Err(Failure::no("CANCELLED", why).advise("kvctl keyspace list shows its state"));
                }
                Err(failure) if failure.exit == Exit::Unavailable => {
                    progress.set(0, "waiting for the cluster to respond")
                }
                // An update needs only the permission `manage`, and the catalog needs `observe`.
                Err(failure) if failure.is_access_denied() => {
                    in_background();
                    return Ok(());
                }
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        drop(progress);
        self.await_catalog().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Replica;

    use super::*;

    #[test]
    fn the_wait_counts_the_shards_that_have_the_new_number_of_voters() {
        let changed = Keyspace { keyspace_id: 2, replicas: 3, epoch: 5, ..Keyspace::default() };
        let shard = |count, voters| {
            let replicas = vec![Replica { role: ReplicaRole::Voter.into(), ..Replica::default() }; count];
            Shard { keyspace_id: 2, replicas, voters, ..Shard::default() }
        };
        let state = |keyspace: Keyspace, shards: Vec<Shard>| {
            state_of(&changed, &Catalog { keyspaces: vec![keyspace], shards, ..Catalog::default() })
        };
        let mixed = vec![shard(1, 3), shard(3, 3), shard(5, 3)];
        assert_eq!(state(changed.clone(), mixed), ChangeState::Running { done: 1, shards: 3 });
        assert_eq!(state(changed.clone(), vec![shard(3, 3), shard(5, 0)]), ChangeState::Done);
        assert_eq!(state(Keyspace { replicas: 1, epoch: 4, ..changed.clone() }, Vec::new()), ChangeState::Unseen);
        assert_eq!(state(Keyspace { replicas: 1, epoch: 6, ..changed.clone() }, Vec::new()), ChangeState::Superseded);
        assert!(is_ignored(Some(5), Some(&changed)) && !is_ignored(None, Some(&changed)));
    }
}
