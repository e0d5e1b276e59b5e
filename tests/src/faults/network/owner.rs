//! Finds the node whose process opened a connection, by scanning /proc.
//!
//! Invariants: a socket that no node's process holds belongs to a client. A connection is resolved by a scan that
//! started after it was opened. One scan serves all earlier connections, because a scan takes milliseconds and
//! connections arrive by the hundred.

use std::collections::HashMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::sleep;

use super::rules::Party;

/// The minimum time between two scans.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(25);

/// The owners of connections to the proxies of one network.
#[derive(Debug)]
pub(super) struct Owners {
    directory: PathBuf,
    /// The lock must be fair. If new connections overtook waiting ones, each would need a scan of its own.
    last: Mutex<Option<Scan>>,
}

#[derive(Debug)]
struct Scan {
    began: Instant,
    /// Inodes by the ports of both ends.
    sockets: HashMap<(u16, u16), u64>,
    /// Nodes by the inodes of their sockets.
    nodes: HashMap<u64, usize>,
}

impl Owners {
    /// Resolves connections of the nodes whose directories are in `directory`.
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, last: Mutex::default() }
    }

    /// The party that opened the loopback connection from `from` to `to`.
    pub(super) async fn of(&self, from: SocketAddr, to: SocketAddr) -> Result<Party, JoinError> {
        let made = Instant::now();
        let mut last = self.last.lock().await;
        if let Some(scan) = last.as_ref().filter(|scan| scan.began >= made) {
            return Ok(scan.owner(from, to));
        }
        if let Some(scan) = last.as_ref() {
            sleep(SCAN_INTERVAL_MIN.saturating_sub(scan.began.elapsed())).await;
        }
        let directory = self.directory.clone();
        let scan = spawn_blocking(move || Scan::now(&directory)).await?;
        Ok(last.insert(scan).owner(from, to))
    }
}

impl Scan {
    fn now(directory: &Path) -> Self {
        let began = Instant::now();
        let table = fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        let mut nodes = HashMap::new();
        for (pid, number) in processes(directory) {
            nodes.extend(socket_inodes(&pid).into_iter().map(|inode| (inode, number)));
        }
        Self { began, sockets: table.lines().skip(1).filter_map(socket).collect(), nodes }
    }

    fn owner(&self, from: SocketAddr, to: SocketAddr) -> Party {
        let inode = self.sockets.get(&(from.port(), to.port()));
        inode.and_then(|inode| self.nodes.get(inode)).map_or(Party::Clients, |number| Party::Node(*number))
    }
}

/// Parses the two ports and the inode from a line of /proc/net/tcp.
fn socket(line: &str) -> Option<((u16, u16), u64)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let port = |column: usize| u16::from_str_radix(fields.get(column)?.rsplit(':').next()?, 16).ok();
    let inode = fields.get(9)?.parse().ok().filter(|inode| *inode > 0)?;
    Some(((port(1)?, port(2)?), inode))
}

/// Inodes of the sockets of a process.
fn socket_inodes(pid: &str) -> Vec<u64> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let links = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()?.into_os_string().into_string().ok());
    links.filter_map(|link| link.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()).collect()
}

/// The process ids and numbers of the nodes whose directories are in `directory`.
fn processes(directory: &Path) -> Vec<(String, usize)> {
    let path_prefix = format!("{}/node", directory.display());
    let number = |pid: &str| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let command = String::from_utf8_lossy(&command).into_owned();
        let (number, _) = command.split_once(&path_prefix)?.1.split_once('/')?;
        number.parse::<usize>().ok()
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
    let pids = pids.filter(|name| name.bytes().all(|byte| byte.is_ascii_digit()));
    pids.filter_map(|pid| number(&pid).map(|number| (pid, number))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn a_connection_of_the_test_process_belongs_to_the_clients() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (_served, from) = listener.accept().unwrap();
        assert_eq!(from, client.local_addr().unwrap());
        let (to, owners) = (listener.local_addr().unwrap(), Owners::new("/nowhere".into()));
        assert_eq!(owners.of(from, to).await.unwrap(), Party::Clients);
        let scan = owners.last.lock().await;
        let inode = scan.as_ref().unwrap().sockets.get(&(from.port(), to.port())).copied().unwrap();
        assert!(socket_inodes(&std::process::id().to_string()).contains(&inode));
    }
}
