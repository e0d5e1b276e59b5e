//! Those who watch keys of a load while faults happen, and note all that they are told.
//!
//! Most go through kv-client. Some of them leave now and then, and go on from their last position at another node. One is a plain gRPC client that does
//! as docs/clients.md says, sleeps every few seconds and has small windows, so that its node has to leave it behind.
//!
//! Invariants: what is told is noted in the order in which it came, and nothing else is; bounded in watchers.
//!
//! Not here: the judgement (kv-checkers, feed_complete).

mod slow;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use kv_checkers::feed_complete;
use kv_checkers::history::{Change, Feed, History, News, Watched};
use kv_client::{Error, Event, WatchPosition};
use kv_tier::limit;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use self::slow::Plain;
use crate::clients::language::Language;
use crate::clients::secured::load_client;
use crate::recorder::Recorder;

/// From the end of the load until all watchers have been told of everything.
const TOLD_WITHIN: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(200);
/// Before a watch that failed is begun again.
const PAUSE: Duration = Duration::from_millis(100);

/// What one watcher is of, and after how long it goes on at another node.
#[derive(Clone, Debug)]
pub struct Post {
    /// The keyspace.
    pub keyspace: &'static str,
    /// Its keys.
    pub of: Watched,
    /// How it watches.
    pub habit: Habit,
}

/// How somebody watches.
#[derive(Clone, Debug)]
pub enum Habit {
    /// By one watch, for as long as that goes on.
    Stays,
    /// Leaves after so long, and goes on at the next node.
    Moves(Duration),
    /// Without kv-client, and sleeps most of the time.
    Sleeps,
    /// By one watch of another language's client.
    In(Arc<Language>),
}

/// Watchers at work.
#[derive(Debug)]
pub struct Watchers {
    feeds: Arc<Mutex<Vec<Feed>>>,
    ending: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

/// Where one watcher notes what it is told.
#[derive(Clone, Debug)]
struct Notes {
    number: usize,
    feeds: Arc<Mutex<Vec<Feed>>>,
    recorder: Arc<Recorder>,
}

impl Notes {
    fn enter(&self, news: News) {
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(feed) = feeds.get_mut(self.number) {
            feed.news.push(news);
        }
    }

    /// A watch has begun that goes on after no other.
    fn began(&self) {
        self.enter(News::Began { at: self.recorder.now() });
    }
}

impl Watchers {
    /// Begins; each at another node.
    #[must_use]
    pub fn start(posts: Vec<Post>, endpoints: &[String], recorder: &Arc<Recorder>) -> Self {
        let feed = |post: &Post| Feed { process: recorder.process(), of: post.of.clone(), news: Vec::new() };
        let feeds = Arc::new(Mutex::new(posts.iter().map(feed).collect::<Vec<_>>()));
        let (ending, mut tasks) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for (number, post) in posts.into_iter().enumerate() {
            let notes = Notes { number, feeds: Arc::clone(&feeds), recorder: Arc::clone(recorder) };
            let mut endpoints = endpoints.to_vec();
            let first = number % endpoints.len().max(1);
            endpoints.rotate_left(first);
            match &post.habit {
                Habit::In(language) => tasks.spawn(watch_in(Arc::clone(language), post, notes)),
                Habit::Sleeps => tasks.spawn(Plain::new(post, notes, Arc::clone(&ending)).run(endpoints)),
                Habit::Stays | Habit::Moves(_) => tasks.spawn(Watcher { post, notes, position: None }.run(endpoints)),
            };
        }
        Self { feeds, ending, tasks }
    }

    /// Waits until they have been told of all that is in the history, or should have been, and enters what they were told.
    pub async fn finish(mut self, history: &mut History) -> Result<()> {
        self.ending.store(true, Ordering::Relaxed);
        let until = Instant::now() + limit(TOLD_WITHIN);
        loop {
            history.feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let (_, missing) = feed_complete::check(history);
            if missing.is_empty() || Instant::now() >= until {
                break;
            }
            sleep(LOOK).await;
        }
        self.tasks.abort_all();
        while let Some(ended) = self.tasks.join_next().await {
            ensure!(!ended.is_err_and(|error| error.is_panic()), "a watcher panicked");
        }
        Ok(())
    }
}

/// Begins anew only where nobody knows what came after its position: all else is the client's own business.
async fn watch_in(language: Arc<Language>, post: Post, notes: Notes) {
    loop {
        let Ok(watch) = language.watch(post.keyspace, &post.of).await else {
            sleep(PAUSE).await;
            continue;
        };
        notes.began();
        loop {
            let news = language.next(&watch).await;
            let has_ended = !matches!(news, News::Commit { .. });
            notes.enter(news);
            if has_ended {
                break;
            }
        }
    }
}

/// One that goes through kv-client.
struct Watcher {
    post: Post,
    notes: Notes,
    /// Where its last watch had come to.
    position: Option<WatchPosition>,
}

impl Watcher {
    async fn run(mut self, mut endpoints: Vec<String>) {
        loop {
            match self.watch(&endpoints).await {
                Ok(()) => {}
                Err(error) if error.is_position_collected() => {
                    self.position = None;
                    self.notes.enter(News::Collected);
                }
                // No node could be asked in time: that is no fault, unless it stays so.
                Err(Error::DeadlineExceeded { .. }) => {}
                Err(error) => {
                    self.notes.enter(News::Failed { reason: error.to_string() });
                    sleep(PAUSE).await;
                }
            }
            endpoints.rotate_left(1);
        }
    }

    /// Until it is time to leave, or the watch ends.
    async fn watch(&mut self, endpoints: &[String]) -> Result<(), Error> {
        // One that knows no node yet asks the first of these.
        let client = load_client(endpoints).build_lazy()?;
        let watch = client.keyspace(self.post.keyspace).watch();
        let watch = match &self.post.of {
            Watched::Key(key) => watch.key(key),
            Watched::Prefix(prefix) => watch.prefix(prefix),
        };
        let mut changes = match self.position.clone() {
            Some(position) => watch.after(position).await?,
            None => {
                let changes = watch.await?;
                self.notes.began();
                changes
            }
        };
        let leaves = match self.post.habit {
            Habit::Moves(after) => Some(Instant::now() + after),
            Habit::Stays | Habit::Sleeps | Habit::In(_) => None,
        };
        loop {
            let next = match leaves {
                None => Ok(changes.try_next().await),
                Some(until) => timeout_at(until, changes.try_next()).await,
            };
            self.position = Some(changes.position());
            let Ok(next) = next else { return Ok(()) };
            let Some(commit) = next? else { return Ok(()) };
            self.notes.enter(News::Commit { changes: commit.events.into_iter().map(change).collect() });
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn change(event: Event) -> Change {
    match event {
        Event::Put(entry) => {
            Change { key: text(&entry.key), value: Some(text(&entry.value)), version: entry.version.0 }
        }
        Event::Deleted { key, version } => Change { key: text(&key), value: None, version: version.0 },
    }
}
