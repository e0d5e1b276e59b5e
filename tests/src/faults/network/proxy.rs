//! The proxy of one node.
//!
//! Invariants: a withheld piece is sent when the link is whole again, as TCP would; all tasks end with the value.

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
use super::rules::{Party, Rule, Rules, Shocks, Table};
use super::traffic::Traffic;
use crate::ports::free_port;

/// Read at once; small, so that a limited rate is even.
const PIECE_BYTES: usize = 16 << 10;
/// Of one direction of a connection; what does not fit waits at its origin.
const PIECES_ON_THE_WAY: usize = 256;
/// A frozen connection is held this long; every keepalive gives up before.
const FROZEN_FOR: Duration = Duration::from_secs(60);
/// A node that does not accept by then is down.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Connections at once; more wait to be accepted.
const CONNECTIONS_MAX: usize = 2048;

/// Listens in place of a node.
#[derive(Debug)]
pub(super) struct Proxy {
    address: String,
    _tasks: JoinSet<()>,
}

/// What a connection needs to know.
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
                // Out of descriptors: the next one may succeed.
                let Ok((stream, from)) = accepted else { continue };
                connections.spawn(serve(stream, from, node.clone()));
            }
        }
    }
}

/// One connection from its begin to its end; errors end it, which is all a proxy can say.
async fn serve(stream: TcpStream, from: SocketAddr, node: Node) {
    let Ok(to) = stream.local_addr() else { return };
    let Ok(party) = node.owners.of(from, to).await else { return };
    let rules = node.rules.watch();
    let shocks = rules.borrow().shocks(node.number);
    let towards =
        Direction { rules: rules.clone(), traffic: node.traffic.clone(), from: party, to: Party::Node(node.number) };
    let back = Direction { from: towards.to, to: party, ..towards.clone() };
    let passes = async {
        if towards.rule().refused {
            return;
        }
        towards.clone().whole().await;
        let Ok(Ok(target)) = timeout(CONNECT_WITHIN, TcpStream::connect(&node.target)).await else { return };
        let _ = stream.set_nodelay(true);
        let _ = target.set_nodelay(true);
        let ((client_in, client_out), (node_in, node_out)) = (stream.into_split(), target.into_split());
        let (frozen, held) = (rules.clone(), shocks);
        let pumps = async {
            // Either end closing its half ends that direction; an error ends both.
            let _ = tokio::try_join!(pump(client_in, node_out, towards), pump(node_in, client_out, back));
        };
        tokio::select! {
            () = pumps => {}
            () = shocked(frozen, node.number, held) => {}
        }
    };
    passes.await;
}

/// Returns when the connections of now are to be closed; waits before if they are to be left open without anyone.
async fn shocked(mut rules: watch::Receiver<Table>, number: usize, before: Shocks) {
    let changed = rules.wait_for(|table| table.shocks(number) != before).await;
    let frozen = changed.is_ok_and(|table| table.shocks(number).freezes != before.freezes);
    if frozen {
        sleep(FROZEN_FOR).await;
    }
}

#[derive(Clone)]
struct Direction {
    rules: watch::Receiver<Table>,
    traffic: Traffic,
    from: Party,
    to: Party,
}

impl Direction {
    fn rule(&self) -> Rule {
        self.rules.borrow().rule(self.from, self.to)
    }

    /// Waits until it is not blocked.
    async fn whole(mut self) {
        let (from, to) = (self.from, self.to);
        // The rules outlive the proxy; without them nothing is blocked.
        let _ = self.rules.wait_for(|table| !table.rule(from, to).blocked).await;
    }

    /// When a piece that sets out now arrives, if nothing is in its way.
    fn arrival(&self) -> Instant {
        let rule = self.rule();
        Instant::now() + rule.delay + rule.jitter.mul_f64(rand::random())
    }

    /// Waits as long as a piece takes that is due at a time.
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
        if self.rule().blocked {
            self.clone().whole().await;
        }
    }
}

/// A piece on its way; an empty one ends it.
type Piece = (Vec<u8>, Instant);

/// Pieces follow each other at the distance at which they came, however long the way is.
async fn pump(from: OwnedReadHalf, to: OwnedWriteHalf, direction: Direction) -> io::Result<()> {
    let (sets_out, arrives) = mpsc::channel(PIECES_ON_THE_WAY);
    tokio::try_join!(take(from, sets_out, &direction), give(to, arrives, &direction)).map(|_| ())
}

async fn take(mut from: OwnedReadHalf, sets_out: mpsc::Sender<Piece>, direction: &Direction) -> io::Result<()> {
    loop {
        let mut piece = vec![0; PIECE_BYTES];
        let read = from.read(&mut piece).await?;
        piece.truncate(read);
        direction.traffic.add(direction.from, direction.to, read);
        // Nobody takes it any more: the other half has ended with an error.
        let has_gone = sets_out.send((piece, direction.arrival())).await.is_err();
        if read == 0 || has_gone {
            return Ok(());
        }
    }
}

async fn give(mut to: OwnedWriteHalf, mut arrives: mpsc::Receiver<Piece>, direction: &Direction) -> io::Result<()> {
    while let Some((piece, due)) = arrives.recv().await {
        direction.pass(piece.len(), due).await;
        if piece.is_empty() {
            break;
        }
        to.write_all(&piece).await?;
    }
    to.shutdown().await
}
