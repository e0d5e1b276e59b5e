//! Validates a node's configuration: the range of each setting, and the constraints between settings. No I/O.

use std::net::IpAddr;
use std::time::Duration;

use kv_proto::address::{HTTP_PORT, PORT};
use kv_proto::duration::TIMER_MAX;
use kv_proto::limits::{KEYSPACE_SHARDS_MAX, MESSAGE_BYTES_MAX};
use kv_proto::placement::zone_error;
use kv_resp::RedisVersion;

use super::errors::SettingError;
use super::{Config, Memory};

/// More threads than any machine has cores; a larger value is a typo.
const WORKER_THREADS_MAX: u32 = 1024;

/// The standard port of OTLP over gRPC.
const OTLP_PORT: u16 = 4317;

/// Returns all validation errors.
pub(super) fn check(config: &Config) -> Vec<SettingError> {
    let mut errors = Vec::new();
    let mut need = |holds: bool, key: &str, why: String| {
        if !holds {
            errors.push(SettingError::new(key, why));
        }
    };

    need(
        config.is_in_memory() || !config.data_dir.as_os_str().is_empty(),
        "data_dir",
        "is required: pass this node's data directory with --data-dir, or --dev to keep no data".to_owned(),
    );
    need(
        config.backup_folder.as_os_str().is_empty() || config.backup_folder.is_absolute(),
        "backup_folder",
        "must be an absolute path, so that it does not depend on the node's working directory".to_owned(),
    );
    address(&mut need, "advertise", &config.advertise, PORT);
    address(&mut need, "http_advertise", &config.http_advertise, HTTP_PORT);
    let mut ports = vec![
        ("listen", Some(config.listen)),
        ("http_listen", Some(config.http_listen)),
        ("redis_listen", config.redis_listen),
        ("redis_cluster_listen", config.redis_cluster_listen),
    ];
    ports.extend(config.etcd_listen.iter().map(|etcd| ("etcd_listen", Some(etcd.address))));
    for (at, (key, address)) in ports.iter().copied().enumerate() {
        let Some(address) = address.filter(|address| address.port() != 0) else { continue };
        if let Some((other, _)) = ports.iter().take(at).find(|(_, other)| *other == Some(address)) {
            need(false, key, format!("is {address}, the same as {other}: choose another port"));
        }
    }
    need(
        (100..=3_600_000).contains(&config.etcd_progress_interval.as_millis()),
        "etcd_progress_interval",
        "must be from 100ms to 1h".to_owned(),
    );
    need(
        config.redis_notifications.chars().all(|letter| "KEAg$lshzxetmdn".contains(letter)),
        "redis_notifications",
        "may contain only K, E, and either A or letters from g$lshzxt".to_owned(),
    );
    if !config.redis_version.is_empty()
        && let Err(why) = config.redis_version.parse::<RedisVersion>()
    {
        need(false, "redis_version", why);
    }
    if !config.otlp_endpoint.is_empty() {
        address(&mut need, "otlp_endpoint", config.otlp_endpoint.trim_start_matches("http://"), OTLP_PORT);
    }
    for host in &config.http_hosts {
        need(
            !host.contains([':', '/', '*']),
            "http_hosts",
            format!("{host:?} is not a plain host name, as in kv.example.org"),
        );
    }
    for name in &config.tls_names {
        need(
            is_certificate_name(name),
            "tls_names",
            format!("{name:?} is not a host name or an IP address without a port, as in kv.example.org"),
        );
    }
    if let Some(why) = zone_error(&config.zone) {
        need(false, "zone", why);
    }
    for seed in &config.join {
        address(&mut need, "join", seed, PORT);
    }
    let twice =
        config.join.iter().enumerate().find(|(at, seed)| config.join.iter().take(*at).any(|other| other == *seed));
    need(twice.is_none(), "join", format!("names {} twice", twice.map_or("", |(_, seed)| seed)));
    need(config.bootstrap_nodes <= 64, "bootstrap_nodes", "must be at most 64".to_owned());
    need(
        config.default_shards <= KEYSPACE_SHARDS_MAX,
        "default_shards",
        format!("must be at most {KEYSPACE_SHARDS_MAX}"),
    );

    let named = |path: &std::path::Path| !path.as_os_str().is_empty();
    need(
        named(&config.tls_cert) == named(&config.tls_key),
        if named(&config.tls_cert) { "tls_key" } else { "tls_cert" },
        "is required too: a certificate and its private key must be set together".to_owned(),
    );
    need(
        !config.encrypt_at_rest || named(&config.cluster_secret_file) || named(&config.join_token_file),
        "cluster_secret_file",
        "is required with encrypt_at_rest: the cluster secret protects the storage keys (kvctl cluster-secret)"
            .to_owned(),
    );
    for (key, value) in [("jwt_issuer", &config.jwt_issuer), ("jwt_audience", &config.jwt_audience)] {
        let is_said = !named(&config.jwks_file) || !value.is_empty();
        need(
            is_said,
            key,
            "is required with jwks_file, so that tokens issued for other services are refused".to_owned(),
        );
    }
    need(
        !named(&config.tls_cert) || named(&config.cluster_secret_file),
        "cluster_secret_file",
        "is required with tls_cert: nodes authenticate each other with the cluster secret (kvctl \
         cluster-secret)"
            .to_owned(),
    );

    for (key, value) in [
        ("heartbeat_interval", config.heartbeat_interval),
        ("disk_check_interval", config.disk_check_interval),
        ("handshake_timeout", config.handshake_timeout),
        ("keepalive_interval", config.keepalive_interval),
        ("keepalive_timeout", config.keepalive_timeout),
        ("flush_interval", config.flush_interval),
        ("clock_offset_max", config.clock_offset_max),
        ("hibernate_after", config.hibernate_after),
        ("shutdown_timeout", config.shutdown_timeout),
    ] {
        need(!value.is_zero(), key, "must be more than zero".to_owned());
        need(value <= TIMER_MAX, key, "must be at most 10000 years".to_owned());
    }
    for (key, value) in
        [("election_timeout_max", config.election_timeout_max), ("check_interval", config.check_interval)]
    {
        need(value <= TIMER_MAX, key, "must be at most 10000 years".to_owned());
    }
    let silence = config.node_silence_max;
    need(
        silence.is_zero() || silence >= Duration::from_secs(1),
        "node_silence_max",
        "must be at least 1s, or every restart moves replicas; 0 moves none".to_owned(),
    );
    let tripled = config.heartbeat_interval.saturating_mul(3);
    need(
        tripled <= config.election_timeout_min,
        "election_timeout_min",
        "must be at least three times heartbeat_interval, or one lost heartbeat starts an election".to_owned(),
    );
    need(
        config.election_timeout_min < config.election_timeout_max,
        "election_timeout_max",
        "must be above election_timeout_min, to avoid split votes".to_owned(),
    );

    for (key, value) in [
        ("connection_requests_max", config.connection_requests_max),
        ("requests_max", config.requests_max),
        ("stream_calls_max", config.stream_calls_max),
    ] {
        need(value > 0, key, "must be at least 1".to_owned());
    }
    let message = u64::try_from(MESSAGE_BYTES_MAX).unwrap_or(u64::MAX);
    need(
        config.stream_bytes_max >= message,
        "stream_bytes_max",
        "must be at least 8MiB, the maximum message size".to_owned(),
    );
    need(
        config.worker_threads <= WORKER_THREADS_MAX,
        "worker_threads",
        format!("must be at most {WORKER_THREADS_MAX}"),
    );
    memory(&mut need, config);
    super::in_memory::check(&mut need, config);
    if let Err(error) = super::log_filter::parse(&config.log) {
        need(false, "log", format!("is not a valid log filter: {error}"));
    }
    errors
}

