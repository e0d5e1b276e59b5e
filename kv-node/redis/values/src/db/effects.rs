//! The side effects of a Redis job other than writes: pub/sub messages, keyspace notifications, and a request to block.

use bytes::Bytes;
use kv_proto::pb::redis::v1::{Command, Publication, Rights, ScanCost, Wait};

use super::{Db, Lookups, ScriptClock};
use crate::errors::{CommandError, Result};
use crate::limits::SCANNED_BYTES_MAX;

/// The number of scans whose cost a job reports. A script may run any number.
const SCANS_MAX: usize = 64;

/// The side effects of the running job.
#[derive(Debug, Default)]
pub struct Effects {
    pub(crate) publications: Vec<Publication>,
    pub(crate) wait: Option<Box<Wait>>,
    pub(crate) scans: Vec<ScanCost>,
    pub(crate) lookups: Lookups,
    pub(crate) wrote: bool,
    /// The total that the job has passed to [`Db::count_scan`].
    scanned_bytes: u64,
    /// Started by the job's first script.
    script_clock: Option<ScriptClock>,
    /// The error that aborted the job. No further command runs, even if a script catches it.
    pub(crate) fault: Option<CommandError>,
}

impl Effects {
    /// Returns the keyspace notifications for an event, as enabled by the `notify-keyspace-events` value `flags`.
    pub fn notifications(
        flags: &str,
        database: u32,
        keyspace_id: u32,
        (class, event): (char, &str),
        key: &Bytes,
    ) -> Vec<Publication> {
        if !flags.contains([class, 'A']) {
            return Vec::new();
        }
        let event = Bytes::copy_from_slice(event.as_bytes());
        let message = |(_, kind, name, payload): (char, &str, &Bytes, &Bytes)| Publication {
            channel: [format!("__{kind}@{database}__:").as_bytes(), name].concat().into(),
            payload: payload.clone(),
            is_sharded: false,
            keyspace_id,
        };
        let both = [('K', "keyspace", key, &event), ('E', "keyevent", &event, key)];
        both.into_iter().filter(|(flag, ..)| flags.contains(*flag)).map(message).collect()
    }
}

impl Db {
    /// Queues the keyspace notifications for an event, if enabled. `class` is its letter in `notify-keyspace-events`.
    pub fn notify(&mut self, class: char, event: &str, key: &Bytes) {
        if self.context.notifications.is_empty() {
            return;
        }
        let notifications = Effects::notifications(
            &self.context.notifications,
            self.context.database,
            self.context.keyspace_id,
            (class, event),
            key,
        );
        self.effects.publications.extend(notifications);
    }

    /// Queues a message, which is published once the job has committed.
    pub fn publish(&mut self, publication: Publication) -> Result<()> {
        if self.permissions.as_ref().is_some_and(|permissions| permissions.write.is_empty()) {
            return Err(CommandError::Abort("NOPERM this user has no permissions to publish".to_owned()));
        }
        self.hold(publication.channel.len() + publication.payload.len() + size_of::<Publication>())?;
        self.effects.publications.push(publication);
        Ok(())
    }

    /// Asks the frontend to block and, when one of `keys` changes, run the command again (or `retry` instead). The
    /// command must return its timeout reply, which transactions and scripts receive without blocking.
    pub fn wait(&mut self, keys: &[Bytes], timeout_ms: u64, consumes: bool, retry: Option<Vec<Bytes>>) {
        let retry = retry.map(|words| Command { words });
        self.effects.wait = Some(Box::new(Wait { keys: keys.to_vec(), timeout_ms, retry, consumes }));
    }

    /// Counts bytes that are read without staying in memory, and aborts the job above [`SCANNED_BYTES_MAX`].
    pub(crate) fn count_scan(&mut self, bytes: u64) -> Result<()> {
        self.effects.scanned_bytes = self.effects.scanned_bytes.saturating_add(bytes);
        if self.effects.scanned_bytes > SCANNED_BYTES_MAX {
            let most = SCANNED_BYTES_MAX >> 30;
            return Err(CommandError::Abort(format!(
                "ERR a transaction or script may scan at most {most} GiB: split it up"
            )));
        }
        Ok(())
    }

    /// Reports the cost of a scan, for `kvctl advise`.
    pub(crate) fn report_scan(&mut self, cost: ScanCost) {
        if self.effects.scans.len() < SCANS_MAX {
            self.effects.scans.push(cost);
        }
    }

    /// Aborts the job, so that none of its writes are applied.
    pub fn fail(&mut self, fault: CommandError) {
        self.effects.fault.get_or_insert(fault);
    }

    /// Returns whether the job has been aborted.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.effects.fault.is_some()
    }

    /// Returns the time limit that all scripts of the job share.
    pub(crate) fn script_clock(&mut self) -> &mut ScriptClock {
        self.effects.script_clock.get_or_insert_with(ScriptClock::start)
    }

    pub(crate) fn begin_job(&mut self, permissions: Option<Rights>) {
        self.permissions = permissions;
    }

    pub(crate) fn end_job(&mut self) -> Effects {
        std::mem::take(&mut self.effects)
    }
}
