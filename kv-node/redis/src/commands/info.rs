//! INFO, and the commands about replication and persistence, such as WAIT and SAVE. A field of INFO is either
//! measured, or constant because kv lacks its mechanism, such as eviction or forks. All other fields of Redis are omitted.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use kv_resp::Reply;
use kv_values::args::{Args, integer, short_text};

use super::Handler::Now;
use super::session::mode;
use super::{all, cluster, commands, help, later};
use crate::client::{Port, reads_all};
use crate::failure::{Result, error};
use crate::node::NodeInfo;
use crate::session::{ClientCounts, Session};
use crate::sizes::DatabaseSize;
use crate::stats::unix_time;

commands! { "server":
    "info" -1 User => later!(info),
        "[section [section ...]]", "Reports statistics about this node, its clients and the databases.";
    "memory|stats" 2 User => later!(memory_stats), "", "Reports this node's resident memory, and the number of keys.";
    "memory|help" 2 User => Now(help), "", "Lists the subcommands of MEMORY.";
    "role" 1 User => Now(role), "", "Always returns master, because every node accepts writes.";
    "wait" 3 User => Now(wait),
        "numreplicas timeout",
        "Returns the number of followers that store each write before it is acknowledged. Never blocks.";
    "waitaof" 4 User => Now(wait),
        "numlocal numreplicas timeout",
        "Returns the number of disks that store each write before it is acknowledged. Never blocks.";
    "lastsave" 1 User => Now(|_, _| Ok(unix_time().as_secs().into())),
        "", "Returns the current time, because every acknowledged write is already on disk.";
    "save" 1 User => Now(|_, _| Ok(Reply::OK)), "", "Has no effect: every acknowledged write is already on disk.";
    "bgsave" -1 User => Now(save),
        "[SCHEDULE|CANCEL]", "Has no effect: every acknowledged write is already on disk.";
    "bgrewriteaof" 1 User => Now(|_, _| Ok(Reply::Status("Background append only file rewriting started".into()))),
        "", "Has no effect: logs are compacted automatically.";
}

type Fields = Vec<(String, String)>;

macro_rules! fields {
    ($($name:literal: $value:expr),+ $(,)?) => { vec![$(($name.to_owned(), $value.to_string())),+] };
}

type Section = fn(&Session, &NodeInfo) -> Fields;

/// The INFO sections, each with whether it is included by default. The Keyspace section is appended separately.
const SECTIONS: [(&str, bool, Section); 11] = [
    ("Server", true, server),
    ("Clients", true, clients),
    ("Memory", true, memory),
    ("Persistence", true, persistence),
    ("Stats", true, stats),
    ("Replication", true, replication),
    ("CPU", true, cpu),
    ("Commandstats", false, command_stats),
    ("Errorstats", true, error_stats),
    ("Latencystats", false, latency_stats),
    ("Cluster", true, |session, _| fields!["cluster_enabled": u8::from(session.client.port == Port::Cluster)]),
];

async fn info(session: &Session, args: Args<'_>) -> Result<Reply> {
    let names: Vec<String> = args.rest().iter().map(|name| short_text(name).to_lowercase()).collect();
    let has = |name: &str| names.iter().any(|asked| asked.eq_ignore_ascii_case(name));
    let is_asked = |name, is_usual| {
        has(name) || has("all") || has("everything") || (is_usual && (names.is_empty() || has("default")))
    };
    let node_info = session.shared.node.node_info();
    let asked = SECTIONS.iter().filter(|(name, is_usual, _)| is_asked(*name, *is_usual));
    let mut sections: Vec<_> = asked.map(|(name, _, fields)| text(name, &fields(session, &node_info))).collect();
    if is_asked("Keyspace", true) {
        sections.push(text("Keyspace", &keyspace(session).await?));
    }
    Ok(Reply::Text(sections.join("\r\n")))
}

fn text(name: &str, fields: &Fields) -> String {
    fields.iter().fold(format!("# {name}\r\n"), |mut text, (name, value)| {
        let _ = write!(text, "{name}:{value}\r\n");
        text
    })
}

fn server(session: &Session, node_info: &NodeInfo) -> Fields {
    fields![
        "redis_version": session.shared.node.redis_version(),
        "redis_mode": mode(session),
        "kv_version": node_info.version,
        "kv_cluster": node_info.cluster,
        "kv_node": node_info.node,
        "os": format!("{} {}", std::env::consts::OS, std::env::consts::ARCH),
        "arch_bits": usize::BITS,
        "process_id": std::process::id(),
        "run_id": format!("{:040x}", session.shared.run),
        "tcp_port": session.client.local.port(),
        "server_time_usec": unix_time().as_micros(),
        "uptime_in_seconds": node_info.uptime.as_secs(),
        "uptime_in_days": node_info.uptime.as_secs() / 86_400,
    ]
}

