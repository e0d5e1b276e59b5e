//! Runs blocking commands such as BLPOP: attempt the command, wait for one of its keys to change, and retry. Blocked
//! clients are local to their node and never part of the replicated state.
//!
//! Invariants:
//! - An attempt may have consumed an element, so it is not cancelled here. The connection gives up only on a first
//!   attempt that has waited for seconds.
//! - No retry starts after the client has disconnected. A connection that cannot notice a disconnect, because it has no
//!   memory for more input, unblocks its client (`connection`).
//!
//! Not here: the order in which blocked clients are woken (`waits`).

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::OptionFuture;
use kv_proto::pb::redis::v1::{Command, Job, Wait};
use kv_resp::{Reply, error_code};
use kv_values::commands::BlockingClaim;
use kv_values::round::JobResponse;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::failure::{Failure, Result, UNANSWERED};
use crate::session::Session;

/// Longer timeouts are clamped to this, because timers do not support much more.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Clears a client's blocked state when dropped.
struct Blocked<'c>(&'c Client);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.state.lock().unblock = None;
    }
}

/// Runs a blocking command. `group` is its command group, such as `list`.
pub(crate) async fn run(session: &Session, group: &'static str, words: Vec<Bytes>) -> Result<Reply> {
    let client = &session.client;
    let waits = &session.shared.waits;
    let database = client.settings().database;
    let began = Instant::now();
    let ticket = waits.ticket();
    let JobResponse { reply: nothing, wait, .. } = session.ask(database, words.clone()).await?;
    let Some(Wait { keys, timeout_ms, retry, consumes }) = wait.map(|wait| *wait) else { return Ok(nothing) };
    let mut waiter = waits.join(ticket, database, &keys, consumes.then(|| wait_queue_name(group, &words)))?;
    let mut words = retry.map_or(words, |retry| retry.words);
    let claim = BlockingClaim::of(&words);
    let mut retry_at = after(Instant::now(), timeout_ms);
    let timeout_ms = claim.map_or(timeout_ms, |claim| claim.timeout_ms);
    let deadline = after(began, timeout_ms);
    let claim_lock = claim.map(|claim| waiter.claim_lock(claim.min_idle_ms));
    let mut next_claimer = pin!(OptionFuture::from(claim_lock.as_deref().map(|lock| lock.lock())).fuse());
    let mut claim_guard = None;
    // Only the woken reader learns that a change has made an entry idle sooner, so it checks once without the lock.
    let mut was_woken = false;
    let (unblock, mut unblocked) = oneshot::channel();
    let _blocked = Blocked(client);
    {
        let mut state = client.state.lock();
        (state.unblock, state.is_announcing) = (Some(unblock), true);
    }
    let mut announced = waiter.announce().fuse();
    loop {
        tokio::select! {
            biased;
            () = client.gone.cancelled() => return Err(Failure::Close),
            () = &mut announced => {
                client.state.lock().is_announcing = false;
                continue;
            }
            failure = &mut unblocked => return failure.ok().flatten().map_or(Ok(nothing), Err),
            () = sleep_until(deadline), if timeout_ms > 0 => return Ok(nothing),
            () = waiter.woken() => was_woken = claim.is_some(),
            guard = &mut next_claimer => {
                claim_guard = guard;
                continue;
            }
            () = sleep_until(retry_at), if claim_guard.is_some() || was_woken => was_woken = false,
        }
        let JobResponse { reply, wait, .. } = session.ask(database, words.clone()).await?;
        if let Some(wait) = wait {
            words = wait.retry.map_or(words, |retry| retry.words);
            retry_at = after(Instant::now(), wait.timeout_ms);
            waiter.rest(false);
            continue;
        }
        // A consumer group is gone once its key has another type, so its readers have nothing left to wait for.
        if !is_wrong_type(&reply) || (group == "stream" && consumes) {
            return Ok(reply);
        }
        match retry_with_types(session, database, group, &keys, &words).await? {
            Some(reply) => return Ok(reply),
            None => waiter.rest(true),
        }
    }
}

fn after(start: Instant, ms: u64) -> Instant {
    start + Duration::from_millis(ms).min(TIMEOUT_MAX)
}

fn is_wrong_type(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if error_code(text) == Some("WRONGTYPE"))
}

/// Repeats an attempt that failed with WRONGTYPE, and atomically reads the types of the awaited keys. Returns `None` if
/// the client stays blocked: as in Redis, only a key of the awaited type ends the wait, even if with an error.
async fn retry_with_types(
    session: &Session,
    database: u32,
    group: &str,
    keys: &[Bytes],
    words: &[Bytes],
) -> Result<Option<Reply>> {
    let commands = keys.iter().map(|key| vec!["TYPE".into(), key.clone()]).chain([words.to_vec()]);
    let job =
        Job { commands: commands.map(|words| Command { words }).collect(), is_transaction: true, ..Job::default() };
    let answer = session.evaluate(database, session.admit(database, job).await?).await?;
    session.shared.publish(answer.publications);
    let Reply::Array(mut replies) = answer.reply else { return Ok(Some(answer.reply)) };
    let reply = replies.pop().ok_or(UNANSWERED)?;
    let awaited = if group == "sorted-set" { "zset" } else { group };
    let is_ready = replies.iter().any(|kind| matches!(kind, Reply::Status(kind) if kind == awaited));
    let is_blocked = matches!(reply, Reply::Null | Reply::NullArray) || (is_wrong_type(&reply) && !is_ready);
    Ok((!is_blocked).then_some(reply))
}

/// Returns the name of the wait queue for clients that compete for the same elements. Each consumer group of a stream
/// has its own, because groups read independently.
fn wait_queue_name(group: &'static str, words: &[Bytes]) -> Bytes {
    let mut named = words.iter().skip(1).skip_while(|word| !word.eq_ignore_ascii_case(b"GROUP"));
    match named.nth(1).filter(|_| group == "stream") {
        Some(readers) => [b"group ", readers.as_ref()].concat().into(),
        None => group.into(),
    }
}
