"""Features: a release's secure cluster with users, an encrypted tenant, TTLs, Redis types, a split shard and backups.

From 07e7b54f on it also has counters and large Redis values, is encrypted at rest, and was killed, so that its last
writes are only in the encrypted log.

The cluster secret, the password, the API key and the exported keys exist only for that fixture.
Not here: importing the exported keys (keys).
"""

import hashlib
import json
import shlex
import shutil
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from answers import lost, without, write_expected
from cluster import NODES, Cluster, running
from version import HANG_SECONDS, Finding, Version, records

# In the directory of a release: the cluster with its backups, and its recorded responses.
ARCHIVE = "features.tar.xz"
EXPECTED = "features.json"

# The directory of exported keys in a release, and its files.
EXPORTS = "keys"
TENANT_KEYS = "tenant.keys"
BACKUP_KEYS = "backup.keys"
PASSPHRASE = "passphrase"

# Fields that change with time or with the placement of shards.
VOLATILE = {"ttl_ms", "cursor", "epoch", "shards", "written_ms", "timestamp", "total_bytes"}

# 2100-01-01T00:00:00Z, when the keys named `expiring` expire.
EXPIRY_MS = 4102444800000
EXPIRY_TOLERANCE_MS = 3600 * 1000

SCRIPT = "return redis.call('hget', KEYS[1], ARGV[1])"
FUNCTIONS = """#!lua name=fixture
redis.register_function('length', function(keys) return redis.call('llen', keys[1]) end)"""

# Enough elements for many pages. Encrypted files do not compress, so more would enlarge the archive.
LARGE = range(1000)

# A Lua expression for a text above the 1 MiB that one row holds. Its letters show pages that are out of order.
LARGE_TEXT = "(string.gsub('abcdefghijklmnopqrst', '.', function(letter) return string.rep(letter, 55000) end))"

ENCRYPTION_STATUS = "encryption status --wait"

# The size of a log without the large values, and the time that nodes get to purge them.
SEGMENT_BYTES_MAX = 1 << 20
PURGE_SECONDS = 2

REDIS_WRITES = [
    "set text hello",
    "setbit binary 7 1",
    f"set expiring later pxat {EXPIRY_MS}",
    "hset small-hash a 1 b 2",
    "hset large-hash " + " ".join(f"f{n} value-{n}" for n in LARGE),
    "rpush large-list " + " ".join(f"item-{n}" for n in LARGE),
    "ltrim large-list 100 899",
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
    f"function load {shlex.quote(FUNCTIONS)}",
    "hset expiring-fields a 1 b 2",
    f"hpexpireat expiring-fields {EXPIRY_MS} fields 1 a",
    "incrby counter 41",
    f"""eval "return redis.call('set', KEYS[1], {LARGE_TEXT})" 1 large-string""",
    f"""eval "return redis.call('hset', KEYS[1], 'field', {LARGE_TEXT})" 1 large-element""",
    "setrange sparse-string 60000000 end",
]
REDIS_READS = [
    "get text",
    "get binary",
    "pexpiretime expiring",
    "hgetall small-hash",
    "hlen large-hash",
    "hmget large-hash f0 f499 f999",
    "lrange large-list 0 -1",
    "smembers small-set",
    "scard large-set",
    "sismember large-set m123",
    "zrange large-zset 0 -1 withscores",
    "zrank large-zset m700",
    "xrange stream - +",
    "xpending stream workers",
    "pfcount visitors",
    "bitcount bits",
    "geodist cities north south km",
    "dbsize",
    f"evalsha {hashlib.sha1(SCRIPT.encode()).hexdigest()} 1 small-hash b",
    "fcall length 1 large-list",
    "hpexpiretime expiring-fields fields 2 a b",
    "get large-string",
    "hget large-element field",
    "strlen sparse-string",
    "getrange sparse-string 59999999 -1",
    "incr counter",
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
    "-k orders scan --reverse --limit 3",
    "-k orders scan --count",
    "-k orders incr visits",
    "-k private incr balance",
    ENCRYPTION_STATUS,
]

