//! A watcher that records every event that it receives through kv-client, and may disconnect and resume.
//!
//! Invariants: events are recorded in the order of their arrival. A watcher starts without a position only at first,
//! and after its position was compacted.
//!
//! Not here: the checker (`kv_checkers::feed_complete`); watchers that do not use kv-client (kv-tests).

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kv_checkers::history::{Feed, WatchEvent, WatchTarget};
use kv_client::{Error, Keyspace, WatchPosition};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::calls::change;
use crate::recorder::Recorder;

/// The pause before a failed watch is started again.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Exclusive bound of the commits after which [`Disconnect::AfterRandomCommits`] disconnects.
const COMMITS_MAX: u64 = 2_000;

/// Records the events of one watcher in a history.
#[derive(Debug)]
pub struct FeedRecorder {
    recorder: Arc<Recorder>,
    index: usize,
    keys: WatchTarget,
}

impl FeedRecorder {
    /// Adds an empty feed of these keys to the history.
    #[must_use]
    pub fn new(recorder: &Arc<Recorder>, process: u64, keys: WatchTarget) -> Self {
        let index = recorder.with(|history| {
            history.feeds.push(Feed { process, of: keys.clone(), news: Vec::new() });
            history.feeds.len() - 1
        });
        Self { recorder: Arc::clone(recorder), index, keys }
    }

    /// The watched keys.
    #[must_use]
    pub fn keys(&self) -> &WatchTarget {
        &self.keys
    }

    /// Records an event.
    pub fn add(&self, event: WatchEvent) {
        self.recorder.with(|history| history.feeds.get_mut(self.index).map(|feed| feed.news.push(event)));
    }

    /// Records that a watch has started without a position to resume from.
    pub fn started(&self) {
        self.add(WatchEvent::Began { at: self.recorder.now() });
    }
}

/// When a watcher ends a healthy watch, to resume it from its position.
#[derive(Debug)]
pub enum Disconnect {
    /// It keeps each watch until the watch ends.
    Never,
    /// After this time.
    After(Duration),
    /// After a random number of commits.
    AfterRandomCommits(Box<StdRng>),
}

/// Watches until the future is dropped. `connect` supplies the client of each watch.
pub async fn run(
    feed: FeedRecorder,
    mut disconnect: Disconnect,
    mut connect: impl FnMut() -> kv_client::Result<Keyspace>,
) {
    let mut position = None;
    loop {
        let ended = match connect() {
            Ok(keyspace) => watch(&keyspace, &feed, &mut disconnect, &mut position).await,
            Err(error) => Err(error),
        };
        match ended {
            // No node was reachable in time. If that lasts, the checker reports the missing events.
            Ok(()) | Err(Error::DeadlineExceeded { .. }) => {}
            Err(error) if error.is_position_collected() => {
                position = None;
                feed.add(WatchEvent::Collected);
            }
            Err(error) => {
                feed.add(WatchEvent::Failed { reason: error.to_string() });
                sleep(RETRY_BACKOFF).await;
            }
        }
    }
}

/// Runs one watch from `position`, and leaves its last position there.
async fn watch(
    keyspace: &Keyspace,
    feed: &FeedRecorder,
    disconnect: &mut Disconnect,
    position: &mut Option<WatchPosition>,
) -> kv_client::Result<()> {
    let request = match feed.keys() {
        WatchTarget::Key(key) => keyspace.watch().key(key),
        WatchTarget::Prefix(prefix) => keyspace.watch().prefix(prefix),
    };
    let mut stream = match position.clone() {
        Some(position) => request.after(position).await?,
        None => {
            let stream = request.await?;
            feed.started();
            stream
        }
    };
    let (duration, commits) = match disconnect {
        Disconnect::Never => (Duration::MAX, u64::MAX),
        Disconnect::After(duration) => (*duration, u64::MAX),
        Disconnect::AfterRandomCommits(rng) => (Duration::MAX, rng.random_range(0..COMMITS_MAX)),
    };
    let receive = async {
        for _ in 0..commits {
            let Some(commit) = stream.try_next().await? else { break };
            feed.add(WatchEvent::Commit { changes: commit.events.into_iter().map(change).collect() });
        }
        Ok(())
    };
    let ended = timeout(duration, receive).await.unwrap_or(Ok(()));
    *position = Some(stream.position());
    ended
}
