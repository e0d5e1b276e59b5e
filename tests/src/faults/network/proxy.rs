//! The fault-injecting TCP proxy of one node.
//!
//! Invariants: withheld data is delivered when the link heals, as with TCP. Dropping the proxy ends all its tasks.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::owner::Owners;
use super::rules::{Disruptions, Party, Rule, Rules, Table};
use super::traffic::Traffic;
use crate::ports::free_port;

/// The most bytes read at once. Small chunks keep a rate limit smooth.
const CHUNK_BYTES: usize = 16 << 10;
/// The most chunks in flight in one direction of a connection. Beyond that the sender gets backpressure.
const CHUNKS_IN_FLIGHT_MAX: usize = 256;
/// How long a frozen connection stays open, which is longer than every keepalive timeout.
const FREEZE_DURATION: Duration = Duration::from_secs(60);
/// A node that does not accept a connection within this time counts as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most concurrent connections. Further ones wait in the accept queue.
const CONNECTIONS_MAX: usize = 2048;

/// Listens on a node's advertised address.
#[derive(Debug)]
pub(super) struct Proxy {
    address: String,
    _tasks: JoinSet<()>,
}

/// The state that all connections to one node share.
#[derive(Clone)]
struct Node {
    number: usize,
    target: String,
    owners: Arc<Owners>,
    rules: Rules,
    traffic: Traffic,
}

impl Proxy {
    pub(super) async fn start(
        number: usize,
        target: String,
        owners: Arc<Owners>,
        rules: Rules,
        traffic: Traffic,
    ) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", free_port()?)).await?;
        let address = listener.local_addr()?.to_string();
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Node { number, target, owners, rules, traffic }));
        Ok(Self { address, _tasks: tasks })
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }
}

async fn accept(listener: TcpListener, node: Node) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                // The process may be out of file descriptors; a later accept can succeed.
                let Ok((stream, from)) = accepted else { continue };
                connections.spawn(serve(stream, from, node.clone()));
            }
        }
    }
}

/// Forwards one connection until it ends. A proxy can report an error only by closing the connection.
async fn serve(stream: TcpStream, from: SocketAddr, node: Node) {
    let Ok(to) = stream.local_addr() else { return };
    let Ok(party) = node.owners.of(from, to).await else { return };
    let rules = node.rules.watch();
    let disruptions = rules.borrow().disruptions(party, node.number);
    let acceptor = Party::Node(node.number);
    let traffic = node.traffic.clone();
    let towards = Direction { rules: rules.clone(), traffic, from: party, to: acceptor, opener: party, acceptor };
    let back = Direction { from: towards.to, to: party, ..towards.clone() };
    let forward = async {
        if towards.rule().refused {
            return;
        }
        towards.unblocked().await;
        let Ok(Ok(target)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(&node.target)).await else { return };
        let _ = stream.set_nodelay(true);
        let _ = target.set_nodelay(true);
        let ((client_in, client_out), (node_in, node_out)) = (stream.into_split(), target.into_split());
        let (frozen, held) = (rules.clone(), disruptions);
        let mut pumps = std::pin::pin!(async {
            // A half-close ends one direction; an error ends both.
            let _ = tokio::try_join!(pump(client_in, node_out, towards), pump(node_in, client_out, back));
        });
        let is_frozen = tokio::select! {
            () = &mut pumps => false,
            is_frozen = disrupted(frozen, party, node.number, held) => is_frozen,
        };
        if is_frozen {
            // The pumps keep their sockets open, but are no longer polled.
            sleep(FREEZE_DURATION).await;
        }
    };
    forward.await;
}

/// Waits until the connection is reset or frozen. Returns whether it is frozen.
async fn disrupted(mut rules: watch::Receiver<Table>, from: Party, number: usize, before: Disruptions) -> bool {
    let changed = rules.wait_for(|table| table.disruptions(from, number) != before).await;
    changed.is_ok_and(|table| table.disruptions(from, number).freezes != before.freezes)
}

#[derive(Clone)]
struct Direction {
    rules: watch::Receiver<Table>,
    traffic: Traffic,
    from: Party,
    to: Party,
    /// The ends of the connection, which are the same for both of its directions.
    opener: Party,
    acceptor: Party,
}

impl Direction {
    fn rule(&self) -> Rule {
        self.rules.borrow().rule(self.from, self.to)
    }

    fn is_blocked(&self, table: &Table) -> bool {
        table.rule(self.from, self.to).blocked || table.rule(self.opener, self.acceptor).dropped
    }

    /// Waits until this direction is not blocked.
    async fn unblocked(&self) {
        let mut rules = self.rules.clone();
        // The rules outlive the proxy; without them nothing is blocked.
        let _ = rules.wait_for(|table| !self.is_blocked(table)).await;
    }

    /// The arrival time of a chunk that is sent now, from the link's delay and jitter alone.
    fn arrival(&self) -> Instant {
        let rule = self.rule();
        Instant::now() + rule.delay + rule.jitter.mul_f64(rand::random())
    }

    /// Waits until a chunk may be delivered: for its arrival time, the rate limits, and the end of a partition.
    async fn pass(&self, bytes: usize, due: Instant) {
        sleep_until(due).await;
        let rate = self.rule().bytes_per_second;
        if rate > 0 {
            sleep(Duration::from_secs_f64(bytes as f64 / rate as f64)).await;
        }
        let link_rate = self.rule().link_bytes_per_second;
        if link_rate > 0 {
            let duration = Duration::from_secs_f64(bytes as f64 / link_rate as f64);
            sleep_until(self.traffic.reserve(self.from, self.to, duration)).await;
        }
        let is_blocked = self.is_blocked(&self.rules.borrow());
        if is_blocked {
            self.unblocked().await;
        }
    }
}

/// A chunk in flight, with its arrival time. An empty chunk ends the stream.
type Chunk = (Vec<u8>, Instant);

/// Forwards one direction. Chunks are pipelined, so a delay adds latency without changing their spacing.
async fn pump(from: OwnedReadHalf, to: OwnedWriteHalf, direction: Direction) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT_MAX);
    tokio::try_join!(read_chunks(from, sender, &direction), write_chunks(to, receiver, &direction)).map(|_| ())
}

async fn read_chunks(mut from: OwnedReadHalf, sender: mpsc::Sender<Chunk>, direction: &Direction) -> io::Result<()> {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = from.read(&mut chunk).await?;
        chunk.truncate(read);
        direction.traffic.add(direction.from, direction.to, read);
        // The receiver is gone if the writing half has failed.
        let is_closed = sender.send((chunk, direction.arrival())).await.is_err();
        if read == 0 || is_closed {
            return Ok(());
        }
    }
}

async fn write_chunks(
    mut to: OwnedWriteHalf,
    mut receiver: mpsc::Receiver<Chunk>,
    direction: &Direction,
) -> io::Result<()> {
    while let Some((chunk, due)) = receiver.recv().await {
        direction.pass(chunk.len(), due).await;
        if chunk.is_empty() {
            break;
        }
        to.write_all(&chunk).await?;
    }
    to.shutdown().await
}
