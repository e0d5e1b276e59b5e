//! Free loopback ports that stay reserved across restarts of a node.
//!
//! Invariants: ports lie below the kernel's ephemeral range, so no outgoing connection takes one while its node is
//! down. No two callers get the same port, even in different processes: a process reserves a block by listening on the
//! block's first port until it exits.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use tokio::net::TcpSocket;

const FIRST_PORT: u16 = 15_000;
const BLOCK_PORTS: u16 = 200;
const BLOCKS: u16 = 75;

static RESERVED: Mutex<Vec<Block>> = Mutex::new(Vec::new());

/// Ports that belong to this process.
struct Block {
    _reservation: TcpListener,
    unused: Range<u16>,
}

impl Block {
    fn reserve() -> Result<Self> {
        // Starting at different blocks keeps a process from reusing the ports of the one that has just exited.
        let start = u16::try_from(std::process::id() % u32::from(BLOCKS))?;
        let mut firsts = (start..start + BLOCKS).map(|block| FIRST_PORT + block % BLOCKS * BLOCK_PORTS);
        let reserved = firsts.find_map(|first| {
            let reservation = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?;
            Some(Self { _reservation: reservation, unused: first + 1..first + BLOCK_PORTS })
        });
        reserved.with_context(|| format!("all {BLOCKS} blocks of ports from {FIRST_PORT} are reserved"))
    }

    fn take(&mut self, count: u16) -> Option<u16> {
        let last_start = self.unused.end - count;
        let first = (self.unused.start..=last_start).find(|first| (*first..first + count).all(is_free))?;
        self.unused.start = first + count;
        Some(first)
    }
}

/// A free port.
pub fn free_port() -> Result<u16> {
    free_ports(1)
}

/// The first of `count` consecutive free ports.
pub fn free_ports(count: u16) -> Result<u16> {
    ensure!(count < BLOCK_PORTS, "{count} consecutive ports do not fit into a block of {BLOCK_PORTS}");
    let mut blocks = RESERVED.lock();
    loop {
        if let Some(first) = blocks.last_mut().and_then(|block| block.take(count)) {
            return Ok(first);
        }
        blocks.push(Block::reserve()?);
    }
}

/// Binds without listening: a child process that is being spawned briefly holds a copy of the socket, and a listening
/// copy would keep the node from its port.
fn is_free(port: u16) -> bool {
    let Ok(socket) = TcpSocket::new_v4() else { return false };
    socket.set_reuseaddr(true).and_then(|()| socket.bind((Ipv4Addr::LOCALHOST, port).into())).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_reservations_share_no_port() {
        let (one, other) = (Block::reserve().unwrap(), Block::reserve().unwrap());
        assert!(one.unused.end <= other.unused.start || other.unused.end <= one.unused.start);
    }

    #[test]
    fn no_port_is_given_out_twice_when_a_block_runs_out() {
        let ports = (0..5).map(|_| free_ports(90).unwrap()).flat_map(|first| first..first + 90);
        assert_eq!(ports.collect::<std::collections::BTreeSet<u16>>().len(), 450);
    }
}
