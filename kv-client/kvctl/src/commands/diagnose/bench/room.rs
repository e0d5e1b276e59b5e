//! Where a run writes: a keyspace of its own, or the one that somebody named.
//!
//! Invariants: keys that the run did not write are neither overwritten nor deleted, unless it was told to.
//!
//! Not here: what it writes (kv-load).

use std::time::Duration;

use kv_client::Keyspace;
use kv_load::key;
use kv_proto::pb::admin::v1::{
    self as pb, CreateKeyspaceRequest, DeleteKeyspaceRequest, KeyspaceListing, KeyspaceState,
};

use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};
use crate::io::progress::Progress;

use super::{BenchArgs, as_usize};

/// The keyspace of runs that are given none.
const OWN: &str = "bench";
/// How often the cluster is asked whether the last run's keyspace is gone.
const POLL: Duration = Duration::from_millis(200);
/// Keys looked for at once.
const LOOK_BATCH: u64 = 500;
/// Keys deleted at once: enough to give every shard a full batch.
const CLEAR_BATCH: u64 = 4000;

/// Where a run writes.
pub(super) struct Room {
    pub(super) keyspace: Keyspace,
    /// As the run created it, and with it everything inside.
    created: Option<pb::Keyspace>,
}

impl Room {
    fn stays(args: &BenchArgs) -> bool {
        args.keep || args.no_load
    }

    /// What is where after a run.
    pub(super) fn afterwards(&self, args: &BenchArgs) -> String {
        let name = self.keyspace.name();
        if Self::stays(args) {
            format!("the keys stay in keyspace {name}: k000... up, one for each number")
        } else {
            format!("nothing of the run is left in keyspace {name}")
        }
    }

    /// Of a run that was not allowed to tidy up.
    pub(super) fn left_behind(&self) -> Failure {
        let name = self.keyspace.name();
        let failure =
            Failure::interrupted(format!("interrupted; keys of the run, k000... up, are left in keyspace {name}"));
        failure.advise(if self.created.is_some() {
            format!("kvctl keyspace delete {name} removes it")
        } else {
            "the same run with --overwrite deletes them at its end".to_owned()
        })
    }
}

impl Context {
    /// Whether a keyspace is to be made for the run.
    pub(super) async fn lacks_room(&self, args: &BenchArgs) -> Result<bool, Failure> {
        if self.global.names_keyspace || args.no_load {
            return Ok(false);
        }
        let progress = Progress::endless(&self.output);
        loop {
            let keyspaces = self.keyspaces().await?.into_iter().filter_map(|listing| listing.keyspace);
            let state = keyspaces.filter(|keyspace| keyspace.name == OWN).map(|keyspace| keyspace.state()).next();
            if state != Some(KeyspaceState::Deleting) {
                return Ok(state.is_none());
            }
            progress.set(0, "waiting for the last run's keyspace to go");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Creates the runs' own keyspace.
    pub(super) async fn make_room(&self) -> Result<Room, Failure> {
        let request = CreateKeyspaceRequest { name: OWN.to_owned(), ..CreateKeyspaceRequest::default() };
        let created = self.write("create a keyspace for the run", self.admin().create_keyspace(request)).await;
        let created = created.map_err(|failure| failure.advise("-k KEYSPACE runs it in one that is there"))?;
        Ok(Room { keyspace: self.client.keyspace(OWN), created: created.keyspace })
    }

    /// The keyspace that is there; refused if it holds keys which the run would write.
    pub(super) async fn find_room(&self, args: &BenchArgs) -> Result<Room, Failure> {
        let name = if self.global.names_keyspace { &self.global.keyspace } else { OWN };
        let room = Room { keyspace: self.client.keyspace(name), created: None };
        self.enter(&room).await?;
        if !args.no_load && !args.overwrite {
            self.check_vacant(args, &room.keyspace).await?;
        }
        Ok(room)
    }

    /// Waits until the keyspace serves.
    pub(super) async fn enter(&self, room: &Room) -> Result<(), Failure> {
        if room.created.is_some() {
            self.await_ready(KeyspaceListing { keyspace: room.created.clone(), shards: 0 }).await?;
        }
        room.keyspace.routes().await.map(drop).map_err(|error| error.read("find the shards"))
    }

    /// Somebody's own keys are neither overwritten nor deleted.
    async fn check_vacant(&self, args: &BenchArgs, keyspace: &Keyspace) -> Result<(), Failure> {
        let progress = Progress::share(&self.output, args.keys);
        let mut first = 0;
        while first < args.keys {
            let end = (first + LOOK_BATCH).min(args.keys);
            let keys = (first..end).map(|number| key(number, as_usize(args.key_bytes)));
            let found = keyspace.batch_get(keys).await.map_err(|error| error.read("look whether keys are there"))?;
            if let Some(there) = found.iter().flatten().next() {
                let (name, key) = (keyspace.name(), self.show_key(&there.key));
                return Err(Failure::usage(format!(
                    "keyspace \"{name}\" holds {key} already, which the run would overwrite and delete"
                ))
                .advise(if self.global.names_keyspace {
                    "leave -k and KV_KEYSPACE out to have a keyspace made for the run, or say --overwrite".to_owned()
                } else {
                    format!("an earlier run left it: kvctl keyspace delete {name} removes all of it, --overwrite writes over it")
                }));
            }
            first = end;
            progress.set(first, "looking for keys");
        }
        Ok(())
    }

    /// Removes every key a run may have written, unless it was told to keep them.
    pub(super) async fn tidy_up(&self, args: &BenchArgs, room: &Room, keys: u64) -> Result<(), Failure> {
        if Room::stays(args) {
            self.output.note(&room.afterwards(args));
            return Ok(());
        }
        if room.created.is_some() {
            let request = DeleteKeyspaceRequest { name: room.keyspace.name().to_owned() };
            let deleted = self.admin().delete_keyspace(request).await;
            return deleted.map(drop).map_err(|error| error.write("delete the run's keyspace"));
        }
        let progress = Progress::share(&self.output, keys);
        let mut first = 0;
        while first < keys {
            let end = (first + CLEAR_BATCH).min(keys);
            let numbers = first..end;
            let batch = numbers
                .fold(room.keyspace.batch(), |batch, number| batch.delete(key(number, as_usize(args.key_bytes))));
            for part in batch.spread().await.map_err(|error| error.write("delete the keys"))? {
                part.result.map_err(|error| error.write("delete the keys"))?;
            }
            first = end;
            progress.set(first, "deleting keys");
        }
        Ok(())
    }
}
