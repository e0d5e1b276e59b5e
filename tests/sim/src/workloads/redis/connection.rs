//! A RESP connection to a random node. It sends nothing twice, so the checkers see the node's own reply.
//!
//! Invariants: after a failure the next request uses a new connection, without any WATCH or MULTI state.
//!
//! Not here: which commands are sent (`client`).

use std::io;
use std::time::Duration;

use kv_resp::{Reply, error_code};
use kv_workloads::resp;
use tokio::time::timeout;
use turmoil::net::TcpStream;

use crate::node::{REDIS_PORT, name};
use crate::world::World;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Words of the errors that faults may cause. A node may not yet know of an upgrade or of a new database's keyspace.
const REFUSALS: [&str; 6] = ["NOTAPPLIED", "LOADING", "TRYAGAIN", "clock", "feature level", "keyspace"];

/// Why a request has no regular reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    NotApplied,
    Unknown,
}

pub(super) struct Connection {
    world: World,
    database: u32,
    reply_timeout: Duration,
    stream: Option<TcpStream>,
}

impl Connection {
    pub(super) fn new(world: &World, database: u32, reply_timeout: Duration) -> Self {
        Self { world: world.clone(), database, reply_timeout, stream: None }
    }

    /// Sends one command, whose words are separated by spaces.
    pub(super) async fn command(&mut self, command: &str) -> Result<Reply, Failure> {
        self.send(&[command]).await
    }

    /// Sends one command alone, or several in a transaction, and returns a reply for each.
    pub(super) async fn atomically(&mut self, commands: &[String]) -> Result<Vec<Reply>, Failure> {
        match commands {
            [command] => Ok(vec![self.command(command).await?]),
            _ => self.transaction(commands).await,
        }
    }

    /// Sends the commands between MULTI and EXEC. They are not applied if a watched key has changed.
    pub(super) async fn transaction(&mut self, commands: &[String]) -> Result<Vec<Reply>, Failure> {
        let all: Vec<_> = ["MULTI"].into_iter().chain(commands.iter().map(String::as_str)).chain(["EXEC"]).collect();
        let Reply::Array(replies) = self.send(&all).await? else { return Err(Failure::NotApplied) };
        if replies.len() != commands.len() || replies.iter().any(|reply| matches!(reply, Reply::Error(_))) {
            self.world.violated(format!("the Redis transaction {commands:?} returned {replies:?}"));
        }
        Ok(replies)
    }

    /// Returns the reply to the last command.
    pub(super) async fn send(&mut self, commands: &[&str]) -> Result<Reply, Failure> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => timeout(CONNECT_TIMEOUT, self.connect()).await.ok().flatten().ok_or(Failure::NotApplied)?,
        };
        let reply = timeout(self.reply_timeout, self.exchange(&mut stream, commands)).await;
        tracing::debug!(node = ?stream.peer_addr(), ?commands, ?reply);
        let Ok(Ok(reply)) = reply else { return Err(Failure::Unknown) };
        if let Reply::Error(error) = &reply {
            if matches!(error_code(error), Some("UNKNOWN" | "PARTIAL")) {
                return Err(Failure::Unknown);
            }
            if !REFUSALS.iter().any(|word| error.contains(word)) {
                self.world.violated(format!("the Redis commands {commands:?} failed: {error}"));
            }
            return Err(Failure::NotApplied);
        }
        self.stream = Some(stream);
        Ok(reply)
    }

    async fn connect(&self) -> Option<TcpStream> {
        let node = name(rand::random_range(0..self.world.plan.nodes));
        let mut stream = TcpStream::connect((node, REDIS_PORT)).await.ok()?;
        let selected = self.exchange(&mut stream, &[&format!("SELECT {}", self.database)]).await.ok()?;
        (selected == Reply::OK).then_some(stream)
    }

    async fn exchange(&self, stream: &mut TcpStream, commands: &[&str]) -> io::Result<Reply> {
        let commands: Vec<Vec<&str>> = commands.iter().map(|command| command.split(' ').collect()).collect();
        let reply = resp::exchange(stream, &commands, |bytes| self.world.state.lock().oracle.mix(bytes)).await;
        if let Err(error) = &reply
            && error.kind() == io::ErrorKind::InvalidData
        {
            self.world.violated(error.to_string());
        }
        reply
    }
}
