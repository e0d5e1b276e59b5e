# A three-node development cluster. It is insecure, so its port is published only on loopback. See docs/deployment.md.
name: kv

x-node: &node
  image: kv
  pull_policy: never
  restart: unless-stopped
  # Longer than shutdown_timeout, so that leader transfers can finish.
  stop_grace_period: 30s
  ulimits:
    nofile: 65536
  environment:
    KV_BOOTSTRAP: "true"
    KV_JOIN: kv-1:7001,kv-2:7001,kv-3:7001
    # The nodes share a machine. By default, each would use up to half of its memory.
    KV_MEMORY_BUDGET: 512MiB
    KV_OPEN_TO_THE_NETWORK: "true"

services:
  kv-1:
    <<: *node
    command: ["--advertise=kv-1:7001", "--http-advertise=kv-1:7101"]
    volumes: ["kv-1:/var/lib/kv"]
    ports: ["127.0.0.1:7101:7101"]
  kv-2:
    <<: *node
    command: ["--advertise=kv-2:7001", "--http-advertise=kv-2:7101"]
    volumes: ["kv-2:/var/lib/kv"]
  kv-3:
    <<: *node
    command: ["--advertise=kv-3:7001", "--http-advertise=kv-3:7101"]
    volumes: ["kv-3:/var/lib/kv"]

volumes:
  kv-1:
  kv-2:
  kv-3:
