//! Those who take turns with exclusive locks while faults happen, and write what the locks guard.
//!
//! Some stand still with their whole process while they hold a lock, for longer than it waits for them: they do not know that they have lost it
//! when they write.
//!
//! Invariants: bounded in holders and pace; each turn and each write under it is recorded.
//!
//! Not here: the judgement (kv-checkers, fenced).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_checkers::history::{Call, Outcome, Turn};
use kv_client::{BatchResult, Client, Lock};
use tokio::runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::clients::caller::failed;
use crate::clients::language::Language;
use crate::clients::secured::load_client;
use crate::recorder::Recorder;

/// What the second one guards lies in several shards.
const LOCKS: usize = 2;
/// Of each lock, beside one that stands still.
const HOLDERS: usize = 3;
/// For a lock to be free.
const PATIENCE: Duration = Duration::from_secs(5);
/// A holder of whom nothing is heard for so long has lost its lock.
const LEASE: Duration = Duration::from_secs(2);
const STANDSTILL: Duration = Duration::from_secs(3);
/// Under one lock.
const WRITES: usize = 3;
/// Written together.
const KEYS: usize = 3;
const BETWEEN_WRITES: Duration = Duration::from_millis(30);
const BETWEEN_TURNS: Duration = Duration::from_millis(200);

/// How all keys begin that lie in one shard with the lock that guards them, in the default keyspace of a workload.
pub const GUARDED: &str = "d/{lock ";

/// Holders at work.
#[derive(Debug)]
pub struct Holders {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<Result<()>>,
}

/// How those begin that one lock guards.
#[must_use]
pub fn guarded(lock: usize) -> String {
    format!("{GUARDED}{lock}}}/")
}

impl Holders {
    /// Begins.
    #[must_use]
    pub fn start(client: &Client, endpoints: &[String], recorder: &Arc<Recorder>) -> Self {
        let (stop, mut tasks) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for lock in 0..LOCKS {
            for _ in 0..HOLDERS {
                let holder = Holder::new(client.clone(), lock, recorder);
                let stop = Arc::clone(&stop);
                tasks.spawn(async move {
                    holder.run(&stop).await;
                    Ok(())
                });
            }
            let (endpoints, recorder, stop) = (endpoints.to_vec(), Arc::clone(recorder), Arc::clone(&stop));
            tasks.spawn_blocking(move || stand_still(endpoints, lock, &recorder, &stop));
        }
        Self { stop, tasks }
    }

    /// One more for each lock, who goes through the client of another language.
    pub fn add(&mut self, language: &Arc<Language>, recorder: &Arc<Recorder>) {
        for lock in 0..LOCKS {
            let (language, recorder, stop) = (Arc::clone(language), Arc::clone(recorder), Arc::clone(&self.stop));
            self.tasks.spawn(async move {
                let process = recorder.process();
                while !stop.load(Ordering::Relaxed) {
                    if let Some(turn) = turn_in(&language, lock, process, &recorder).await {
                        recorder.with(|history| history.turns.push(turn));
                    }
                    sleep(BETWEEN_TURNS).await;
                }
                Ok(())
            });
        }
    }

    /// Ends their turns.
    pub async fn stop(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("the holder of a lock panicked")??;
        }
        Ok(())
    }
}

impl Drop for Holders {
    fn drop(&mut self) {
        // Those that stand still have threads, which a runtime waits for.
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// A holder with a client and a thread of its own: nothing of it goes on while that sleeps, as if its process was stopped.
fn stand_still(endpoints: Vec<String>, lock: usize, recorder: &Arc<Recorder>, stop: &AtomicBool) -> Result<()> {
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = load_client(&endpoints).build_lazy()?;
        Holder { stands_still: true, ..Holder::new(client, lock, recorder) }.run(stop).await;
        Ok(())
    })
}

/// None if it did not get the lock.
async fn turn_in(language: &Language, lock: usize, process: u64, recorder: &Recorder) -> Option<Turn> {
    let (name, invoke) = (format!("lock {lock}"), recorder.now());
    let (guard, token) = language.lock(&name, LEASE, PATIENCE).await?;
    let (held, writes) = (recorder.now(), entries(lock, &token.to_string()));
    let outcome = language.write_guarded(&guard, &writes).await;
    recorder.enter(process, None, held, Call::WriteMany { entries: writes.clone() }, outcome);
    language.release(&guard).await;
    Some(Turn { process, lock: name, invoke, held, token, writes })
}

fn entries(lock: usize, value: &str) -> Vec<(String, String)> {
    let elsewhere = (lock > 0).then(|| format!("d/lock {lock}/elsewhere"));
    let keys = (0..KEYS).map(|key| format!("{}{key}", guarded(lock)));
    keys.chain(elsewhere).map(|key| (key, value.to_owned())).collect()
}

struct Holder {
    client: Client,
    lock: usize,
    recorder: Arc<Recorder>,
    process: u64,
    stands_still: bool,
}

impl Holder {
    fn new(client: Client, lock: usize, recorder: &Arc<Recorder>) -> Self {
        let (process, recorder) = (recorder.process(), Arc::clone(recorder));
        Self { client, lock, recorder, process, stands_still: false }
    }

    async fn run(self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            if let Some(turn) = self.turn().await {
                self.recorder.with(|history| history.turns.push(turn));
            }
            sleep(if self.stands_still { STANDSTILL } else { BETWEEN_TURNS }).await;
        }
    }

    /// None if it did not get the lock.
    async fn turn(&self) -> Option<Turn> {
        let (name, invoke) = (format!("lock {}", self.lock), self.recorder.now());
        let request = self.client.lock(&name).owner(format!("process {}", self.process)).ttl(LEASE);
        let lock = request.within(PATIENCE).await.ok()??;
        let (held, token) = (self.recorder.now(), lock.token().0);
        if self.stands_still {
            std::thread::sleep(STANDSTILL);
        }
        let mut writes = Vec::new();
        for number in 0..WRITES {
            let entries = entries(self.lock, &format!("{token}/{number}"));
            writes.extend(entries.iter().cloned());
            if let Outcome::NotApplied { .. } = self.write(&lock, entries).await {
                break;
            }
            sleep(BETWEEN_WRITES).await;
        }
        // If nobody can be told, it expires.
        let _ = lock.release().await;
        Some(Turn { process: self.process, lock: name, invoke, held, token, writes })
    }

    async fn write(&self, lock: &Lock, entries: Vec<(String, String)>) -> Outcome {
        let invoke = self.recorder.now();
        let batch = entries.iter().fold(lock.guard(self.client.batch()), |batch, (key, value)| batch.put(key, value));
        let outcome = match batch.await {
            Ok(BatchResult::Applied { version, .. }) => Outcome::Written { version: version.0 },
            Ok(BatchResult::Refused { .. }) => Outcome::NotApplied { reason: "the lock was lost".to_owned() },
            Err(error) => failed(&error),
        };
        self.recorder.enter(self.process, None, invoke, Call::WriteMany { entries }, outcome.clone());
        outcome
    }
}
