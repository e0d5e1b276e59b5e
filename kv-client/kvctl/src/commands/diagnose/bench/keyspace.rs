//! Selects, creates and cleans up the keyspace that `kvctl bench` writes to: a temporary one, or the one named by `-k`.
//!
//! Invariants: existing keys are neither overwritten nor deleted unless the user allows it.
//!
//! Not here: the workload (kv-load).

use std::time::Duration;

use bytes::Bytes;
use kv_client::Keyspace;
use kv_client::latest::bulk::Limiter;
use kv_load::key;
use kv_proto::pb::admin::v1::{self as pb, CreateKeyspaceRequest, KeyspaceListing, KeyspaceState};

use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};
use crate::io::progress::Progress;

use super::{BenchArgs, as_usize};
use crate::commands::cluster::keyspace::identity;

/// The keyspace to use if none is named.
const DEFAULT_KEYSPACE: &str = "bench";
/// Interval between polls while the previous run's keyspace is being deleted.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Keys checked for existence per request.
const CHECK_BATCH: u64 = 500;
/// Keys deleted at once: enough to give every shard a full batch.
const CLEAR_BATCH: u64 = 4000;

/// The keyspace of a benchmark run.
pub(super) struct BenchKeyspace {
    pub(super) keyspace: Keyspace,
    /// Set if this run created the keyspace, and therefore owns all its keys.
    created: Option<pb::Keyspace>,
}

impl BenchKeyspace {
    fn stays(args: &BenchArgs) -> bool {
        args.keep || args.no_load
    }

    /// Describes which data remains after a run.
    pub(super) fn afterwards(&self, args: &BenchArgs) -> String {
        let name = self.keyspace.name();
        if Self::stays(args) {
            format!("the benchmark keys (k000... and up) remain in keyspace {name}")
        } else {
            format!("no benchmark keys remain in keyspace {name}")
        }
    }

    /// Returns the failure of a run that is interrupted before its cleanup.
    pub(super) fn left_behind(&self) -> Failure {
        let name = self.keyspace.name();
        let failure =
            Failure::interrupted(format!("interrupted; the benchmark keys (k000... and up) remain in keyspace {name}"));
        failure.advise(if self.created.is_some() {
            format!("kvctl keyspace delete {name} removes it")
        } else {
            "rerun with --overwrite, which deletes them afterwards".to_owned()
        })
    }
}

impl Context {
    /// Returns whether the run must create its keyspace. Waits for a pending deletion first.
    pub(super) async fn needs_bench_keyspace(&self, args: &BenchArgs) -> Result<bool, Failure> {
        if self.global.names_keyspace || args.no_load {
            return Ok(false);
        }
        let progress = Progress::endless(&self.output);
        loop {
            let keyspaces = self.keyspaces().await?.into_iter().filter_map(|listing| listing.keyspace);
            let state =
                keyspaces.filter(|keyspace| keyspace.name == DEFAULT_KEYSPACE).map(|keyspace| keyspace.state()).next();
            if state != Some(KeyspaceState::Deleting) {
                return Ok(state.is_none());
            }
            progress.set(0, "waiting for the last run's keyspace to be deleted");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates the default benchmark keyspace.
    pub(super) async fn create_bench_keyspace(&self) -> Result<BenchKeyspace, Failure> {
        let request = CreateKeyspaceRequest { name: DEFAULT_KEYSPACE.to_owned(), ..CreateKeyspaceRequest::default() };
        let created = self.write("create a keyspace for the run", self.admin().create_keyspace(request)).await;
        let created = created.map_err(|failure| failure.advise("-k KEYSPACE uses an existing keyspace"))?;
        Ok(BenchKeyspace { keyspace: self.client.keyspace(DEFAULT_KEYSPACE), created: created.keyspace })
    }

    /// Opens an existing keyspace. Fails if it has keys that the run would overwrite.
    pub(super) async fn existing_bench_keyspace(&self, args: &BenchArgs) -> Result<BenchKeyspace, Failure> {
        let name = if self.global.names_keyspace { &self.global.keyspace } else { DEFAULT_KEYSPACE };
        let target = BenchKeyspace { keyspace: self.client.keyspace(name), created: None };
        self.await_bench_keyspace(&target).await?;
        if !args.no_load && !args.overwrite {
            self.check_vacant(args, &target.keyspace).await?;
        }
        Ok(target)
    }

    /// Waits until the keyspace serves.
    pub(super) async fn await_bench_keyspace(&self, target: &BenchKeyspace) -> Result<(), Failure> {
        if target.created.is_some() {
            self.await_ready(KeyspaceListing { keyspace: target.created.clone(), shards: 0 }).await?;
        }
        target.keyspace.routes().await.map(drop).map_err(|error| error.read("find the shards"))
    }

    /// Checks that none of the run's keys exist, so that no user data is overwritten or deleted.
    async fn check_vacant(&self, args: &BenchArgs, keyspace: &Keyspace) -> Result<(), Failure> {
        let progress = Progress::share(&self.output, args.keys);
        let mut first = 0;
        while first < args.keys {
            let end = (first + CHECK_BATCH).min(args.keys);
            let keys = (first..end).map(|number| key(number, as_usize(args.key_bytes)));
            let found = keyspace.batch_get(keys).await.map_err(|error| error.read("check for existing keys"))?;
            if let Some(existing) = found.iter().flatten().next() {
                let name = keyspace.name();
                let key = self.show_key(&existing.key);
                return Err(Failure::usage(format!(
                    "keyspace \"{name}\" already contains {key}, which the run would overwrite and delete"
                ))
                .advise(if self.global.names_keyspace {
                    "omit -k and KV_KEYSPACE to use a temporary keyspace, or pass --overwrite".to_owned()
                } else {
                    format!("an earlier run left it: run kvctl keyspace delete {name}, or pass --overwrite")
                }));
            }
            first = end;
            progress.set(first, "checking for existing keys");
        }
        Ok(())
    }

    /// Deletes every key that the run may have written, unless `--keep` or `--no-load` is set.
    pub(super) async fn clean_up_bench(
        &self,
        args: &BenchArgs,
        target: &BenchKeyspace,
        keys: u64,
    ) -> Result<(), Failure> {
        if BenchKeyspace::stays(args) {
            self.output.note(&target.afterwards(args));
            return Ok(());
        }
        if let Some(created) = &target.created {
            let request = identity::deletion(target.keyspace.name(), Some(created.identity()));
            let deleted = self.admin().delete_keyspace(request).await;
            return deleted.map(drop).map_err(|error| error.write("delete the run's keyspace"));
        }
        let progress = Progress::share(&self.output, keys);
        let limiter = Limiter::new(self.global.timeout);
        let mut first = 0;
        while first < keys {
            let end = (first + CLEAR_BATCH).min(keys);
            let chunk: Vec<_> = (first..end).map(|number| key(number, as_usize(args.key_bytes))).collect();
            let delete = limiter.write_all(&target.keyspace, &chunk, Bytes::len, |batch, key| batch.delete(key));
            if let Some(failure) = delete.await.failure {
                return Err(failure.error.write("delete the keys"));
            }
            first = end;
            progress.set(first, "deleting keys");
        }
        Ok(())
    }
}
