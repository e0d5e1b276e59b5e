//! Reports the keys that a request reads and writes to the tracking table, for client-side caching.
//!
//! Not here: the table and its invalidations (`tracking`).

use bytes::Bytes;
use kv_resp::Reply;
use kv_values::db::allows;
use kv_values::spec::Effect;

use super::Connection;
use crate::client::TrackingMode;
use crate::commands::{Command, Handler};
use crate::failure::Result;

/// The keys of an in-flight request that matter to client-side caches.
#[derive(Default)]
pub(super) struct CachedKeys {
    database: u32,
    /// Keys whose values the client may cache.
    read: Vec<Bytes>,
    /// Whether the reply may depend on hash fields, which can expire.
    reads_fields: bool,
    written: Vec<Bytes>,
    /// Whether a reply of 0 means that nothing was written.
    is_conditional: bool,
    /// Keys that are no longer tracked because of NOLOOP. They are invalidated if the write fails.
    forgotten: Vec<Bytes>,
}

/// Returns whether a command replaces all its keys unless it fails. NOLOOP applies only to these commands, because the
/// watch does not tell which client made a change.
fn overwrites(command: &Command, words: &[Bytes]) -> bool {
    let is_expiry =
        |word: &Bytes| ["EX", "PX", "EXAT", "PXAT"].iter().any(|one| word.eq_ignore_ascii_case(one.as_bytes()));
    match (command.spec.name, words) {
        ("set", [_, _, _]) | ("setex" | "psetex" | "mset" | "getset", _) => true,
        ("set", [_, _, _, option, _]) => is_expiry(option),
        _ => false,
    }
}

impl Connection {
    /// Registers the keys of a request that is about to run. Returns `None` if the request must wait until its database
    /// is watched.
    pub(super) fn register_keys(&self, command: &'static Command, words: &[Bytes]) -> Option<Box<CachedKeys>> {
        let tracking = &self.session.shared.tracking;
        let client = &self.session.client;
        let database = self.settings.database;
        let commands = || self.transaction.run_by(command).chain([(command, words)]);
        let keys_of = |is_chosen: fn(&Command) -> bool| -> Vec<Bytes> {
            let chosen = commands().filter(|(command, _)| is_chosen(command));
            chosen.flat_map(|(command, words)| command.spec.keys.iter(words)).cloned().collect()
        };
        let mut keys = Box::new(CachedKeys {
            database,
            written: keys_of(|command| command.spec.effect.writes()),
            is_conditional: command.spec.name.ends_with("nx"),
            ..CachedKeys::default()
        });
        let Some(options) = self.settings.tracking else { return Some(keys) };
        let is_caching_set = client.state.lock().is_caching_set;
        let is_tracked = match options.mode {
            TrackingMode::Default | TrackingMode::Broadcast => true,
            TrackingMode::OptIn => is_caching_set || commands().any(|(one, _)| one.spec.name == "client|caching"),
            TrackingMode::OptOut => !is_caching_set,
        };
        if is_tracked && let Ok(permissions) = client.caller().permissions(database) {
            keys.read = keys_of(|command| command.reads() || command.spec.effect == Effect::Script);
            keys.reads_fields = commands().any(|(one, _)| one.group == "hash" || one.spec.effect == Effect::Script);
            keys.read.retain(|key| permissions.as_ref().is_none_or(|permissions| allows(&permissions.read, key)));
        }
        if !keys.read.is_empty() && !tracking.begin_read(client, database, &keys.read) {
            return None;
        }
        if options.skips_own_writes && overwrites(command, words) {
            keys.forgotten = tracking.forget(client, database, &keys.written);
        }
        // CLIENT CACHING applies to the next command, or to all of the next transaction.
        if is_caching_set && !matches!(command.run, Handler::Multi) && !command.spec.name.starts_with("client|") {
            client.state.lock().is_caching_set = false;
        }
        Some(keys)
    }

    /// Invalidates the keys that a request has written. Call this before buffering its reply.
    pub(super) fn report_writes(&self, keys: &CachedKeys, result: &Result<Reply>) {
        let tracking = &self.session.shared.tracking;
        // A write that is skipped here although it changed a key is still reported by the watch.
        match result {
            _ if keys.written.is_empty() => {}
            Err(_) | Ok(Reply::Error(_)) => tracking.invalidate(&self.session.client, &keys.forgotten),
            Ok(Reply::Null | Reply::NullArray) => {}
            Ok(Reply::Integer(0)) if keys.is_conditional => {}
            Ok(_) => tracking.written(keys.database, &keys.written),
        }
    }

    /// Completes the tracked reads of a request. Call this after buffering its reply.
    pub(super) fn report_reads(&self, keys: &CachedKeys) {
        if !keys.read.is_empty() {
            self.session.shared.tracking.end_read(&self.session.client, &keys.read);
        }
        if keys.reads_fields {
            self.session.shared.tracking.hashes_read(keys.database, &keys.read);
        }
    }
}
