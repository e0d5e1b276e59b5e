"""Features: a release's secure cluster with users, an encrypted tenant, TTLs, Redis types, a split shard and backups.

The cluster secret, the password and the API key in an archive exist only for that fixture.
"""

import hashlib
import json
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from answers import lost, without
from cluster import Cluster, running
from version import Finding, Version, records

# In the directory of a release: the stopped cluster with its backups, and what it answers.
ARCHIVE = "features.tar.xz"
EXPECTED = "features.json"

# Fields that change with time or with the placement of shards.
VOLATILE = {"ttl_ms", "cursor", "epoch", "shards", "written_ms", "timestamp"}

# 2100-01-01T00:00:00Z, when the keys named `expiring` expire.
EXPIRY_MS = 4102444800000
EXPIRY_TOLERANCE_MS = 3600 * 1000

SCRIPT = "return redis.call('hget', KEYS[1], ARGV[1])"
LARGE = range(3000)

REDIS_WRITES = [
    "set text hello",
    "setbit binary 7 1",
    f"set expiring later pxat {EXPIRY_MS}",
    "hset small-hash a 1 b 2",
    "hset large-hash " + " ".join(f"f{n} value-{n}" for n in LARGE),
    "rpush large-list " + " ".join(f"item-{n}" for n in LARGE),
    "ltrim large-list 100 2899",
    "sadd small-set a b c",
    "sadd large-set " + " ".join(f"m{n}" for n in LARGE),
    "zadd large-zset " + " ".join(f"{n / 4} m{n}" for n in LARGE),
    *(f"xadd stream {n}-1 job {n}" for n in range(1, 6)),
    "xgroup create stream workers 0",
    "xreadgroup group workers one count 3 streams stream '>'",
    "xack stream workers 1-1",
    "pfadd visitors " + " ".join(map(str, LARGE)),
    "setbit bits 80000 1",
    "geoadd cities 10 54 north 11 48 south",
    f"script load {shlex.quote(SCRIPT)}",
]
REDIS_READS = [
    "get text",
    "get binary",
    "pexpiretime expiring",
    "hgetall small-hash",
    "hlen large-hash",
    "hmget large-hash f0 f1499 f2999",
    "lrange large-list 0 -1",
    "smembers small-set",
    "scard large-set",
    "sismember large-set m1234",
    "zrange large-zset 0 -1 withscores",
    "zrank large-zset m2000",
    "xrange stream - +",
    "xpending stream workers",
    "pfcount visitors",
    "bitcount bits",
    "geodist cities north south km",
    "dbsize",
    f"evalsha {hashlib.sha1(SCRIPT.encode()).hexdigest()} 1 small-hash b",
]
READS = [
    "-k orders scan",
    "-k private scan",
    "scan",
    "role list",
    "user list",
    "keyspace list",
    'backup list "$KV_HOME/backups"',
    'backup verify "$KV_HOME/backups"',
    *(f"redis {read}" for read in REDIS_READS),
]

# A keyspace of the backups, its name once it is restored, and how a command begins that reads each of the two.
RESTORED = [
    ("orders", "orders2", "-k orders ", "-k orders2 "),
    ("private", "private2", "-k private ", "-k private2 "),
    ("redis0", "redis2", "redis ", "redis -n 2 "),
]


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(EXPECTED):
        expected = json.loads(file.read_text())
        with running(version, file.with_name(ARCHIVE)) as cluster:
            for command, answer in expected.items():
                yield f"{release}: kvctl {command}", list(lost(answer, cluster.json(command)))
            yield f"{release}: a key keeps its expiry time", list(expiry_faults(cluster))
            yield f"{release}: the password and the API key have their permissions", list(login_faults(cluster))
            for what, faults in restore(cluster, expected):
                yield f"{release}: {what}", faults


def expiry_faults(cluster: Cluster) -> Iterator[str]:
    ttl_ms = cluster.json("ttl expiring")["ttl_ms"]
    if ttl_ms is None or abs(time.time() * 1000 + ttl_ms - EXPIRY_MS) > EXPIRY_TOLERANCE_MS:
        yield f"its ttl_ms is {ttl_ms}, which does not end at {EXPIRY_MS}"


