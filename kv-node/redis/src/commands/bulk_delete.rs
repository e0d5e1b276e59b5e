//! FLUSHALL, FLUSHDB, and DEL with more keys than fit one write batch. They delete in chunks and are not atomic: other
//! clients can see a partial result.

use bytes::Bytes;
use kv_proto::slot::Slot;
use kv_resp::Reply;
use kv_values::args::{Args, quoted};
use kv_values::db::allows;

use super::{commands, later};
use crate::client::has_all;
use crate::failure::{Failure, Result, error};
use crate::session::{Session, job};
use crate::sizes::{number, page};

commands! { "server":
    "flushall" -1 User => later!(flush), "[ASYNC|SYNC]", "Deletes all keys of all databases.";
}

/// The most keys that DEL deletes atomically.
pub(super) const KEYS_MAX: usize = 2048;
/// Keys per chunk. A chunk fits one write batch even if all keys have the maximum length.
const PART_KEYS: usize = 256;

pub(super) async fn delete(session: &Session, args: Args<'_>) -> Result<Reply> {
    let database = session.client.settings().database;
    if let Some(permissions) = session.client.caller().permissions(database)?
        && let Some(key) = args.rest().iter().find(|key| !allows(&permissions.write, key))
    {
        return Err(format!("NOPERM this user has no permissions to access the '{}' key", quoted(key)).into());
    }
    // Sort by slot, so that each chunk touches few shards.
    let mut keys = args.rest().to_vec();
    keys.sort_by_cached_key(|key| Slot::of(key).get());
    Ok(in_parts(session, database, &keys).await?.into())
}

pub(super) async fn flush(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let _ = args.keyword("ASYNC") || args.keyword("SYNC");
    args.end()?;
    let is_all = args.name() == "flushall";
    let databases = if is_all { session.shared.node.databases() } else { vec![session.client.settings().database] };
    for &database in &databases {
        if session.client.caller().permissions(database)?.is_some_and(|permissions| !has_all(&permissions.write)) {
            return Err(error("NOPERM this user has no permissions to write all keys of this database"));
        }
    }
    for database in databases {
        let mut cursor = Bytes::from("0");
        loop {
            let scan = vec!["SCAN".into(), cursor, "COUNT".into(), KEYS_MAX.to_string().into()];
            let mut scan = session.admit(database, job(scan))?;
            // The keys are not returned to the client, so no read permission is needed.
            scan.rights = None;
            let (next, keys) = page(succeeded(session.evaluate(database, scan).await?.reply)?).ok_or(Failure::Close)?;
            in_parts(session, database, &keys).await?;
            cursor = next;
            if cursor == "0" {
                break;
            }
        }
    }
    Ok(Reply::OK)
}

async fn in_parts(session: &Session, database: u32, keys: &[Bytes]) -> Result<u64> {
    let mut deleted = 0;
    for part in keys.chunks(PART_KEYS) {
        if session.shared.stop.is_cancelled() || session.client.is_killed() {
            return Err(Failure::Close);
        }
        let words = std::iter::once("DEL".into()).chain(part.iter().cloned()).collect();
        deleted += number(Some(succeeded(session.ask(database, words).await?.reply)?)).unwrap_or(0);
    }
    Ok(deleted)
}

pub(super) fn succeeded(reply: Reply) -> Result<Reply> {
    if let Reply::Error(text) = reply { Err(Failure::Error(text)) } else { Ok(reply) }
}
