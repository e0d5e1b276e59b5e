//! What a job does beside changing keys: messages, keyspace notifications, and the wish to wait.

use std::time::Instant;

use bytes::Bytes;
use kv_proto::pb::redis::v1::{Command, Publication, Rights, Wait};

use super::Db;
use crate::fault::{Fault, Result};

/// Of the job that runs.
#[derive(Debug, Default)]
pub struct Effects {
    pub(crate) publications: Vec<Publication>,
    pub(crate) wait: Option<Wait>,
    pub(crate) wrote: bool,
    /// When its first script began.
    scripts_began: Option<Instant>,
    /// What ends it: no later command runs, whatever a script catches.
    pub(crate) fault: Option<Fault>,
}

impl Effects {
    /// The messages that tell of an event, as far as these flags of `notify-keyspace-events` ask for its class.
    pub fn notifications(flags: &str, database: u32, (class, event): (char, &str), key: &Bytes) -> Vec<Publication> {
        if !flags.contains([class, 'A']) {
            return Vec::new();
        }
        let event = Bytes::copy_from_slice(event.as_bytes());
        let message = |(_, kind, name, payload): (char, &str, &Bytes, &Bytes)| Publication {
            channel: [format!("__{kind}@{database}__:").as_bytes(), name].concat().into(),
            payload: payload.clone(),
            is_sharded: false,
        };
        let both = [('K', "keyspace", key, &event), ('E', "keyevent", &event, key)];
        both.into_iter().filter(|(flag, ..)| flags.contains(*flag)).map(message).collect()
    }
}

impl Db {
    /// Tells subscribers of an event, if that is switched on; the class is its letter in `notify-keyspace-events`.
    pub fn notify(&mut self, class: char, event: &str, key: &Bytes) {
        let told = Effects::notifications(&self.context.notifications, self.context.database, (class, event), key);
        self.effects.publications.extend(told);
    }

    /// Has a message published once the job is committed.
    pub fn publish(&mut self, publication: Publication) -> Result<()> {
        if self.rights.as_ref().is_some_and(|rights| rights.write.is_empty()) {
            return Err(Fault::Abort("NOPERM this user has no permissions to publish".to_owned()));
        }
        self.hold(publication.channel.len() + publication.payload.len() + size_of::<Publication>())?;
        self.effects.publications.push(publication);
        Ok(())
    }

    /// Has the command tried again, as it is or as `retry`, once one of these keys changes. Its reply is the one for a wait that ends
    /// with nothing, which transactions and scripts get at once.
    pub fn wait(&mut self, keys: &[Bytes], timeout_ms: u64, consumes: bool, retry: Option<Vec<Bytes>>) {
        let retry = retry.map(|words| Command { words });
        self.effects.wait = Some(Wait { keys: keys.to_vec(), timeout_ms, retry, consumes });
    }

    /// Ends the job: nothing of it is applied.
    pub fn fail(&mut self, fault: Fault) {
        self.effects.fault.get_or_insert(fault);
    }

    /// Whether the job has ended so; a script need not go on.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.effects.fault.is_some()
    }

    /// All scripts of a job share one limit of time.
    pub(crate) fn scripts_began(&mut self) -> Instant {
        *self.effects.scripts_began.get_or_insert_with(Instant::now)
    }

    pub(crate) fn begin_job(&mut self, rights: Option<Rights>) {
        self.rights = rights;
    }

    pub(crate) fn end_job(&mut self) -> Effects {
        std::mem::take(&mut self.effects)
    }
}