# Each row: a keyspace in the backups, its restored name, and the command prefixes that read the two keyspaces.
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
            if ENCRYPTION_STATUS in expected:
                yield (
                    f"{release}: every node rewrites its files with a new key",
                    list(rotation_faults(cluster, expected)),
                )
            for what, faults in restore(cluster, '"$KV_HOME/backups"', [name for name, *_ in RESTORED], expected):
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


def rotation_faults(cluster: Cluster, expected: dict[str, Any]) -> Iterator[str]:
    """A rotation decrypts every file of every node, including those that no request has read."""
    generation = cluster.json("encryption rotate")["key_generation"]
    nodes = [node | {"key_generation": generation} for node in expected[ENCRYPTION_STATUS]["nodes"]]
    yield from lost({"finished": True, "nodes": nodes}, cluster.json(ENCRYPTION_STATUS))
    for command in ("scan", "redis get large-string"):
        yield from (f"{command}: {fault}" for fault in lost(expected[command], cluster.json(command)))


def restore(cluster: Cluster, target: str, only: Collection[str], expected: dict[str, Any]) -> Iterator[Finding]:
    """Restores the incremental backup under other names, and compares its responses with the source cluster's."""
    keyspaces = [keyspace for keyspace in RESTORED if keyspace[0] in only]
    renames = " ".join(f"--rename {name}={new_name}" for name, new_name, *_ in keyspaces)
    cluster.json(f"backup restore {target} --only {','.join(only)} {renames}")
    for name, _, prefix, new_prefix in keyspaces:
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
        export_keys(cluster, release / EXPORTS)
        for node in NODES:
            cluster.must(f"scripts/cluster kill {node}")
        cluster.pack(release / ARCHIVE)
    record_answers(version, release)


def export_keys(cluster: Cluster, directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    (directory / PASSPHRASE).write_text("only for this fixture\n")
    exports = shlex.quote(str(directory))
    cluster.json(f"tenant keys export acme {exports}/{TENANT_KEYS} --passphrase-file {exports}/{PASSPHRASE}")
    cluster.json(f"encryption export-keys {exports}/{BACKUP_KEYS} --passphrase-file {exports}/{PASSPHRASE}")


def record_answers(version: Version, release: Path) -> None:
    with running(version, release / ARCHIVE) as cluster:
        expected = {command: without(VOLATILE, cluster.json(command)) for command in READS}
    # An increment gets a new version in every run.
    expected |= {command: without({"version"}, expected[command]) for command in READS if " incr " in command}
    write_expected(release / EXPECTED, expected)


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
    cluster.json("-k orders incr visits 40")
    cluster.json("-k private incr balance -7")
    cluster.json("settings set encrypt_at_rest=true")
    cluster.json(ENCRYPTION_STATUS)
    purge_logs(cluster)

    cluster.json('backup create "$KV_HOME/backups" --users')
    cluster.json("-k orders batch --atomic -", text="put order/0001 paid\nput order/0599 paid\ndel order/0002")
    cluster.json("-k orders incr visits")
    cluster.json("-k orders del --prefix order/01 --yes")
    cluster.json("redis hset small-hash c 3")
    cluster.json('backup create "$KV_HOME/backups" --users --incremental')


def purge_logs(cluster: Cluster) -> None:
    """Leaves the large values only in tables, which are compressed before they are encrypted. The log is not."""
    cluster.must("scripts/cluster down && KV_LOG_BYTES_KEPT=1KiB KV_FLUSH_INTERVAL=200ms scripts/cluster up")
    deadline = time.monotonic() + HANG_SECONDS
    while max(file.stat().st_size for file in cluster.home.glob("node*/data/log/*.log")) > SEGMENT_BYTES_MAX:
        if time.monotonic() > deadline:
            raise RuntimeError("the logs still hold the large values")
        # A snapshot writes to every shard, whose flush allows a purge. A rotation drops the purged entries.
        cluster.json("-k redis0 scan --count --consistency snapshot:now")
        time.sleep(PURGE_SECONDS)
        cluster.json("encryption rotate")
        cluster.json(ENCRYPTION_STATUS)
    cluster.must("scripts/cluster down && scripts/cluster up")
