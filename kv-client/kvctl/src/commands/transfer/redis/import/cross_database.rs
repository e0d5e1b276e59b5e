//! Applies the replicated writes that span two databases: MOVE, COPY with DB, and SWAPDB.
//!
//! No command of the cluster spans databases. The import therefore reads a key back from one database and writes it to
//! the other. It never reads from the Redis server, whose keys already have later changes.
//!
//! Invariants:
//! - a key is read only after all earlier writes to its database were applied;
//! - expiry times stay shifted, and are recorded under the key's new database;
//! - if a key's new value is unknown, the key is deleted and reported, because its previous value would be wrong.
//!
//! Not here: recognizing these commands (`changes`), reading keys (`read_back`).

use std::io::{self, BufRead, BufReader, BufWriter, Seek as _, Write};

use bytes::Bytes;
use kv_client::Redis;
use kv_dumps::redis::Typed;
use kv_proto::limits::KEY_BYTES_MAX;

use super::changes::Transfer;
use super::deferred_expiry::DeferredExpiries;
use super::read_back::{KEYS_MAX, KeyReader, StoredKey};
use super::rebuild;
use super::replica::temp_file_failure;
use super::report::reason;
use super::writer::Writer;
use crate::commands::data::redis::replies::{Scan, count, read_failure, words};
use crate::io::exit::Failure;

/// Consecutive transfers from one database to one other. None of them writes a key that another reads, so their keys
/// are read together.
#[derive(Default)]
pub(super) struct Transfers(Vec<Transfer>);

impl Transfers {
    /// Queues a transfer. The caller must [`apply`](Self::apply) the queue before any other write.
    pub(super) async fn add(
        &mut self,
        transfer: Transfer,
        writer: &mut Writer<'_>,
        expiries: &mut DeferredExpiries,
    ) -> Result<(), Failure> {
        let Transfer { from, to, .. } = transfer;
        if self.0.len() == KEYS_MAX
            || from == to
            || self.0.last().is_some_and(|last| (last.from, last.to) != (from, to))
        {
            self.apply(writer, expiries).await?;
        }
        self.0.push(transfer);
        Ok(())
    }

    /// Passes the effects of the queued transfers to the writer.
    pub(super) async fn apply(
        &mut self,
        writer: &mut Writer<'_>,
        expiries: &mut DeferredExpiries,
    ) -> Result<(), Failure> {
        let Some(&Transfer { from, to, .. }) = self.0.first() else { return Ok(()) };
        let mut reader = None;
        if writer.takes(from) && writer.takes(to) {
            let keys = Vec::from_iter(self.0.iter().map(|transfer| transfer.source.clone()));
            reader = Some(KeyReader::open(writer.flushed(from).await?, &keys).await?);
        }
        for transfer in std::mem::take(&mut self.0) {
            let stored = match &mut reader {
                Some(reader) => reader.read().await?,
                None => None,
            };
            if let Some(why) = loss(&transfer, stored.is_some(), writer) {
                writer.report.miss(&format!("{}: {why}", transfer.name()), to, &transfer.target);
            }
            replace(to, &transfer.target, stored, writer, expiries).await?;
            if transfer.is_move {
                replace(from, &transfer.source, None, writer, expiries).await?;
            }
        }
        Ok(())
    }
}

