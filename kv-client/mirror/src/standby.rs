//! Copies that stand by, and what they become without their source: keyspaces of their own.
//!
//! Invariants: nothing is opened that is not whole, unless somebody says so.
//!
//! Not here: taking over by agreement with the source (switch).

use std::time::Duration;

use kv_client::latest::admin::{Keyspace, KeyspaceLink, LinkRole};
use kv_client::{Client, Timestamp};
use tokio::time::{Instant, sleep};

use crate::chain::{Chain, read};
use crate::error::{Doing as _, MirrorError, Result};
use crate::pair::{COPIES, keyspaces, tie};
use crate::state::{KEY, Phase, State};

/// For a cluster to do what has to be done: it may elect leaders, or have nodes that have not heard yet what others know.
const PATIENCE: Duration = Duration::from_secs(15);

/// Between two tries.
const PAUSE: Duration = Duration::from_millis(100);

/// A keyspace that follows, or did.
#[derive(Clone, Debug, PartialEq)]
pub struct Standby {
    /// Its name, in both clusters.
    pub name: String,
    /// What it is tied to, and how.
    pub link: KeyspaceLink,
    /// How far it is; None before anything came, and of one that does not follow.
    pub state: Option<State>,
}

impl Standby {
    /// Whether it follows.
    #[must_use]
    pub fn follows(&self) -> bool {
        COPIES.contains(&self.link.role())
    }

    /// Whether it shows all that the source had at a moment, and nothing later.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.phase() == Phase::Following)
    }

    /// The moment that changes have come up to, whether or not it is whole; None before anything came.
    #[must_use]
    pub fn reached(&self) -> Option<Timestamp> {
        self.state.as_ref().map(|state| state.place.reached)
    }

    /// The same as of a state that is there, if it is one of this link.
    fn with(&self, state: Option<State>) -> Self {
        Self { state: state.filter(|state| state.link == self.link.number), ..self.clone() }
    }
}

/// All keyspaces of a cluster that are tied to another one's: those that are named, or all.
///
/// # Errors
/// If one that is named is none, or the cluster does not answer.
pub async fn standbys(client: &Client, only: &[String]) -> Result<Vec<Standby>> {
    let mut found = Vec::new();
    for Keyspace { name, link, .. } in keyspaces(client).await? {
        let Some(link) = link.filter(|_| only.is_empty() || only.contains(&name)) else { continue };
        let mut standby = Standby { name, link, state: None };
        if standby.follows() {
            standby = standby.with(read(&client.keyspace(&standby.name)).await?.map(|(state, _)| state));
        }
        found.push(standby);
    }
    if let Some(name) = only.iter().find(|name| !found.iter().any(|standby| standby.name == **name)) {
        let why = format!("keyspace {name:?} is not there, or has nothing to do with another cluster");
        return Err(MirrorError::refused(why, "kvctl replicate status shows those that have"));
    }
    Ok(found)
}

/// Opens a keyspace without its source, or takes one back that was handed over; tells how far it had come. `force`: also if it is no whole copy.
///
/// # Errors
/// If it is none, or if the cluster does not answer; asked again it goes on.
pub async fn promote(client: &Client, standby: &Standby, force: bool) -> Result<Option<State>> {
    let Standby { name, link, .. } = standby;
    if !standby.follows() {
        tie(client, name, KeyspaceLink { role: LinkRole::TookOver.into(), ..link.clone() }).await?;
        return Ok(None);
    }
    // Whoever still brings changes does not any more when the last state is read.
    let chain = Chain::take(&client.keyspace(name).following(link.number), rand::random()).await?;
    let last = standby.with(chain.map(|chain| chain.state));
    if !last.is_whole() && !force {
        let why = format!("keyspace {name} is no whole copy any more");
        return Err(MirrorError::refused(why, "kvctl replicate status shows what it is; --force has it take over"));
    }
    open(client, name, link).await?;
    Ok(last.state)
}

/// Has a copy take the writes of everybody, if its link is still this one.
pub(crate) async fn open(client: &Client, name: &str, link: &KeyspaceLink) -> Result<()> {
    let link = KeyspaceLink { role: LinkRole::TookOver.into(), ..link.clone() };
    patiently(|| tie(client, name, link.clone())).await?;
    tidy_up(client, name).await.map(drop)
}

/// Deletes what said how far a keyspace was that has taken over; whether that was still there.
///
/// # Errors
/// If the cluster does not do it.
pub async fn tidy_up(client: &Client, name: &str) -> Result<bool> {
    let keyspace = client.keyspace(name);
    let left = keyspace.get(KEY).await.doing(|| format!("look into keyspace {name}"))?;
    // Anybody may have a key of that name now.
    if left.is_none_or(|entry| State::from_bytes(&entry.value).is_none()) {
        return Ok(false);
    }
    let delete = || async { keyspace.delete(KEY).await.doing(|| format!("tidy up keyspace {name}")) };
    patiently(delete).await?;
    Ok(true)
}

/// Tries for a while, as long as that may help.
pub(crate) async fn patiently<T, F: Future<Output = Result<T>>>(doing: impl Fn() -> F) -> Result<T> {
    let until = Instant::now() + PATIENCE;
    loop {
        match doing().await {
            Err(error) if error.is_passing() && Instant::now() < until => sleep(PAUSE).await,
            ended => return ended,
        }
    }
}
