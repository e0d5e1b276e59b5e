//! The CONFIG commands, limited to the Redis settings that have an equivalent here.

use kv_resp::Reply;
use kv_values::args::{Args, quoted};

use super::Handler::Now;
use super::{commands, help, later};
use crate::channels::glob;
use crate::client::{DATABASES, Port, UNREAD_BYTES_MAX};
use crate::failure::{Result, error};
use crate::request::{BULK_BYTES_MAX, REQUEST_BYTES_MAX};
use crate::session::Session;
use crate::stats::SLOW_MAX;

commands! { "server":
    "config|get" -3 Observer => Now(get),
        "parameter [parameter ...]", "Returns the settings whose names match the patterns.";
    "config|set" -4 User => later!(set),
        "parameter value [parameter value ...]", "Changes notify-keyspace-events on all nodes.";
    "config|resetstat" 2 Operator => Now(reset), "", "Resets the counters and latencies in this node's INFO.";
    "config|help" 2 User => Now(help), "", "Lists the subcommands of CONFIG.";
}

const NOTIFICATIONS: &str = "notify-keyspace-events";
/// The event classes that `A` stands for, in the order of CONFIG GET.
const ALL_CLASSES: &str = "g$lshzxetd";
/// The remaining flags of `notify-keyspace-events`, in the order of CONFIG GET.
const OTHER_FLAGS: &str = "nKEm";
const PATTERNS_MAX: usize = 1024;

fn settings(session: &Session) -> Vec<(&'static str, String)> {
    let node_info = session.shared.node.node_info();
    let listen = node_info.listen.unwrap_or(session.client.local);
    vec![
        ("appendfsync", "always".into()),
        ("appendonly", "yes".into()),
        ("bind", listen.ip().to_string()),
        ("client-output-buffer-limit", format!("normal 0 0 0 slave 0 0 0 pubsub {UNREAD_BYTES_MAX} 0 0")),
        ("client-query-buffer-limit", REQUEST_BYTES_MAX.to_string()),
        ("cluster-enabled", if session.client.port == Port::Cluster { "yes" } else { "no" }.into()),
        ("cluster-require-full-coverage", "no".into()),
        ("databases", DATABASES.to_string()),
        ("latency-monitor-threshold", node_info.slow.as_millis().to_string()),
        ("maxclients", node_info.connections_max.to_string()),
        ("maxmemory", node_info.memory_budget.to_string()),
        ("maxmemory-policy", "noeviction".into()),
        (NOTIFICATIONS, node_info.notifications),
        ("port", listen.port().to_string()),
        ("proto-max-bulk-len", BULK_BYTES_MAX.to_string()),
        ("save", String::new()),
        ("slowlog-log-slower-than", node_info.slow.as_micros().to_string()),
        ("slowlog-max-len", SLOW_MAX.to_string()),
        ("timeout", "0".into()),
    ]
}

fn get(session: &Session, args: Args<'_>) -> Result<Reply> {
    if args.rest().len() > PATTERNS_MAX {
        return Err(error("ERR too many patterns"));
    }
    let globs = args.rest().iter().map(|pattern| glob(&pattern.to_ascii_lowercase())).collect::<Result<Vec<_>>>()?;
    let asked =
        settings(session).into_iter().filter(|(name, _)| globs.iter().any(|glob| glob.matches(name.as_bytes())));
    Ok(Reply::record(asked.map(|(name, value)| (name, value.into()))))
}

async fn set(session: &Session, args: Args<'_>) -> Result<Reply> {
    let mut flags = String::new();
    for [name, value] in args.pairs()? {
        let failed = |why| format!("ERR CONFIG SET failed (possibly related to argument '{}') - {why}", quoted(name));
        if !name.eq_ignore_ascii_case(NOTIFICATIONS.as_bytes()) {
            return Err(
                failed("only notify-keyspace-events can be set here; use `kvctl settings` for other settings").into()
            );
        }
        flags = ordered(value).ok_or_else(|| failed("Invalid event class character. Use 'Ag$lshzxeKEtmdn'."))?;
    }
    session.client.caller().set_notifications(&flags).await?;
    Ok(Reply::OK)
}

/// Returns the flags in canonical order, or `None` if one is unknown.
fn ordered(flags: &[u8]) -> Option<String> {
    let set = |letters: &str| letters.chars().filter(|letter| flags.contains(&(*letter as u8))).collect::<String>();
    let classes =
        if flags.contains(&b'A') || set(ALL_CLASSES) == ALL_CLASSES { "A".to_owned() } else { set(ALL_CLASSES) };
    let is_known = |letter: char| letter == 'A' || ALL_CLASSES.contains(letter) || OTHER_FLAGS.contains(letter);
    flags.iter().all(|letter| is_known((*letter).into())).then(|| classes + &set(OTHER_FLAGS))
}

fn reset(session: &Session, _: Args<'_>) -> Result<Reply> {
    session.shared.stats.reset();
    Ok(Reply::OK)
}