/// Returns why the target key of a transfer is not imported, if the user has selected its database.
fn loss(transfer: &Transfer, has_value: bool, writer: &Writer<'_>) -> Option<&'static str> {
    if !writer.wants(transfer.to) {
        None
    } else if !writer.takes(transfer.to) {
        Some(reason::HIGH_DATABASE)
    } else if !writer.wants(transfer.from) {
        Some(reason::UNSELECTED_DATABASE)
    } else if transfer.target.len() > KEY_BYTES_MAX {
        Some(reason::LARGE_KEY)
    } else {
        (!has_value).then_some(reason::MISSING_SOURCE)
    }
}

/// Replaces or deletes a key, unless the import does not store it.
async fn replace(
    database: u64,
    key: &Bytes,
    stored: Option<StoredKey>,
    writer: &mut Writer<'_>,
    expiries: &mut DeferredExpiries,
) -> Result<(), Failure> {
    if !writer.takes(database) || key.len() > KEY_BYTES_MAX {
        return Ok(());
    }
    expiries.forget(database, key);
    let mut commands = vec![words!["DEL", key]];
    if let Some(StoredKey { value, expires_ms }) = stored {
        let has_field_expiry = matches!(&value, Typed::Hash(fields) if fields.iter().any(|(.., at)| at.is_some()));
        if has_field_expiry || expires_ms.is_some() {
            expiries.record(database, key, has_field_expiry);
        }
        commands.extend(rebuild::commands(key, value));
        commands.extend(expires_ms.map(|at| words!["PEXPIREAT", key, at.to_string()]));
    }
    writer.add(database, commands).await
}

/// Exchanges the keys of two databases.
pub(super) async fn swap(
    databases: [u64; 2],
    writer: &mut Writer<'_>,
    expiries: &mut DeferredExpiries,
) -> Result<(), Failure> {
    let [first, second] = databases;
    if first == second || !(writer.wants(first) || writer.wants(second)) {
        return Ok(());
    }
    if !(writer.takes(first) && writer.takes(second)) {
        let are_selected = writer.wants(first) && writer.wants(second);
        let why = if are_selected { reason::HIGH_DATABASE } else { reason::UNSELECTED_DATABASE };
        writer.report.miss_some(&format!("SWAPDB: {why}"), 1);
        writer.empty(first).await?;
        return writer.empty(second).await;
    }
    // A scan during the exchange would also find keys that were already exchanged, so the names are listed first.
    let mut file = tempfile::tempfile().map_err(temp_file_failure)?;
    list_names(databases, writer, &mut BufWriter::new(&file)).await?;
    file.rewind().map_err(temp_file_failure)?;
    let mut names = BufReader::new(file);
    loop {
        let keys = read_names(&mut names).map_err(temp_file_failure)?;
        if keys.is_empty() {
            return Ok(());
        }
        let mut first_keys = KeyReader::open(writer.flushed(first).await?, &keys).await?;
        let mut second_keys = KeyReader::open(writer.flushed(second).await?, &keys).await?;
        for key in &keys {
            let (in_first, in_second) = (first_keys.read().await?, second_keys.read().await?);
            replace(first, key, in_second, writer, expiries).await?;
            replace(second, key, in_first, writer, expiries).await?;
        }
    }
}

/// Writes each name that either database has, once. A database that is not claimed has no imported keys.
async fn list_names(databases: [u64; 2], writer: &mut Writer<'_>, file: &mut impl Write) -> Result<(), Failure> {
    let mut listed = None;
    for database in writer.claimed().into_iter().filter(|database| databases.contains(database)) {
        let redis = writer.flushed(database).await?;
        let mut scan = Scan::new(&redis, "*");
        while let Some(page) = scan.next().await? {
            for keys in page.chunks(KEYS_MAX) {
                let new = match &listed {
                    Some(listed) => missing_keys(listed, keys).await?,
                    None => keys.to_vec(),
                };
                write_names(file, &new).map_err(temp_file_failure)?;
            }
        }
        listed = Some(writer.redis(database));
    }
    file.flush().map_err(temp_file_failure)
}

/// Returns the keys that the database does not have.
async fn missing_keys(redis: &Redis, keys: &[Bytes]) -> Result<Vec<Bytes>, Failure> {
    let replies = redis.transaction(keys.iter().map(|key| words!["EXISTS", key])).await;
    let replies = replies.map_err(|error| read_failure(&error, "list keys"))?;
    Ok(keys.iter().zip(replies).filter(|(_, reply)| count(reply) == Some(0)).map(|(key, _)| key.clone()).collect())
}

/// Appends names, each after its length.
fn write_names(file: &mut impl Write, names: &[Bytes]) -> io::Result<()> {
    for name in names {
        file.write_all(&name.len().to_le_bytes())?;
        file.write_all(name)?;
    }
    Ok(())
}

/// Reads up to [`KEYS_MAX`] of the names that [`write_names`] wrote.
fn read_names(file: &mut impl BufRead) -> io::Result<Vec<Bytes>> {
    let mut names = Vec::new();
    while names.len() < KEYS_MAX && !file.fill_buf()?.is_empty() {
        let mut length = [0; size_of::<usize>()];
        file.read_exact(&mut length)?;
        let mut name = vec![0; usize::from_le_bytes(length)];
        file.read_exact(&mut name)?;
        names.push(name.into());
    }
    Ok(names)
}
