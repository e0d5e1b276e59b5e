//! The watchers of a storm or a soak, which record every event that they receive.
//!
//! Most use kv-client, and some of those regularly resume at another node. One is a slow plain gRPC client, and others
//! use the clients of other languages.
//!
//! Not here: the kv-client watcher (`kv_workloads::watcher`); the checker (`kv_checkers::feed_complete`).

mod slow;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::feed_complete;
use kv_checkers::history::{History, WatchEvent, WatchTarget};
use kv_tier::limit;
use kv_workloads::recorder::Recorder;
use kv_workloads::watcher::{self, Disconnect, FeedRecorder, RETRY_BACKOFF};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::slow::SlowWatcher;
use crate::clients::language::Language;
use crate::clients::secured::load_client;

/// From the end of the load until every watcher has received all events.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The keys and the behaviour of one watcher.
#[derive(Clone, Debug)]
pub(crate) struct WatcherSpec {
    pub(crate) keyspace: &'static str,
    pub(crate) keys: WatchTarget,
    pub(crate) mode: WatcherMode,
}

/// The client that a watcher uses, and how.
#[derive(Clone, Debug)]
pub(crate) enum WatcherMode {
    /// kv-client, with one watch for as long as that lasts.
    Steady,
    /// kv-client, which resumes at the next node after this time.
    Moving(Duration),
    /// Plain gRPC, with long pauses between reads.
    Slow,
    /// The client of another language, with one watch for as long as that lasts.
    Language(Arc<Language>),
}

/// Running watchers.
#[derive(Debug)]
pub(crate) struct Watchers {
    /// Separate from the load's history, which is taken before the watchers have caught up.
    feeds: Arc<Recorder>,
    is_finishing: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Watchers {
    /// Starts the watchers, spread over the nodes.
    pub(crate) fn start(specs: Vec<WatcherSpec>, endpoints: &[String], recorder: &Recorder) -> Self {
        let feeds = Arc::new(recorder.sibling());
        let is_finishing = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        let mut endpoints = endpoints.to_vec();
        for WatcherSpec { keyspace, keys, mode } in specs {
            let feed = FeedRecorder::new(&feeds, recorder.process(), keys);
            let nodes = endpoints.clone();
            match mode {
                WatcherMode::Steady => tasks.spawn(watch(keyspace, feed, Disconnect::Never, nodes)),
                WatcherMode::Moving(after) => tasks.spawn(watch(keyspace, feed, Disconnect::After(after), nodes)),
                WatcherMode::Slow => tasks.spawn(SlowWatcher::new(keyspace, feed, is_finishing.clone()).run(nodes)),
                WatcherMode::Language(language) => tasks.spawn(watch_in(language, keyspace, feed)),
            };
            endpoints.rotate_left(1);
        }
        Self { feeds, is_finishing, tasks }
    }

    /// Waits until the watchers have received every change in the history or their time is up, and adds their feeds.
    pub(crate) async fn finish(mut self, history: &mut History) -> Result<()> {
        self.is_finishing.store(true, Ordering::Relaxed);
        let deadline = Instant::now() + limit(DELIVERY_TIMEOUT);
        loop {
            history.feeds = self.feeds.with(|recorded| recorded.feeds.clone());
            let (_, missing) = feed_complete::check(history);
            if missing.is_empty() || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.tasks.abort_all();
        while let Some(ended) = self.tasks.join_next().await {
            ensure!(!ended.is_err_and(|error| error.is_panic()), "a watcher panicked");
        }
        Ok(())
    }
}

/// Each watch has a new client. That knows no routes yet, so it goes to the first endpoint, which changes each time.
async fn watch(keyspace: &'static str, feed: FeedRecorder, disconnect: Disconnect, mut endpoints: Vec<String>) {
    let connect = move || {
        let client = load_client(&endpoints).build_lazy();
        endpoints.rotate_left(1);
        Ok(client?.keyspace(keyspace))
    };
    watcher::run(feed, disconnect, connect).await;
}

/// Starts a new watch only after the previous one has ended. Resuming after a fault is the client's job.
async fn watch_in(language: Arc<Language>, keyspace: &'static str, feed: FeedRecorder) {
    loop {
        let Ok(watch) = language.watch(keyspace, feed.keys()).await else {
            sleep(RETRY_BACKOFF).await;
            continue;
        };
        feed.started();
        loop {
            let event = language.next(&watch).await;
            let has_ended = !matches!(event, WatchEvent::Commit { .. });
            feed.add(event);
            if has_ended {
                break;
            }
        }
    }
}
