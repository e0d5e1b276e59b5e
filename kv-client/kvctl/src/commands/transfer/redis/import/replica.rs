//! Attaches to a Redis server as a replica (PSYNC), downloads its snapshot, and spools its replication stream to a
//! file.
//!
//! Invariants:
//! - the stream is read as it arrives, however slowly it is applied, because Redis disconnects a replica whose output
//!   buffer grows too large;
//! - only applied offsets are acknowledged.
//!
//! Not here: applying the stream (`follow`).

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use kv_view::human;
use tokio::sync::Notify;
use tokio::time::{Instant, interval};

use crate::commands::data::redis::replies::{refused, words};
use crate::commands::transfer::redis::server::{IO_TIMEOUT, RedisConnection};
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// Interval between `REPLCONF ACK` messages, as for a Redis replica.
const ACK_INTERVAL: Duration = Duration::from_secs(1);

/// The version that Valkey is given for this replica. It selects the snapshot's format: RDB 80, whose types kv-dumps
/// reads completely. Without a version Valkey 9 writes RDB 11, and fails at the first hash field with an expiry time.
const VALKEY_VERSION: &str = "9.0.0";

/// Bytes read from the spool at a time.
const SPOOL_READ_BYTES: u64 = 1 << 20;

/// A connection that receives the replication stream.
pub(super) struct Replica {
    server: RedisConnection,
    /// The replication offset of the snapshot.
    pub(super) offset: u64,
    /// Names the history to which the offsets belong.
    pub(super) replication_id: String,
}

impl Replica {
    /// Starts a full resynchronization. Returns the connection, and the snapshot in an anonymous temporary file.
    pub(super) async fn attach(mut server: RedisConnection, progress: &Progress) -> Result<(Self, File), Failure> {
        // Enable diskless sync. If the server refuses, the next command reports why.
        server.try_call(words!["REPLCONF", "capa", "eof", "capa", "psync2"]).await?;
        // A command of its own, because Redis refuses this option.
        server.try_call(words!["REPLCONF", "version", VALKEY_VERSION]).await?;
        server.send(&[words!["PSYNC", "?", "-1"]]).await?;
        let reply = line(&mut server, progress).await?;
        let start = reply.strip_prefix("+FULLRESYNC ").and_then(|rest| {
            let mut words = rest.split(' ');
            Some((words.next()?.to_owned(), words.next()?.parse::<u64>().ok()?))
        });
        let (replication_id, offset) = start.ok_or_else(|| {
            refused(reply.trim_start_matches('-')).doing("attaching as a replica").advise(
                "the user needs PSYNC and REPLCONF; if the provider allows no replicas, import a dump with \
                 `kvctl import FILE --typed`",
            )
        })?;
        let mut dump = tempfile::tempfile().map_err(temp_file_failure)?;
        download(&mut server, &mut dump, progress)
            .await
            .map_err(|failure| failure.or_advise("the server's log says why it did not send the whole snapshot"))?;
        Ok((Self { server, offset, replication_id }, dump))
    }

    /// Fills the spool until the connection fails, then stores the error for the spool's reader.
    pub(super) async fn receive(self, spool: &Spool, applied: &Cell<u64>) {
        let Err(failure) = self.pass_on(spool, applied).await;
        spool.failure.replace(Some(failure));
        spool.filled.notify_one();
    }

    async fn pass_on(mut self, spool: &Spool, applied: &Cell<u64>) -> Result<Infallible, Failure> {
        let mut ticks = interval(ACK_INTERVAL);
        let mut last_received = Instant::now();
        // A server that is paused has no changes, but still pings its replicas.
        while last_received.elapsed() < IO_TIMEOUT {
            spool.add(&self.server.input).map_err(temp_file_failure)?;
            self.server.input.clear();
            tokio::select! {
                biased;
                _ = ticks.tick() => self.server.send(&[words!["REPLCONF", "ACK", applied.get().to_string()]]).await?,
                filled = self.server.fill() => last_received = filled.map(|()| Instant::now())?,
            }
        }
        Err(self.server.failed("no data received for a minute"))
    }
}

/// Reads the next non-empty line. The server sends empty lines as keepalives.
async fn line(server: &mut RedisConnection, progress: &Progress) -> Result<String, Failure> {
    loop {
        progress.set(0, "waiting for the server's snapshot");
        let Some(end) = server.input.iter().position(|byte| *byte == b'\n') else {
            server.fill().await?;
            continue;
        };
        let line = String::from_utf8_lossy(&server.input.split_to(end + 1)).trim().to_owned();
        if !line.is_empty() {
            return Ok(line);
        }
    }
}

/// Downloads the snapshot, which is either prefixed with its length or enclosed in an EOF marker. After the closing
/// marker, the server sends nothing until the replica acknowledges.
async fn download(server: &mut RedisConnection, dump: &mut File, progress: &Progress) -> Result<(), Failure> {
    let head = line(server, progress).await?;
    let (mark, length) =
        match (head.strip_prefix("$EOF:"), head.strip_prefix('$').and_then(|length| length.parse().ok())) {
            (Some(mark), _) => (mark.as_bytes(), usize::MAX),
            (None, Some(length)) => (&b""[..], length),
            (None, None) => return Err(refused(head.trim_start_matches('-')).doing("downloading the snapshot")),
        };
    let mut written = 0;
    loop {
        let part = server.input.split_to(server.input.len().saturating_sub(mark.len()).min(length - written));
        dump.write_all(&part).map_err(temp_file_failure)?;
        written += part.len();
        if written == length || (!mark.is_empty() && server.input == mark) {
            server.input.advance(mark.len());
            return Ok(());
        }
        progress.set(0, format!("downloading the snapshot: {}", human::size(written as u64)));
        server.fill().await?;
    }
}

pub(super) fn temp_file_failure(error: io::Error) -> Failure {
    Failure::local("use a file in", &std::env::temp_dir(), &error).advise("set TMPDIR to use another directory")
}

/// A file-backed queue of unread replication data. The file is reused from its start whenever the queue is empty.
pub(super) struct Spool {
    file: File,
    written: Cell<u64>,
    taken: Cell<u64>,
    /// The error that ended the stream.
    failure: RefCell<Option<Failure>>,
    filled: Notify,
}

impl Spool {
    pub(super) fn new() -> Result<Self, Failure> {
        let file = tempfile::tempfile().map_err(temp_file_failure)?;
        Ok(Self {
            file,
            written: Cell::new(0),
            taken: Cell::new(0),
            failure: RefCell::default(),
            filled: Notify::new(),
        })
    }

    fn add(&self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.written.get())?;
        self.written.set(self.written.get() + bytes.len() as u64);
        self.filled.notify_one();
        Ok(())
    }

    /// Waits for data and appends a chunk of it to `into`. Cancel-safe.
    pub(super) async fn take(&self, into: &mut BytesMut) -> Result<(), Failure> {
        while self.written.get() == 0 {
            self.failure.borrow().clone().map_or(Ok(()), Err)?;
            self.filled.notified().await;
        }
        // An incomplete command is parsed again from its start, so its buffer doubles to keep the total work linear.
        let count = (self.written.get() - self.taken.get()).min(SPOOL_READ_BYTES.max(into.len() as u64));
        let mut bytes = vec![0; count as usize];
        self.file.read_exact_at(&mut bytes, self.taken.get()).map_err(temp_file_failure)?;
        into.extend_from_slice(&bytes);
        self.taken.set(self.taken.get() + count);
        if self.taken == self.written {
            self.taken.set(0);
            self.written.set(0);
        }
        Ok(())
    }
}