def login_faults(cluster: Cluster) -> Iterator[str]:
    fingerprint = cluster.json('cluster-secret --show "$KV_HOME/secret"')["fingerprint"]
    credentials = {
        "password": 'KV_USER=shop KV_PASSWORD_FILE="$KV_HOME/password"',
        "API key": 'KV_TOKEN_FILE="$KV_HOME/api-key"',
    }
    for name, variables in credentials.items():
        kvctl = f"unset KV_CLUSTER_SECRET_FILE; KV_TLS_CA={fingerprint} {variables} kvctl -o json"
        allowed = cluster.run(f"{kvctl} -k orders get order/0001")
        if allowed.returncode != 0:
            yield f"the {name} cannot read its keyspace: {allowed.stderr}"
        denied = cluster.run(f"{kvctl} -k private get card/1")
        if "PERMISSION_DENIED" not in denied.stderr:
            yield f"the {name} is not denied another keyspace: {denied.stdout}{denied.stderr}"


def restore(cluster: Cluster, expected: dict[str, Any]) -> Iterator[Finding]:
    """The incremental backup, restored under other names, answers like the cluster that it was taken of."""
    only = ",".join(name for name, *_ in RESTORED)
    renames = " ".join(f"--rename {name}={new_name}" for name, new_name, *_ in RESTORED)
    cluster.json(f'backup restore "$KV_HOME/backups" --only {only} {renames}')
    for name, _, prefix, new_prefix in RESTORED:
        faults: list[str] = []
        for command, answer in expected.items():
            # A restore writes new versions, and keeps an expiry time only to within the duration of a request.
            if command.startswith(prefix) and "pexpiretime" not in command:
                restored = cluster.json(new_prefix + command.removeprefix(prefix))
                faults += (f"{command}: {fault}" for fault in lost(without({"version"}, answer), restored))
        yield f"the backup restores {name}", faults


def record(version: Version, release: Path) -> None:
    with running(version, secure=True, for_archive=True) as cluster:
        fill(cluster)
        cluster.must("scripts/cluster down")
        cluster.pack(release / ARCHIVE)
    record_answers(version, release)


def record_answers(version: Version, release: Path) -> None:
    with running(version, release / ARCHIVE) as cluster:
        expected = {command: without(VOLATILE, cluster.json(command)) for command in READS}
    lines = (
        f"{json.dumps(command)}:{json.dumps(answer, separators=(',', ':'))}" for command, answer in expected.items()
    )
    (release / EXPECTED).write_text("{\n" + ",\n".join(lines) + "\n}\n")


def fill(cluster: Cluster) -> None:
    cluster.json("tenant create acme --sealed --ops 50000")
    cluster.json("keyspace create private --tenant acme")
    cluster.json("keyspace create orders --range --retention 3650days")
    cluster.json("keyspace create redis0 --shards 3")
    cluster.json("role create shop --grant read,write:orders:order/")
    (cluster.home / "password").write_text("only for this fixture")
    cluster.must('KV_PASSWORD_FILE="$KV_HOME/password" kvctl user create shop --role shop')
    cluster.json('key create shop --out "$KV_HOME/api-key"')
    cluster.json("settings set slow_request=20ms")

    cluster.json("-k orders batch -", text="\n".join(f"put order/{n:04} open-{n}" for n in range(600)))
    shard = cluster.json("shard list orders")["shards"][0]["shard"]
    cluster.json(f"shard split {shard} --at order/0300")
    cluster.json("-k private put card/1 before-rotation")
    cluster.json("tenant rotate acme")
    cluster.json("-k private put card/2 after-rotation")
    cluster.json("put expiring later --until 2100-01-01T00:00:00Z")
    for write in REDIS_WRITES:
        cluster.json(f"redis {write}")

    cluster.json('backup create "$KV_HOME/backups" --users')
    cluster.json("-k orders batch --atomic -", text="put order/0001 paid\nput order/0599 paid\ndel order/0002")
    cluster.json("redis hset small-hash c 3")
    cluster.json('backup create "$KV_HOME/backups" --users --incremental')
