# Every section and field, for a new secure cluster. src/apply.py explains how these files are used.
settings:
  slow_request: 20ms
tenants:
  acme: {ops: 5000, bytes: 10GiB, connections: 100, encrypted: true}
  small: {ops: 1000}
keyspaces:
  orders:
    <<: &audited {audit: writes, retention: 1h}
    kind: range
    replicas: 3
    tenant: acme
    split_keys: [m]
    split_size: 2GiB
  sessions:
    <<: *audited
    kind: hash
    shards: 1
    max_age: 30d
    split: "off"
    fast_failover: false
    leader_zones: [north]
  control: {etcd: true}
  plain: {replicas: 1}
roles:
  shop:
    grants: ["read,write:orders:cart/", observe]
  reader:
    grants: ["read:sessions"]
users:
  ann: {roles: [admin], password_file: password, etcd_keyspace: control}
  web: {roles: [shop], tenant: acme, password_env: WEB_PASSWORD, ops: 500}
backup_schedules:
  nightly:
    target: "@SCHEDULED@/nightly"
    every: 1d
    at: "02:30"
    full_every: 7d
    keep: 30d
    archive: false
    users: true
    keyspaces: [orders]
    rate: 20MiB
