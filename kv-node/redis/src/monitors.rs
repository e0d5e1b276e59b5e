//! MONITOR: streams the commands that this node's clients send to the connections that asked for them.
//!
//! Invariants:
//! - Commands carry keys and values, so a monitor sees one only while its user has the observe permission and may read
//!   the command's whole database.
//! - A monitor has an audit event in a database that audits reads before it sees a command of that database.
//! - Credentials are never shown.
//! - Lock order: the monitor list, then one client's state, then its audited databases.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kv_resp::Reply;
use parking_lot::{Mutex, RwLock};

use crate::client::{Client, reads_all};
use crate::node::Caller;
use crate::stats::unix_time;

/// A command is truncated at about this size, so that one large value does not overflow a monitor's output buffer.
const LINE_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Monitors {
    clients: RwLock<BTreeMap<u64, Monitor>>,
    is_active: AtomicBool,
}

struct Monitor {
    client: Arc<Client>,
    /// The databases in which the monitor has an audit event.
    audited: Mutex<BTreeSet<u32>>,
}

pub(crate) fn may_monitor(caller: &dyn Caller, database: u32) -> bool {
    caller.identity().is_ok_and(|identity| identity.may_observe) && reads_all(caller, database)
}

impl Monitors {
    /// Returns whether there are monitors. Takes no lock.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Adds a monitor, and confirms that before its first line.
    pub(crate) fn add(&self, client: &Arc<Client>) {
        let mut clients = self.clients.write();
        clients.insert(client.id, Monitor { client: Arc::clone(client), audited: Mutex::default() });
        self.is_active.store(true, Ordering::Relaxed);
        let mut state = client.state.lock();
        state.settings.is_monitor = true;
        client.push_reply(&mut state, &Reply::OK);
    }

    pub(crate) fn remove(&self, client: &Client) {
        if client.settings().is_monitor {
            let mut clients = self.clients.write();
            clients.remove(&client.id);
            self.is_active.store(!clients.is_empty(), Ordering::Relaxed);
        }
    }

    /// Shows a command to the monitors other than its sender. `name` is the command's name in the command table.
    pub(crate) fn show(&self, sender: &Client, database: u32, name: &str, words: &[Bytes]) {
        let now = unix_time();
        let source = format!("{}.{:06} [{database} {}]", now.as_secs(), now.subsec_micros(), sender.address);
        let line = Reply::Status((source + &arguments(name, words)).into());
        for Monitor { client, audited } in self.clients.read().values().filter(|monitor| monitor.client.id != sender.id)
        {
            let mut state = client.state.lock();
            if may_monitor(&*state.caller, database) {
                let mut audited = audited.lock();
                if !audited.contains(&database) && state.caller.audit_read(database, "monitor") {
                    audited.insert(database);
                }
                client.push_reply(&mut state, &line);
            }
        }
    }
}

/// Quotes the words of a command, each after a space.
fn arguments(name: &str, words: &[Bytes]) -> String {
    // All options of HELLO are hidden, because a malformed call may have its password anywhere.
    let public_words = match name {
        "auth" => 1,
        "hello" => 2,
        _ => usize::MAX,
    };
    let mut line = String::new();
    for (index, word) in words.iter().enumerate() {
        let Some(room @ 1..) = LINE_BYTES_MAX.checked_sub(line.len()) else {
            let _ = write!(line, " \"... ({} more arguments)\"", words.len() - index);
            break;
        };
        let word: &[u8] = if index < public_words { word } else { b"(redacted)" };
        line.push_str(" \"");
        for &byte in word.iter().take(room) {
            match byte {
                b'\'' => line.push('\''),
                7 => line.push_str("\\a"),
                8 => line.push_str("\\b"),
                _ => line.extend(byte.escape_ascii().map(char::from)),
            }
        }
        if word.len() > room {
            let _ = write!(line, "... ({} more bytes)", word.len() - room);
        }
        line.push('"');
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_escaped_and_truncated() {
        assert_eq!(arguments("get", &[Bytes::from_static(b"'\"\\\r\n\x07\xff")]), r#" "'\"\\\r\n\a\xff""#);
        let line = arguments("set", &[vec![b'x'; LINE_BYTES_MAX + 5].into(), "EX".into(), "1".into()]);
        assert!(line.ends_with(r#"x... (5 more bytes)" "... (2 more arguments)""#));
    }
}
