//! Runs blocking commands such as BLPOP: attempt the command, wait for one of its keys to change, and retry. Blocked
//! clients are local to their node and never part of the replicated state.
//!
//! Invariants:
//! - An attempt is never cancelled once it has started, because it may have consumed an element.
//! - No retry starts after the client has disconnected.
//!
//! Not here: the order in which blocked clients are woken (`waits`).

use std::time::Duration;

use bytes::Bytes;
use kv_resp::Reply;
use kv_values::round::JobResponse;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::failure::{Failure, Result, error};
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
    let Some(wait) = wait else { return Ok(nothing) };
    let mut waiter =
        waits.join(ticket, (database, &wait.keys), wait.consumes.then(|| wait_queue_name(group, &words)))?;
    let mut words = wait.retry.map_or(words, |retry| retry.words);
    let deadline = began + Duration::from_millis(wait.timeout_ms).min(TIMEOUT_MAX);
    let (unblock, mut unblocked) = oneshot::channel();
    let _blocked = Blocked(client);
    client.state.lock().unblock = Some(unblock);
    loop {
        tokio::select! {
            biased;
            () = client.gone.cancelled() => return Err(Failure::Close),
            is_error = &mut unblocked => {
                return if is_error == Ok(true) { Err(error("UNBLOCKED client unblocked via CLIENT UNBLOCK")) } else { Ok(nothing) };
            }
            () = sleep_until(deadline), if wait.timeout_ms > 0 => return Ok(nothing),
            () = waiter.woken() => {}
        }
        let JobResponse { reply, wait, .. } = session.ask(database, words.clone()).await?;
        let is_hindered = matches!(&reply, Reply::Error(text) if text.starts_with("WRONGTYPE"));
        if wait.is_none() && !is_hindered {
            return Ok(reply);
        }
        words = wait.and_then(|wait| wait.retry).map_or(words, |retry| retry.words);
        waiter.rest(is_hindered);
    }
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
