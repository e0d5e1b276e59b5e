//! A TCP proxy that simulates a distant node by delaying traffic in both directions.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The size of one read, and the number of pieces that may be in flight: more than any test sends within the delay.
const PIECE_BYTES: usize = 64 << 10;
const PIECES: usize = 4096;

/// The proxy in front of one node. It stops when it is dropped.
pub struct Far {
    pub address: SocketAddr,
    _connections: JoinSet<()>,
}

impl Far {
    pub async fn start(node: SocketAddr, one_way: Duration) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut connections = JoinSet::new();
        connections.spawn(async move {
            let mut pumps = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(node).await else { continue };
                let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
                pumps.spawn(pump(near_in, far_out, one_way));
                pumps.spawn(pump(far_in, near_out, one_way));
            }
        });
        Self { address, _connections: connections }
    }
}

/// Forwards each piece after the delay `one_way`. The delays overlap, so they do not limit throughput.
async fn pump(mut from: tokio::net::tcp::OwnedReadHalf, mut to: tokio::net::tcp::OwnedWriteHalf, one_way: Duration) {
    let (sent, mut arrives) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES);
    let read = async {
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            let length = from.read(&mut piece).await.unwrap_or(0);
            piece.truncate(length);
            if length == 0 || sent.send((Instant::now() + one_way, piece)).await.is_err() {
                break;
            }
        }
        drop(sent);
    };
    let write = async {
        while let Some((at, piece)) = arrives.recv().await {
            tokio::time::sleep_until(at).await;
            if to.write_all(&piece).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(read, write);
}
