# Generated from the fields of `kvctl apply`: WRITE_DOCS=1 cargo test -p kvctl chart
tenants:
  ops: { type: count }
  bytes: { type: size }
  connections: { type: count }
  encrypted: { type: flag, words: ["yes", "no", "on", "off"] }
keyspaces:
  kind: { type: choice, words: ["hash", "range"] }
  etcd: { type: flag, words: ["yes", "no", "on", "off"] }
  replicas: { type: choice, words: ["1", "3", "5", "7"] }
  tenant: { type: text }
  shards: { type: count }
  split_keys: { type: list }
  retention: { type: duration }
  max_age: { type: duration }
  audit: { type: choice, words: ["off", "writes", "all"] }
  split: { type: choice, words: ["auto", "off"] }
  split_size: { type: size }
  leader_zones: { type: list }
  fast_failover: { type: flag, words: ["yes", "no", "on", "off"] }
roles:
  grants: { type: list }
users:
  roles: { type: list }
  tenant: { type: text }
  ops: { type: count }
  etcd_keyspace: { type: text }
  password_file: { type: text }
  password_env: { type: text }
backup_schedules:
  target: { type: text }
  every: { type: duration }
  at: { type: text }
  full_every: { type: duration }
  keep: { type: duration }
  archive: { type: flag, words: ["yes", "no", "on", "off"] }
  users: { type: flag, words: ["yes", "no", "on", "off"] }
  keyspaces: { type: list }
  rate: { type: size }
