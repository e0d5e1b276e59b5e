# Generated from the node's table of settings: WRITE_DOCS=1 cargo test -p kv-node-base chart
data_dir: { type: list }
storage: { type: choice, words: ["memory", "rocksdb"] }
listen: { type: list }
advertise: { type: list }
http_listen: { type: list }
http_advertise: { type: list }
http_hosts: { type: list }
redis_listen: { type: list }
redis_cluster_listen: { type: list }
redis_sentinel_names: { type: list }
redis_notifications: { type: list, live: true }
redis_version: { type: list, live: true }
etcd_listen: { type: list }
etcd_progress_interval: { type: duration }
bootstrap: { type: flag }
bootstrap_nodes: { type: count }
default_shards: { type: count }
join: { type: list }
zone: { type: list }
weight: { type: factor, words: [""] }
cluster_secret_file: { type: list }
join_token_file: { type: list }
encrypt_at_rest: { type: flag, live: true }
tls_names: { type: list }
tls_cert: { type: list }
tls_key: { type: list }
tls_client_ca: { type: list }
jwks_file: { type: list }
jwt_issuer: { type: list }
jwt_audience: { type: list }
jwt_roles: { type: list }
open_to_the_network: { type: flag }
log: { type: list, live: true }
log_format: { type: choice, words: ["json", "text"] }
slow_request: { type: duration, live: true }
otlp_endpoint: { type: list, live: true }
trace_one_in: { type: count, live: true }
heartbeat_interval: { type: duration }
election_timeout_min: { type: duration }
election_timeout_max: { type: duration }
hibernate_after: { type: duration }
clock_offset_max: { type: duration }
node_silence_max: { type: duration, live: true }
merge_after: { type: duration, live: true }
backup_folder: { type: list }
worker_threads: { type: count }
memory_budget: { type: size }
log_cache: { type: size }
data_cache: { type: size }
data_write_buffer: { type: size }
flush_interval: { type: duration }
log_entries_kept: { type: count }
log_bytes_kept: { type: size }
log_bytes_held: { type: size }
log_bytes_held_grows: { type: flag }
snapshot_bytes_per_second: { type: size, live: true }
compression: { type: choice, words: ["auto", "eager", "off"] }
check_interval: { type: duration }
check_bytes_per_second: { type: size, live: true }
disk_free_min: { type: size, live: true }
disk_check_interval: { type: duration }
connections_max: { type: count, live: true }
connection_requests_max: { type: count }
handshake_timeout: { type: duration }
keepalive_interval: { type: duration }
keepalive_timeout: { type: duration }
requests_max: { type: count, live: true }
request_bytes_max: { type: size }
stream_calls_max: { type: count }
stream_bytes_max: { type: size }
shutdown_timeout: { type: duration }