fn clients(session: &Session, node_info: &NodeInfo) -> Fields {
    let ClientCounts { connected, blocked, subscribed, tracking } = session.shared.client_counts();
    fields![
        "connected_clients": connected,
        "maxclients": node_info.connections_max,
        "blocked_clients": blocked,
        "pubsub_clients": subscribed,
        "tracking_clients": tracking,
        "total_blocking_keys": session.shared.waits.keys(),
    ]
}

fn memory(session: &Session, node_info: &NodeInfo) -> Fields {
    let used = session.shared.node.resident_bytes();
    let peak = memory_peak(session, used);
    let mut fields = fields![
        "used_memory": used,
        "used_memory_human": human(used),
        "used_memory_rss": used,
        "used_memory_rss_human": human(used),
        "used_memory_peak": peak,
        "used_memory_peak_human": human(peak),
        "used_memory_peak_perc": format!("{:.2}%", 100.0 * used as f64 / peak.max(1) as f64),
        "maxmemory": node_info.memory_budget,
        "maxmemory_human": human(node_info.memory_budget),
        "maxmemory_policy": "noeviction",
        "active_defrag_running": 0,
    ];
    if let Some(bytes) = node_info.system_memory {
        fields.extend(fields!["total_system_memory": bytes, "total_system_memory_human": human(bytes)]);
    }
    fields
}

fn memory_peak(session: &Session, used: u64) -> u64 {
    session.shared.stats.memory_peak.fetch_max(used, Ordering::Relaxed).max(used)
}

async fn memory_stats(session: &Session, _: Args<'_>) -> Result<Reply> {
    let keys: u64 = sizes(session).await?.values().map(|size| size.keys).sum();
    let used = session.shared.node.resident_bytes();
    let peak = memory_peak(session, used);
    Ok(Reply::record([
        ("peak.allocated", peak.into()),
        ("total.allocated", used.into()),
        ("keys.count", keys.into()),
        ("peak.percentage", (100.0 * used as f64 / peak.max(1) as f64).into()),
    ]))
}

fn human(bytes: u64) -> String {
    let unit = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')].into_iter().find(|(shift, _)| bytes >> shift > 0);
    unit.map_or(format!("{bytes}B"), |(shift, unit)| format!("{:.2}{unit}", bytes as f64 / (1_u64 << shift) as f64))
}

fn persistence(_: &Session, _: &NodeInfo) -> Fields {
    fields![
        "loading": 0,
        "async_loading": 0,
        "rdb_changes_since_last_save": 0,
        "rdb_bgsave_in_progress": 0,
        "rdb_last_save_time": unix_time().as_secs(),
        "rdb_last_bgsave_status": "ok",
        "rdb_last_bgsave_time_sec": -1,
        "rdb_current_bgsave_time_sec": -1,
        "rdb_saves": 0,
        "rdb_last_cow_size": 0,
        "aof_enabled": 1,
        "aof_rewrite_in_progress": 0,
        "aof_rewrite_scheduled": 0,
        "aof_last_rewrite_time_sec": -1,
        "aof_current_rewrite_time_sec": -1,
        "aof_last_bgrewrite_status": "ok",
        "aof_last_cow_size": 0,
        "module_fork_in_progress": 0,
        "module_fork_last_cow_size": 0,
    ]
}

fn stats(Session { shared, .. }: &Session, _: &NodeInfo) -> Fields {
    let stats = &shared.stats;
    let names = shared.channels.counts();
    let (total, [command_rate, input_rate, output_rate]) = stats.total_and_rates();
    fields![
        "total_connections_received": stats.connections.get(),
        "total_commands_processed": total,
        "instantaneous_ops_per_sec": command_rate as u64,
        "total_net_input_bytes": stats.input.bytes.get(),
        "total_net_output_bytes": stats.output.bytes.get(),
        "instantaneous_input_kbps": format!("{:.2}", input_rate / 1024.0),
        "instantaneous_output_kbps": format!("{:.2}", output_rate / 1024.0),
        "rejected_connections": stats.rejected_connections.load(Ordering::Relaxed),
        "expired_keys": stats.expired_keys.load(Ordering::Relaxed),
        "evicted_keys": 0,
        "keyspace_hits": stats.hits.get(),
        "keyspace_misses": stats.misses.get(),
        "pubsub_channels": names.channels,
        "pubsub_patterns": names.patterns,
        "pubsubshard_channels": names.shards,
        "kv_pubsub_lost_messages": shared.relay.lost.load(Ordering::Relaxed),
        "latest_fork_usec": 0,
        "total_forks": 0,
        "migrate_cached_sockets": 0,
        "active_defrag_hits": 0,
        "active_defrag_misses": 0,
        "active_defrag_key_hits": 0,
        "active_defrag_key_misses": 0,
        "tracking_total_keys": shared.tracking.key_count(),
        "total_error_replies": stats.errors.lock().values().sum::<u64>(),
        "total_reads_processed": stats.input.transfers.get(),
        "total_writes_processed": stats.output.transfers.get(),
    ]
}

