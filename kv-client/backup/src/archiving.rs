//! Archives all keyspaces that keep a history, also those that come later, for as long as somebody wants it.
//!
//! Invariants: it ends only if the target fails, or what was asked for cannot be; whoever listens is told of every gap.
//!
//! Not here: how the changes of one keyspace are copied (archive).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_client::latest::admin::Keyspace;
use kv_client::{Client, Timestamp};
use tokio::time::sleep;

use crate::archive::{Archive, News};
use crate::error::{BackupError, Result};
use crate::keyspaces;
use crate::target::Target;

/// How often new keyspaces are looked for.
const LOOK: Duration = Duration::from_secs(30);

/// Before another try, if the cluster did not answer.
const PAUSE: Duration = Duration::from_secs(1);

/// The same if it refused.
const TROUBLE: Duration = Duration::from_secs(30);

/// What there is to tell.
#[derive(Debug)]
pub enum Told<'a> {
    /// All that was committed by then is there, of all keyspaces.
    Reached(Timestamp),
    /// A keyspace is archived from a moment on: later ones can be restored once there is a backup of after it.
    Begins(&'a str, Timestamp),
    /// A keyspace was deleted.
    Gone(&'a str),
    /// Something is not archived now, for this reason, and tried again; the rest goes on.
    Trouble(&'a BackupError),
}

/// Up to where each keyspace was copied; 0 before its begin.
type Reached = RefCell<BTreeMap<u32, Timestamp>>;

/// Copies changes of these keyspaces, or of all that have retention, every so often and for ever.
///
/// # Errors
/// If the target fails, or a keyspace that is named is not there or keeps no history.
pub fn archive<'a>(
    client: &'a Client,
    target: &'a Target,
    only: &'a [String],
    interval: Duration,
    told: &'a dyn Fn(Told<'_>),
) -> LocalBoxFuture<'a, Result<()>> {
    // Compiled here once, and not again by whoever awaits it.
    Box::pin(run(client, target, only, interval, told))
}

async fn run(
    client: &Client,
    target: &Target,
    only: &[String],
    interval: Duration,
    told: &dyn Fn(Told<'_>),
) -> Result<()> {
    let reached = Reached::default();
    let mut following = FuturesUnordered::new();
    loop {
        let known = reached.borrow().len();
        match choose(client, only).await {
            Ok(keyspaces) => {
                for keyspace in keyspaces {
                    if let Entry::Vacant(new) = reached.borrow_mut().entry(keyspace.keyspace_id) {
                        new.insert(Timestamp(0));
                        following.push(follow(client, target, keyspace, interval, (&reached, told)));
                    }
                }
            }
            Err(error @ BackupError::Cluster { .. }) if known > 0 => told(Told::Trouble(&error)),
            Err(error) => return Err(error),
        }
        let looking = sleep(LOOK);
        tokio::pin!(looking);
        loop {
            tokio::select! {
                Some(ended) = following.next() => ended?,
                () = &mut looking => break,
            }
        }
    }
}

async fn choose(client: &Client, only: &[String]) -> Result<Vec<Keyspace>> {
    let mut chosen = keyspaces::serving(client).await?;
    let tenants = keyspaces::tenants_of(client, &chosen).await?;
    keyspaces::choose(&mut chosen, &tenants, only)?;
    chosen.retain(|keyspace| !only.is_empty() || keyspace.retention_seconds > 0);
    let advice = |name: &str| format!("kvctl keyspace update {name} --retention 1h has the cluster keep one");
    if let Some(keyspace) = chosen.iter().find(|keyspace| keyspace.retention_seconds == 0) {
        let why = format!("keyspace {} has no retention", keyspace.name);
        return Err(BackupError::refused(why, advice(&keyspace.name)));
    }
    if chosen.is_empty() {
        return Err(BackupError::refused("no keyspace has retention", advice("NAME")));
    }
    Ok(chosen)
}

/// Until the keyspace is gone, or the target fails.
async fn follow(
    client: &Client,
    target: &Target,
    Keyspace { name, keyspace_id, .. }: Keyspace,
    interval: Duration,
    (reached, told): (&Reached, &dyn Fn(Told<'_>)),
) -> Result<()> {
    let cluster = client.cluster_id().unwrap_or_default();
    let archive = Archive::new(target, client.keyspace(&name), (cluster, keyspace_id));
    let news = |news| match news {
        News::Reached(at) => {
            reached.borrow_mut().insert(keyspace_id, at);
            let oldest = reached.borrow().values().min().copied().unwrap_or_default();
            if oldest.0 > 0 {
                told(Told::Reached(oldest));
            }
        }
        News::Gap(at) => told(Told::Begins(&name, at)),
    };
    loop {
        match archive.follow(interval, news).await {
            Err(BackupError::Cluster { error, .. }) if error.service().is_none() => sleep(PAUSE).await,
            Err(BackupError::Cluster { error, .. })
                if error.service().is_some_and(|error| error.reason() == "KEYSPACE_NOT_FOUND") =>
            {
                told(Told::Gone(&name));
                reached.borrow_mut().remove(&keyspace_id);
                return Ok(());
            }
            // The others go on.
            Err(error @ (BackupError::Cluster { .. } | BackupError::Refused { .. })) => {
                told(Told::Trouble(&error));
                sleep(TROUBLE).await;
            }
            ended => return ended,
        }
    }
}
