//! Batches that bring a keyspace changes, one after the other, each only if the one before it is the last that was written.
//!
//! Invariants: of several processes that bring changes one at a time does, and whoever is overtaken writes nothing more; what is there and how
//! far it goes change together.
//!
//! Not here: what is brought (follower, compare).

use std::pin::pin;
use std::time::Duration;

use kv_client::{Batch, BatchResult, Keyspace, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Doing as _, MirrorError, Result};
use crate::pieces::{Ends, Piece, Put, Write};
use crate::state::{KEY, NOBODY, State};

/// For a batch, with whatever elections there are.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Whoever brings changes writes at least this often.
const BEAT: Duration = Duration::from_secs(3);

/// Who has not written for so long is given up.
const SILENCE: Duration = Duration::from_secs(12);

/// Between two looks at whether it has.
const LOOK: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(crate) struct Chain {
    keyspace: Keyspace,
    pub(crate) state: State,
    version: Timestamp,
}

/// What is there of a keyspace that follows.
pub(crate) async fn read(keyspace: &Keyspace) -> Result<Option<(State, Timestamp)>> {
    let entry = keyspace.get(KEY).await.doing(|| format!("read how far keyspace {} is", keyspace.name()))?;
    let Some(entry) = entry else { return Ok(None) };
    let state = State::from_bytes(&entry.value).ok_or_else(|| {
        let why = format!("keyspace {} does not say how far it is, in a way that is known here", keyspace.name());
        MirrorError::refused(why, "a newer kvctl may know it")
    })?;
    Ok(Some((state, entry.version)))
}

impl Chain {
    /// Waits until nobody else brings changes, and goes on as `owner`; `waiting` is told once if somebody does. None: nobody ever has.
    pub(crate) async fn await_turn(keyspace: &Keyspace, owner: u64, waiting: impl Fn()) -> Result<Option<Self>> {
        let mut seen = None;
        loop {
            let Some((state, version)) = read(keyspace).await? else { return Ok(None) };
            let (since, is_new) = match seen {
                Some((last, since)) if last == version => (since, false),
                _ => (Instant::now(), seen.is_none()),
            };
            seen = Some((version, since));
            if [owner, NOBODY].contains(&state.owner) || since.elapsed() >= SILENCE {
                return Self::go_on(keyspace, (state, version), owner).await.map(Some);
            }
            if is_new {
                waiting();
            }
            sleep(LOOK).await;
        }
    }

    /// Goes on as `owner`, whoever brings changes now.
    pub(crate) async fn take(keyspace: &Keyspace, owner: u64) -> Result<Option<Self>> {
        loop {
            let Some(known) = read(keyspace).await? else { return Ok(None) };
            match Self::go_on(keyspace, known, owner).await {
                Err(MirrorError::Overtaken(_)) => {}
                taken => return taken.map(Some),
            }
        }
    }

    /// Leaves the keyspace to whoever comes next, if it is still `owner`'s.
    pub(crate) async fn resign(keyspace: &Keyspace, owner: u64) -> Result<()> {
        // The last batch of the owner may still be on its way, and come first.
        while let Some(known) = read(keyspace).await?.filter(|(state, _)| state.owner == owner) {
            match Self::go_on(keyspace, known, NOBODY).await {
                Err(MirrorError::Overtaken(_)) => {}
                ended => return ended.map(drop),
            }
        }
        Ok(())
    }

    async fn go_on(keyspace: &Keyspace, (state, version): (State, Timestamp), owner: u64) -> Result<Self> {
        let mut chain = Self { keyspace: keyspace.clone(), state: State { owner, ..state }, version };
        chain.beat().await?;
        Ok(chain)
    }

    /// The first to bring changes.
    pub(crate) async fn begin(keyspace: &Keyspace, state: State) -> Result<Self> {
        let mut chain = Self { keyspace: keyspace.clone(), state: state.clone(), version: Timestamp(0) };
        chain.write(Vec::new(), state).await?;
        Ok(chain)
    }

    /// Says that this process goes on.
    pub(crate) async fn beat(&mut self) -> Result<()> {
        self.write(Vec::new(), self.state.clone()).await
    }

    /// Says so for as long as something else is waited for.
    pub(crate) async fn beating<T>(&mut self, waiting: impl Future<Output = T>) -> Result<T> {
        let mut waiting = pin!(waiting);
        loop {
            match timeout(BEAT, &mut waiting).await {
                Ok(done) => return Ok(done),
                Err(_) => self.beat().await?,
            }
        }
    }

    /// Writes pieces one after the other; `states` has what is there after each.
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

    /// Writes what fits into one batch.
    pub(crate) async fn write(&mut self, writes: Vec<Write>, state: State) -> Result<()> {
        let batch = writes.into_iter().fold(self.keyspace.batch(), add).put(KEY, state.to_bytes());
        let is_first = self.version == Timestamp(0);
        let batch = if is_first { batch.require_absent(KEY) } else { batch.require_version(KEY, self.version) };
        let written = batch.timeout(TIMEOUT).await.doing(|| format!("write to keyspace {}", self.keyspace.name()));
        if let Err(error) = &written
            && error.is_refused()
        {
            // A switch has replaced the link, or the node has not heard yet of the one that this is written under.
            return Err(MirrorError::NotYet(error.to_string()));
        }
        let BatchResult::Applied { version, .. } = written? else {
            return Err(MirrorError::Overtaken(self.keyspace.name().to_owned()));
        };
        (self.state, self.version) = (state, version);
        Ok(())
    }
}

fn add(batch: Batch, Write { key, put }: Write) -> Batch {
    let Some(Put { value, ends }) = put else { return batch.delete(key) };
    match ends {
        None => batch.put(key, value),
        Some(Ends::At(time)) => batch.put_expiring(key, value, time),
        Some(Ends::After(at)) => match at.saturating_duration_since(Instant::now()) {
            Duration::ZERO => batch.delete(key),
            left => batch.put_for(key, value, left),
        },
    }
}