/// Whether a name is an IP address, or a DNS name that may begin with a wildcard.
fn is_certificate_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let mut labels = name.strip_prefix("*.").unwrap_or(name).split('.');
    name.parse::<IpAddr>().is_ok() || labels.all(|label| !label.is_empty() && label.bytes().all(is_allowed))
}

/// Checks that each memory share is large enough, and that their sum fits the budget.
fn memory(need: &mut impl FnMut(bool, &str, String), config: &Config) {
    let shares = config.memory();
    need(
        config.memory_budget() >= Memory::BUDGET_MIN,
        "memory_budget",
        "must be at least 128MiB: a node without data needs half of that".to_owned(),
    );
    need(
        shares.requests >= config.stream_bytes_max,
        "request_bytes_max",
        "must be at least stream_bytes_max (it is up to an eighth of memory_budget unless it is set)".to_owned(),
    );
    for (key, value) in
        [("log_cache", shares.log), ("data_cache", shares.data_cache), ("data_write_buffer", shares.data_write_buffer)]
    {
        need(value >= 1 << 20, key, "must be at least 1MiB".to_owned());
    }
    need(
        shares.total() <= config.memory_budget(),
        "memory_budget",
        format!(
            "is less than the sum of its parts (log_cache, data_cache, data_write_buffer, twice request_bytes_max): {}",
            bytesize::ByteSize(shares.total())
        ),
    );
}

fn address(need: &mut impl FnMut(bool, &str, String), key: &str, address: &str, port: u16) {
    if let Err(error) = kv_proto::address::check(address, port) {
        return need(false, key, error.to_string());
    }
    let unspecified = address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_unspecified());
    need(
        !unspecified,
        key,
        format!("{address} means every interface: give an address that other machines can connect to"),
    );
}
