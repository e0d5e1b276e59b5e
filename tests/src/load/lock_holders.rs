//! The lock holders of a storm, which take turns with exclusive locks and write the keys that the locks guard.
//!
//! One holder of each lock stops its whole thread for longer than its lease, as a paused process would. It then writes
//! without knowing that it has lost the lock.
//!
//! Not here: a turn through kv-client (`kv_workloads::registry::locks`); the checker (`kv_checkers::fenced`).

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kv_checkers::history::{Call, LockAcquisition};
use kv_client::Keyspace;
use kv_workloads::context::Context;
use kv_workloads::registry::locks::{Holder, Release, Settings, TTL};
use tokio::runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::clients::language::Language;
use crate::clients::secured::load_client;

/// The keys that the second lock guards are in several shards.
const LOCKS: usize = 2;
/// The ordinary holders of each lock.
const HOLDERS: usize = 3;
const SETTINGS: Settings =
    Settings { wait_max: Duration::from_secs(5), writes: 3, write_interval: Duration::from_millis(30) };
/// The guarded keys in the lock's own shard.
const KEYS: usize = 3;
const TURN_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than [`TTL`].
const STALL: Duration = Duration::from_secs(3);

/// The prefix of all guarded keys that share a shard with their lock, in the default keyspace.
pub(crate) const GUARDED: &str = "d/{lock ";

/// The prefix of the keys that this lock guards in its own shard.
pub(crate) fn guarded(lock: usize) -> String {
    format!("{GUARDED}{lock}}}/")
}

fn guarded_keys(lock: usize) -> Vec<String> {
    let elsewhere = (lock > 0).then(|| format!("d/lock {lock}/elsewhere"));
    (0..KEYS).map(|key| format!("{}{key}", guarded(lock))).chain(elsewhere).collect()
}

fn name(lock: usize) -> String {
    format!("lock {lock}")
}

/// Starts the holders, with one more for each lock and language. They record in the run's main history.
pub(super) fn spawn(
    tasks: &mut JoinSet<Result<()>>,
    context: &Context,
    keyspace: &Keyspace,
    languages: &[Arc<Language>],
) {
    for lock in 0..LOCKS {
        for _ in 0..HOLDERS {
            tasks.spawn(take_turns(context.clone(), keyspace.clone(), lock, None));
        }
        for language in languages {
            tasks.spawn(take_turns_in(context.clone(), Arc::clone(language), lock));
        }
        let context = context.clone();
        tasks.spawn_blocking(move || take_stalled_turns(context, lock));
    }
}

/// Has a client and a runtime of its own, so that its lease is not renewed while its thread sleeps.
fn take_stalled_turns(context: Context, lock: usize) -> Result<()> {
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let keyspace = load_client(&context.addresses()).build_lazy()?.keyspace("default");
        take_turns(context, keyspace, lock, Some(STALL)).await
    })
}

/// With `stall`, blocks the thread for that long after each acquisition.
async fn take_turns(context: Context, keyspace: Keyspace, lock: usize, stall: Option<Duration>) -> Result<()> {
    let recorder = context.main_recorder();
    let name = name(lock);
    let holder = Holder { keyspace: &keyspace, recorder, process: recorder.process(), lock: &name, settings: SETTINGS };
    while context.proceed().await {
        if let Some(acquired) = holder.acquire().await {
            if let Some(stall) = stall {
                std::thread::sleep(stall);
            }
            acquired.write(&guarded_keys(lock), Release::AtEnd).await;
        }
        sleep(stall.unwrap_or(TURN_INTERVAL)).await;
    }
    Ok(())
}

/// Takes turns of one write each through the client of another language.
async fn take_turns_in(context: Context, language: Arc<Language>, lock: usize) -> Result<()> {
    let recorder = context.main_recorder();
    let process = recorder.process();
    while context.proceed().await {
        let invoke = recorder.now();
        if let Some((handle, token)) = language.lock(&name(lock), TTL, SETTINGS.wait_max).await {
            let held = recorder.now();
            let writes: Vec<_> = guarded_keys(lock).into_iter().map(|key| (key, token.to_string())).collect();
            let call = Call::WriteMany { entries: writes.clone() };
            recorder.record(process, &call, language.write_guarded(&handle, &writes)).await;
            language.release(&handle).await;
            let turn = LockAcquisition { process, lock: name(lock), invoke, held, token, writes };
            recorder.with(|history| history.turns.push(turn));
        }
        sleep(TURN_INTERVAL).await;
    }
    Ok(())
}
