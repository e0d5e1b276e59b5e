//! Being a replica of another server: its snapshot, then the bytes of its changes.
//!
//! Invariants: changes are taken off the connection as they come, however slowly they are applied, since a server drops a replica for
//! which it has to keep too much; only what was applied is acknowledged.
//!
//! Not here: what the changes mean (follow).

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
use crate::commands::data::redis::server::{PATIENCE, Server};
use crate::io::exit::Failure;
use crate::io::progress::Progress;

/// As often as replicas of Redis do.
const ACKNOWLEDGE_EVERY: Duration = Duration::from_secs(1);

/// The version that Valkey is given for this replica. It selects the snapshot's format: RDB 80, whose types kv-dumps reads completely.
/// Without a version Valkey 9 writes RDB 11, and fails at the first hash field with an expiry time.
const VALKEY_VERSION: &str = "9.0.0";

/// Taken out of the spool at once.
const TAKEN_BYTES: u64 = 1 << 20;

/// A connection on which changes come.
pub(super) struct Replica {
    server: Server,
    /// Where the snapshot stands among the bytes of all changes.
    pub(super) offset: u64,
}

impl Replica {
    /// Also gives the snapshot, in a file without a name.
    pub(super) async fn attach(mut server: Server, progress: &Progress) -> Result<(Self, File), Failure> {
        // Without this a server writes the snapshot to its own disk first. One that refuses it says why at the next command.
        server.try_ask(words!["REPLCONF", "capa", "eof", "capa", "psync2"]).await?;
        // A command of its own, because Redis refuses this option.
        server.try_ask(words!["REPLCONF", "version", VALKEY_VERSION]).await?;
        server.send(&[words!["PSYNC", "?", "-1"]]).await?;
        let answer = line(&mut server, progress).await?;
        let offset = answer.strip_prefix("+FULLRESYNC ").and_then(|rest| rest.split(' ').nth(1)?.parse().ok());
        let offset = offset.ok_or_else(|| {
            refused(answer.trim_start_matches('-')).doing("attaching as a replica").advise(
                "the user needs PSYNC and REPLCONF; where a provider allows no replicas, bring a dump with `kvctl import FILE --typed`",
            )
        })?;
        let mut dump = tempfile::tempfile().map_err(no_room)?;
        download(&mut server, &mut dump, progress)
            .await
            .map_err(|failure| failure.or_advise("the server's log says why it did not send the whole snapshot"))?;
        Ok((Self { server, offset }, dump))
    }

    /// Fills the spool until the connection fails, which the spool then tells.
    pub(super) async fn receive(self, spool: &Spool, applied: &Cell<u64>) {
        let Err(failure) = self.pass_on(spool, applied).await;
        spool.failure.replace(Some(failure));
        spool.filled.notify_one();
    }

    async fn pass_on(mut self, spool: &Spool, applied: &Cell<u64>) -> Result<Infallible, Failure> {
        let (mut ticks, mut heard) = (interval(ACKNOWLEDGE_EVERY), Instant::now());
        // A server that is paused has no changes, but still pings its replicas.
        while heard.elapsed() < PATIENCE {
            spool.add(&self.server.input).map_err(no_room)?;
            self.server.input.clear();
            tokio::select! {
                biased;
                _ = ticks.tick() => self.server.send(&[words!["REPLCONF", "ACK", applied.get().to_string()]]).await?,
                filled = self.server.fill() => heard = filled.map(|()| Instant::now())?,
            }
        }
        Err(self.server.failed("it has said nothing for a minute"))
    }
}

/// The next one that is not empty: with empty ones a server shows that it is alive.
async fn line(server: &mut Server, progress: &Progress) -> Result<String, Failure> {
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

/// A snapshot begins with its length, or with a mark that also follows it; after that mark nothing comes until it is acknowledged.
async fn download(server: &mut Server, dump: &mut File, progress: &Progress) -> Result<(), Failure> {
    let head = line(server, progress).await?;
    let (mark, length) =
        match (head.strip_prefix("$EOF:"), head.strip_prefix('$').and_then(|length| length.parse().ok())) {
            (Some(mark), _) => (mark.as_bytes(), usize::MAX),
            (None, Some(length)) => (&b""[..], length),
            (None, None) => return Err(refused(head.trim_start_matches('-')).doing("getting the snapshot")),
        };
    let mut written = 0;
    loop {
        let part = server.input.split_to(server.input.len().saturating_sub(mark.len()).min(length - written));
        dump.write_all(&part).map_err(no_room)?;
        written += part.len();
        if written == length || (!mark.is_empty() && server.input == mark) {
            server.input.advance(mark.len());
            return Ok(());
        }
        progress.set(0, format!("getting the snapshot: {}", human::size(written as u64)));
        server.fill().await?;
    }
}

fn no_room(error: io::Error) -> Failure {
    Failure::local("use a file in", &std::env::temp_dir(), &error).advise("TMPDIR names another folder")
}

/// Changes that have come and were not taken yet, in a file that is used from its beginning again whenever all were.
pub(super) struct Spool {
    file: File,
    written: Cell<u64>,
    taken: Cell<u64>,
    /// Why no more will come.
    failure: RefCell<Option<Failure>>,
    filled: Notify,
}

impl Spool {
    pub(super) fn new() -> Result<Self, Failure> {
        let file = tempfile::tempfile().map_err(no_room)?;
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

    /// Waits until there are bytes, and appends some. Nothing is lost if that is given up.
    pub(super) async fn take(&self, into: &mut BytesMut) -> Result<(), Failure> {
        while self.written.get() == 0 {
            self.failure.borrow().clone().map_or(Ok(()), Err)?;
            self.filled.notified().await;
        }
        // An incomplete command is parsed again from its start, so its buffer doubles to keep the total work linear.
        let count = (self.written.get() - self.taken.get()).min(TAKEN_BYTES.max(into.len() as u64));
        let mut bytes = vec![0; count as usize];
        self.file.read_exact_at(&mut bytes, self.taken.get()).map_err(no_room)?;
        into.extend_from_slice(&bytes);
        self.taken.set(self.taken.get() + count);
        if self.taken == self.written {
            self.taken.set(0);
            self.written.set(0);
        }
        Ok(())
    }
}
