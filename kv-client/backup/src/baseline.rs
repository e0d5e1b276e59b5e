//! Baselines: backups of one keyspace that the archive needs in order to be restorable.
//!
//! Archived changes are restored on top of a backup. A keyspace that was created after the last backup has none, and
//! neither has one whose archive has a gap. A baseline fills in until the next backup. It is an ordinary backup below
//! `TARGET/baselines`, so that lists, incremental backups and a restore without `--at` do not see it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::{LocalBoxFuture, OptionFuture};
use kv_client::{Client, Timestamp};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

use crate::create::{Options, create};
use crate::error::Result;
use crate::keyspaces::serving;
use crate::listing::{Backup, baselines, of_cluster};
use crate::manifest::Manifest;
use crate::progress::Progress;
use crate::target::Target;

/// After a failure, and while no backup covers a keyspace.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Makes the baselines that are requested.
#[derive(Debug, Default)]
pub struct Baselines<'t> {
    /// By keyspace: the timestamp from which it needs a backup.
    pending: RefCell<BTreeMap<String, Timestamp>>,
    requested: Notify,
    bytes_per_second: Option<u64>,
    backup_lock: Option<&'t Mutex<()>>,
}

/// The backup that a keyspace needs before its archived changes can be restored.
#[derive(Debug, PartialEq, Eq)]
enum BackupNeed {
    Nothing,
    Baseline,
    /// No backup of the target is meant to contain the keyspace, so the operator has yet to make the first.
    FirstBackup,
}

fn need(backups: &[Backup], name: &str, since: Timestamp) -> BackupNeed {
    let contains = |backup: &Backup| backup.manifest.keyspaces.contains_key(name);
    if backups.iter().any(|backup| contains(backup) && backup.is_intact && backup.manifest.timestamp() >= since) {
        BackupNeed::Nothing
    } else if backups.iter().any(|backup| !backup.is_baseline && (backup.manifest.has_all || contains(backup))) {
        BackupNeed::Baseline
    } else {
        BackupNeed::FirstBackup
    }
}

/// Returns false also if the cluster does not respond.
async fn is_deleted(client: &Client, name: &str) -> bool {
    serving(client).await.is_ok_and(|keyspaces| keyspaces.iter().all(|keyspace| keyspace.name != name))
}

impl<'t> Baselines<'t> {
    /// Creates baselines that copy at a limited rate, and hold `backup_lock` while they do.
    #[must_use]
    pub fn limited(bytes_per_second: Option<u64>, backup_lock: &'t Mutex<()>) -> Self {
        Self { bytes_per_second, backup_lock: Some(backup_lock), ..Self::default() }
    }

    /// Asks for a baseline of a keyspace, unless a backup at or after `since` contains it. Call it for every
    /// [`ArchiveEvent::Begins`](crate::archiving::ArchiveEvent::Begins).
    pub fn request(&self, keyspace: &str, since: Timestamp) {
        self.pending.borrow_mut().insert(keyspace.to_owned(), since);
        self.requested.notify_one();
    }

    /// Withdraws the request for a keyspace that was deleted.
    pub fn cancel(&self, keyspace: &str) {
        self.pending.borrow_mut().remove(keyspace);
    }

    /// Makes baselines, one at a time, until it is dropped. It reports each one and each failure, and retries failures.
    pub fn run<'a>(
        &'a self,
        client: &'a Client,
        target: &'a Target,
        report: &'a dyn Fn(Result<Manifest>),
    ) -> LocalBoxFuture<'a, Infallible> {
        Box::pin(async move {
            loop {
                let _ = timeout(RETRY_INTERVAL, self.requested.notified()).await;
                if let Err(error) = self.make_pending(client, target, report).await {
                    report(Err(error));
                }
            }
        })
    }

    async fn make_pending(&self, client: &Client, target: &Target, report: &dyn Fn(Result<Manifest>)) -> Result<()> {
        let pending = self.pending.borrow().clone();
        if pending.is_empty() {
            return Ok(());
        }
        let _guard = OptionFuture::from(self.backup_lock.map(Mutex::lock)).await;
        let backups = of_cluster(target, client.cluster_id().unwrap_or_default()).await?;
        for (name, since) in pending {
            let is_settled = match need(&backups, &name, since) {
                BackupNeed::Nothing => true,
                BackupNeed::FirstBackup => false,
                BackupNeed::Baseline => {
                    let options =
                        Options { keyspaces: vec![name.clone()], whole_or_nothing: true, ..Options::default() };
                    let made =
                        create(client, &baselines(target), &options, &Progress::new(self.bytes_per_second)).await;
                    let is_made = made.is_ok();
                    // A deleted keyspace needs no baseline. But a lagging node may not know a new one yet, so the
                    // request stays until the archiver cancels it.
                    if is_made || !is_deleted(client, &name).await {
                        report(made);
                    }
                    is_made
                }
            };
            // A later request may have replaced this one.
            if is_settled && self.pending.borrow().get(&name) == Some(&since) {
                self.cancel(&name);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_baseline_is_made_only_for_a_keyspace_that_the_backups_are_meant_to_contain() {
        let need = |backups: &[Backup], name| need(backups, name, Timestamp::from_millis(20));
        assert_eq!(need(&[], "a"), BackupNeed::FirstBackup);
        let partial = [Backup::partial(10, &[("a", 2)])];
        assert_eq!([need(&partial, "a"), need(&partial, "b")], [BackupNeed::Baseline, BackupNeed::FirstBackup]);
        let backups = [Backup::full(10, &[("a", 2)]), Backup::baseline(20, ("b", 3))];
        assert_eq!(
            ["a", "b", "c"].map(|name| need(&backups, name)),
            [BackupNeed::Baseline, BackupNeed::Nothing, BackupNeed::Baseline]
        );
    }
}