fn cpu(session: &Session, _: &NodeInfo) -> Fields {
    let time = session.shared.node.cpu_time();
    fields![
        "used_cpu_sys": format!("{:.6}", time.system_seconds),
        "used_cpu_user": format!("{:.6}", time.user_seconds),
        "used_cpu_sys_children": "0.000000",
        "used_cpu_user_children": "0.000000",
    ]
}

/// Redisson compares `connected_slaves` with the result of WAIT.
fn replication(_: &Session, node_info: &NodeInfo) -> Fields {
    fields!["role": "master", "connected_slaves": followers(node_info), "master_failover_state": "no-failover"]
}

/// Returns the number of followers in a quorum.
fn followers(node_info: &NodeInfo) -> u64 {
    (node_info.replicas / 2).into()
}

fn command_stats(session: &Session, _: &NodeInfo) -> Fields {
    let entries = session.shared.stats.called().filter_map(|(number, calls)| {
        let count = calls.count();
        let micros = calls.micros.get();
        let rejected = calls.rejected.get();
        let failed = calls.failed.get();
        let mean = micros as f64 / count.max(1) as f64;
        let figures = format!(
            "calls={count},usec={micros},usec_per_call={mean:.2},rejected_calls={rejected},failed_calls={failed}"
        );
        Some((format!("cmdstat_{}", all().get(number)?.spec.name), figures))
    });
    entries.collect()
}

fn latency_stats(session: &Session, _: &NodeInfo) -> Fields {
    let entries = session.shared.stats.called().filter_map(|(number, calls)| {
        let [median, high, highest] = calls.latencies.quantiles([500, 990, 999])?;
        let figures = format!("p50={median}.000,p99={high}.000,p99.9={highest}.000");
        Some((format!("latency_percentiles_usec_{}", all().get(number)?.spec.name), figures))
    });
    entries.collect()
}

fn error_stats(session: &Session, _: &NodeInfo) -> Fields {
    let errors = session.shared.stats.errors.lock();
    errors.iter().map(|(kind, count)| (format!("errorstat_{kind}"), format!("count={count}"))).collect()
}

/// Returns the sizes of the databases that have keys and that the user may see. The cluster port reports only the slots
/// that this node leads, because cluster clients add up the replies of all nodes.
async fn sizes(session: &Session) -> Result<BTreeMap<u32, DatabaseSize>> {
    let shared = &session.shared;
    let may_observe = session.identity()?.may_observe;
    let caller = session.client.caller();
    let local = (session.client.port == Port::Cluster).then(|| cluster::count_unrestricted(session.clone()).boxed());
    let cache = if local.is_some() { &shared.local_sizes } else { &shared.sizes };
    let mut sizes = cache.get(&shared.node, &shared.tasks, &shared.stop, local).await;
    sizes.retain(|database, size| size.keys > 0 && (may_observe || reads_all(&*caller, *database)));
    Ok(sizes)
}

async fn keyspace(session: &Session) -> Result<Fields> {
    let entries = sizes(session).await?.into_iter().map(|(database, size)| {
        (format!("db{database}"), format!("keys={},expires={},avg_ttl={}", size.keys, size.expiring, size.mean_ttl_ms))
    });
    Ok(entries.collect())
}

fn role(_: &Session, _: Args<'_>) -> Result<Reply> {
    Ok(Reply::Array(vec!["master".into(), Reply::Integer(0), Reply::Array(Vec::new())]))
}

fn wait(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let timeout = args.take_last()?;
    while !args.is_empty() {
        args.integer()?;
    }
    if integer(timeout).ok_or(error("ERR timeout is not an integer or out of range"))? < 0 {
        return Err(error("ERR timeout is negative"));
    }
    let followers = followers(&session.shared.node.node_info());
    Ok(if args.name() == "wait" { followers.into() } else { Reply::array([1, followers]) })
}

fn save(_: &Session, mut args: Args<'_>) -> Result<Reply> {
    if args.rest().len() == 1 && args.keyword("CANCEL") {
        return Err(error("ERR Background saving is currently not in progress or scheduled"));
    }
    args.keyword("SCHEDULE");
    args.end()?;
    Ok(Reply::Status("Background saving started".into()))
}
