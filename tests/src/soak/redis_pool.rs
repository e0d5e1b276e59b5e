//! A pool of Redis connections, spread over the nodes, that fails over as a careful application would.
//!
//! Invariants: a command is repeated only if it is read-only or was certainly not applied. A write whose connection
//! breaks therefore fails, with an unknown outcome.
//!
//! Not here: the commands (redis).

use std::io::ErrorKind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kv_resp::{Reply, is_read_only};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::resp;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use crate::wait;

/// The connections that stay open.
const CONNECTIONS: usize = 60;
/// A command whose connection is busy opens a temporary one, so that it does not wait for an unrelated command.
const CONNECTIONS_MAX: usize = 500;
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// How long a connection stays at another node before it tries its own again, so that a restarted node gets load.
const FAILBACK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct RedisPool {
    addresses: Vec<String>,
    slots: Vec<Mutex<Option<Connection>>>,
    turn: AtomicUsize,
    permits: Semaphore,
}

impl RedisPool {
    pub(super) fn new(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            slots: (0..CONNECTIONS).map(|_| Mutex::default()).collect(),
            turn: AtomicUsize::new(0),
            permits: Semaphore::new(CONNECTIONS_MAX),
        }
    }

    /// Sends a command on the next connection. An error reply is an error.
    pub(super) async fn send(&self, words: &[&str], deadline: Instant) -> Result<Reply> {
        let result = timeout_at(deadline, self.send_with_retries(words)).await.unwrap_or_else(|late| Err(late.into()));
        result.with_context(|| words.first().copied().unwrap_or_default().to_owned())
    }

    /// Repeats an idempotent command until it succeeds.
    pub(super) async fn send_until_success(&self, words: &[&str]) -> Result<Reply> {
        wait::until("a Redis command to succeed", HANG_TIMEOUT, || self.send_with_retries(words)).await
    }

    async fn send_with_retries(&self, words: &[&str]) -> Result<Reply> {
        let index = self.turn.fetch_add(1, Ordering::Relaxed) % CONNECTIONS;
        let _permit = self.permits.acquire().await?;
        let mut pooled = self.slots.get(index).and_then(|slot| slot.try_lock().ok());
        let mut temporary = None;
        let slot = pooled.as_deref_mut().unwrap_or(&mut temporary);
        loop {
            // Taken from the slot, so that a timeout closes a connection whose reply is outstanding.
            let mut connection = match slot.take().filter(Connection::is_usable) {
                Some(connection) => connection,
                None => self.connect(index).await?,
            };
            match resp::exchange(&mut connection.stream, &[words.to_vec()], |_| {}).await {
                Ok(Reply::Error(text)) if text.trim_start_matches("NOTAPPLIED ").starts_with("LOADING") => {}
                Ok(Reply::Error(text)) if text.starts_with("UNKNOWN") && is_read_only(words) => {}
                Ok(Reply::Error(text)) => bail!("{text}"),
                Ok(reply) => {
                    *slot = Some(connection);
                    return Ok(reply);
                }
                Err(_) if is_read_only(words) => {}
                Err(error) => return Err(error.into()),
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Connects to the slot's own node, or else to the next one that accepts.
    async fn connect(&self, slot: usize) -> Result<Connection> {
        for (attempt, address) in self.addresses.iter().cycle().skip(slot).take(self.addresses.len()).enumerate() {
            if let Ok(stream) = TcpStream::connect(address).await {
                stream.set_nodelay(true)?;
                return Ok(Connection { stream, failback: (attempt > 0).then(|| Instant::now() + FAILBACK_INTERVAL) });
            }
        }
        bail!("no node accepts connections")
    }
}

struct Connection {
    stream: TcpStream,
    failback: Option<Instant>,
}

impl Connection {
    /// Detects a connection that the node closed while it was idle.
    fn is_usable(&self) -> bool {
        let is_open = self.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        is_open && self.failback.is_none_or(|due| Instant::now() < due)
    }
}
