//! Those who watch keys while clients write them, and note all that they are told. Now and then one leaves, and goes on from its last position.
//!
//! Invariants: what they do is drawn from a source of their own, so that nobody else's draws change.
//!
//! Not here: the judgement (kv-checkers, feed_complete).

use std::time::Duration;

use futures::TryStreamExt as _;
use kv_checkers::history::{Change, News, Watched};
use kv_client::{Client, Error, Event, WatchPosition};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};

use crate::clients::connect;
use crate::world::World;

/// How often a watcher that is told nothing looks up.
const STILL: Duration = Duration::from_millis(50);

/// Their processes are numbered from here on.
const FIRST: usize = 2_000;

struct Watcher {
    world: World,
    client: Client,
    of: Watched,
    /// What it is told.
    feed: usize,
    rng: StdRng,
    /// Where its last watch had come to.
    position: Option<WatchPosition>,
}

/// One watcher, until the run is over.
pub(crate) async fn run(world: World, number: usize) -> turmoil::Result {
    let mut rng = StdRng::seed_from_u64(world.plan.seed ^ (0xfeed_0000 + number as u64));
    // All keys, or those that clients compete for, or one of these.
    let of = match rng.random_range(0..3) {
        0 => Watched::Prefix(String::new()),
        1 => Watched::Prefix("k".to_owned()),
        _ => Watched::Key("k0".to_owned()),
    };
    let feed = world.state.lock().history.feed((FIRST + number) as u64, of.clone());
    let mut watcher = Watcher { client: connect(&world)?, world, of, feed, rng, position: None };
    // What is watched has to be there.
    while !watcher.world.state.lock().begun {
        sleep(STILL).await;
    }
    while !watcher.world.state.lock().over {
        match watcher.watch().await {
            Ok(()) => {}
            Err(error) if error.is_position_collected() => {
                watcher.position = None;
                watcher.note(News::Collected);
            }
            // No node could be asked in time: that is no fault, unless it stays so.
            Err(Error::DeadlineExceeded { .. }) => {}
            Err(error) => {
                watcher.note(News::Failed { reason: error.to_string() });
                sleep(STILL).await;
            }
        }
    }
    Ok(())
}

impl Watcher {
    fn note(&self, news: News) {
        self.world.state.lock().history.news(self.feed, news);
    }

    /// Until it leaves, the watch ends, or the run is over.
    async fn watch(&mut self) -> Result<(), Error> {
        let watch = match &self.of {
            Watched::Key(key) => self.client.watch().key(key),
            Watched::Prefix(prefix) => self.client.watch().prefix(prefix),
        };
        let mut changes = match self.position.clone() {
            Some(position) => watch.after(position).await?,
            None => {
                let changes = watch.await?;
                self.world.state.lock().history.began(self.feed);
                changes
            }
        };
        // Most stay for long, some for hardly any commit.
        let stays = self.rng.random_range(0..2_000);
        for _ in 0..stays {
            let next = loop {
                match timeout(STILL, changes.try_next()).await {
                    Ok(next) => break next,
                    Err(_) if self.world.state.lock().over => return Ok(()),
                    Err(_) => {}
                }
            };
            self.position = Some(changes.position());
            let Some(commit) = next? else { return Ok(()) };
            self.note(News::Commit { changes: commit.events.into_iter().map(change).collect() });
        }
        // Also of what it was told without a change.
        self.position = Some(changes.position());
        Ok(())
    }
}

/// An event as histories record it.
pub(crate) fn change(event: Event) -> Change {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match event {
        Event::Put(entry) => {
            Change { key: text(&entry.key), value: Some(text(&entry.value)), version: entry.version.0 }
        }
        Event::Deleted { key, version } => Change { key: text(&key), value: None, version: version.0 },
    }
}
