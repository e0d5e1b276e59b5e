# A three-node development cluster. It is insecure, so its ports are published only on loopback. See docs/deployment.md.

x-node: &node
  image: kv
  pull_policy: never
  restart: unless-stopped
  # Longer than shutdown_timeout, so that leader transfers can finish.
  stop_grace_period: 30s
  # The memory budget, plus 25%, plus headroom for a scheduled backup.
  mem_limit: 896m

x-environment: &environment
  KV_CONTAINER: compose
  KV_BOOTSTRAP: "true"
  KV_JOIN: kv-1:7001,kv-2:7001,kv-3:7001
  KV_MEMORY_BUDGET: 512MiB
  KV_OPEN_TO_THE_NETWORK: "true"
  KV_REDIS_LISTEN: "[::]:6379"
  KV_ETCD_LISTEN: "[::]:2379"
  # Any node may run a scheduled backup, so all have this volume.
  KV_BACKUP_FOLDER: /var/lib/kv-backups

# The published ports are those of scripts/cluster, where kvctl connects by default.
services:
  kv-1:
    <<: *node
    build: { context: ../.., dockerfile: deploy/docker/Dockerfile }
    environment: { <<: *environment, KV_ADVERTISE: "kv-1:7001" }
    volumes: ["kv-1:/var/lib/kv", "backups:/var/lib/kv-backups"]
    ports: ["127.0.0.1:7001:7001", "127.0.0.1:7101:7101", "127.0.0.1:7201:6379", "127.0.0.1:7401:2379"]
  kv-2:
    <<: *node
    environment: { <<: *environment, KV_ADVERTISE: "kv-2:7001" }
    volumes: ["kv-2:/var/lib/kv", "backups:/var/lib/kv-backups"]
    ports: ["127.0.0.1:7002:7001", "127.0.0.1:7102:7101", "127.0.0.1:7202:6379", "127.0.0.1:7402:2379"]
  kv-3:
    <<: *node
    environment: { <<: *environment, KV_ADVERTISE: "kv-3:7001" }
    volumes: ["kv-3:/var/lib/kv", "backups:/var/lib/kv-backups"]
    ports: ["127.0.0.1:7003:7001", "127.0.0.1:7103:7101", "127.0.0.1:7203:6379", "127.0.0.1:7403:2379"]

volumes:
  backups:
  kv-1:
  kv-2:
  kv-3:
