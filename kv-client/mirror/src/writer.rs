//! The single writer of a standby keyspace. Each batch also rewrites the replication state, on condition that the
//! state's version is the one this writer last wrote. That version thus acts as a fencing token.
//!
//! Invariants:
//! - only one replicating process writes at a time, and one that has been replaced can write nothing more;
//! - the data and the replication state change atomically.
//!
//! Not here: choosing what to write (`follower`, `compare`).

use std::pin::pin;
use std::time::Duration;

use kv_client::{Batch, BatchResult, Keyspace, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{ErrorContext as _, MirrorError, Result};
use crate::pieces::{Expiry, Piece, Put, Write};
use crate::state::{KEY, NO_OWNER, State};

/// The timeout of one batch, including any leader elections.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The owner rewrites the state at least this often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// Another process takes over when the owner has not written for this long.
const OWNER_TIMEOUT: Duration = Duration::from_secs(12);

/// How often a waiting process checks whether the owner is still writing.
const OWNER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Writes to a standby keyspace until another process takes over.
#[derive(Debug)]
pub(crate) struct FencedWriter {
    keyspace: Keyspace,
    pub(crate) state: State,
    version: Timestamp,
}

/// Reads the replication state of a standby keyspace, with its version.
pub(crate) async fn read(keyspace: &Keyspace) -> Result<Option<(State, Timestamp)>> {
    let entry =
        keyspace.get(KEY).await.doing(|| format!("read the replication state of keyspace {}", keyspace.name()))?;
    let Some(entry) = entry else { return Ok(None) };
    let state = State::from_bytes(&entry.value).ok_or_else(|| {
        let why = format!("the replication state of keyspace {} has an unknown format", keyspace.name());
        MirrorError::refused(why, "try a newer kvctl")
    })?;
    Ok(Some((state, entry.version)))
}

impl FencedWriter {
    /// Waits until no other process is writing, then takes over as `owner`. Calls `waiting` once if it has to wait.
    /// Returns `None` if the keyspace has no replication state yet.
    pub(crate) async fn acquire(keyspace: &Keyspace, owner: u64, waiting: impl Fn()) -> Result<Option<Self>> {
        let mut seen = None;
        loop {
            let Some((state, version)) = read(keyspace).await? else { return Ok(None) };
            let (since, is_new) = match seen {
                Some((last, since)) if last == version => (since, false),
                _ => (Instant::now(), seen.is_none()),
            };
            seen = Some((version, since));
            if [owner, NO_OWNER].contains(&state.owner) || since.elapsed() >= OWNER_TIMEOUT {
                return Self::claim(keyspace, (state, version), owner).await.map(Some);
            }
            if is_new {
                waiting();
            }
            sleep(OWNER_POLL_INTERVAL).await;
        }
    }

    /// Takes over as `owner` immediately, fencing off the current owner.
    pub(crate) async fn take(keyspace: &Keyspace, owner: u64) -> Result<Option<Self>> {
        loop {
            let Some(known) = read(keyspace).await? else { return Ok(None) };
            match Self::claim(keyspace, known, owner).await {
                Err(MirrorError::Overtaken(_)) => {}
                taken => return taken.map(Some),
            }
        }
    }

    /// Releases the keyspace to the next process, if `owner` still owns it.
    pub(crate) async fn resign(keyspace: &Keyspace, owner: u64) -> Result<()> {
        // The owner's last batch may still be in flight and be applied first.
        while let Some(known) = read(keyspace).await?.filter(|(state, _)| state.owner == owner) {
            match Self::claim(keyspace, known, NO_OWNER).await {
                Err(MirrorError::Overtaken(_)) => {}
                ended => return ended.map(drop),
            }
        }
        Ok(())
    }

    async fn claim(keyspace: &Keyspace, (state, version): (State, Timestamp), owner: u64) -> Result<Self> {
        let mut writer = Self { keyspace: keyspace.clone(), state: State { owner, ..state }, version };
        writer.heartbeat().await?;
        Ok(writer)
    }

    /// Writes the initial state of a keyspace that has none.
    pub(crate) async fn begin(keyspace: &Keyspace, state: State) -> Result<Self> {
        let mut writer = Self { keyspace: keyspace.clone(), state: state.clone(), version: Timestamp(0) };
        writer.write(Vec::new(), state).await?;
        Ok(writer)
    }

    /// Rewrites the state to show that this process is alive.
    pub(crate) async fn heartbeat(&mut self) -> Result<()> {
        self.write(Vec::new(), self.state.clone()).await
    }

    /// Awaits a future, sending heartbeats in the meantime.
    pub(crate) async fn with_heartbeats<T>(&mut self, waiting: impl Future<Output = T>) -> Result<T> {
        let mut waiting = pin!(waiting);
        loop {
            match timeout(HEARTBEAT_INTERVAL, &mut waiting).await {
                Ok(done) => return Ok(done),
                Err(_) => self.heartbeat().await?,
            }
        }
    }

    /// Writes the pieces in order, each with the state that `state_after` returns for it.
    pub(crate) async fn write_all(
        &mut self,
        pieces: Vec<Piece>,
        state_after: impl Fn(&State, &Piece) -> State,
    ) -> Result<()> {
        for piece in pieces {
            let state = state_after(&self.state, &piece);
            self.write(piece.writes, state).await?;
        }
        Ok(())
    }

    /// Atomically applies the writes and the new state. They must fit into one batch.
    pub(crate) async fn write(&mut self, writes: Vec<Write>, state: State) -> Result<()> {
        let batch = writes.into_iter().fold(self.keyspace.batch(), add).put(KEY, state.to_bytes());
        let is_first = self.version == Timestamp(0);
        let batch = if is_first { batch.require_absent(KEY) } else { batch.require_version(KEY, self.version) };
        let written =
            batch.timeout(WRITE_TIMEOUT).await.doing(|| format!("write to keyspace {}", self.keyspace.name()));
        if let Err(error) = &written
            && error.is_refused()
        {
            // A switchover has replaced the link, or the node has not learned of this writer's link yet.
            return Err(MirrorError::NotYet(error.to_string()));
        }
        let BatchResult::Applied { version, .. } = written? else {
            return Err(MirrorError::Overtaken(self.keyspace.name().to_owned()));
        };
        self.state = state;
        self.version = version;
        Ok(())
    }
}

fn add(batch: Batch, Write { key, put }: Write) -> Batch {
    let Some(Put { value, expiry }) = put else { return batch.delete(key) };
    match expiry {
        None => batch.put(key, value),
        Some(Expiry::At(time)) => batch.put_expiring(key, value, time),
        Some(Expiry::After(at)) => match at.saturating_duration_since(Instant::now()) {
            Duration::ZERO => batch.delete(key),
            left => batch.put_for(key, value, left),
        },
    }
}
