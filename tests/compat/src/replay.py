"""Replay: a release's killed secure cluster with the stored formats of feature levels 26 to 33.

The writes happen twice. A restart leaves the first ones in tables. Node 2 is stopped during the second ones, so the
build under test must decode their log entries, even if the other nodes have flushed them.

    level 26  a merge that carries buffered changes (only in the log)
    level 27  cross-shard batches whose steps name their attempt
    level 28  writes that attach an existing key to a live lease, and to an ended one
    level 29  the renewal of a snapshot that only the retention keeps, and the three fences of Redis rounds
    level 30  a cursor that names its cluster
    level 31  etcd writes with sessions, and a keyspace that was added to a tenant
    level 33  a flush of a Redis database in bulk, and an explicit retention of 0
    no level  a shard's last split, a consumer group's retention, audit lines of intents, and a resume token

The cluster secret and the API keys exist only for this fixture.
Not here: the formats up to feature level 25 (storage).
"""

import hashlib
import json
import re
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import data
import etcd_data
import features
import storage_fixture
from answers import compare_with_expected, lost, without, write_expected
from caller import Caller
from cluster import NODES, Cluster, running
from etcd_data import LEASE_SECONDS, RETENTION
from storage import Answer, exactly, verified_audit_logs
from storage_fixture import FLUSHED_SESSION, KILLED_NODES, LOGGED_SESSION, caller_of, etcd_as, require
from version import HANG_SECONDS, Finding, Version, records

# In the directory of a release: the cluster, and its recorded responses.
ARCHIVE = "replay.tar.xz"
EXPECTED = "replay.json"

# In the cluster's directory: the arguments that continue the release's reads and its failed batch.
CONTINUATIONS = "continuations.json"

# The session of each phase's batches.
SESSIONS = {"flushed": FLUSHED_SESSION, "logged": LOGGED_SESSION}

# FLUSHDB deletes its first 2,048 keys by name, in 8 log entries. All of these keys would take 28.
REDIS_KEYS, REDIS_KEYS_PER_MSET = 7000, 1000
BULK_FLUSH_ENTRIES_MAX = 20

# `kvctl batch` sends 2,048 writes at a time, so it has applied some of these when it reaches an invalid last line.
BATCH_LINES = [f"put row/{n} {n}" for n in range(3000)]

SCRIPT = "return redis.call('dbsize')"

CATALOG = [
    "user create teller --no-password --admin",
    'api-key create teller --out "$KV_HOME/teller.key"',
    f"keyspace create ledger --range --retention {RETENTION}",
    "keyspace create merged --range --split m",
    "keyspace create redis0 --shards 2",
    "keyspace create redis1 --shards 1",
    "keyspace create loaded --range",
    "tenant create shop",
    "keyspace create adopted --replicas 1",
    "keyspace update adopted --tenant shop",
    "keyspace update adopted --replicas 3",
    "keyspace create plain --range",
    "keyspace update plain --retention 0s",
    "keyspace create orders --range",
    "-k orders consumer read mails --parts 1 --idle 100ms",
    "balance pause",
]
READS = [
    "-k ledger scan --user-keys-only",
    "-k ledger ttl held/flushed",
    "-k ledger ttl held/logged",
    "-k merged scan",
    "-k orders consumer list",
    "redis dbsize",
    "redis mget early flushed:job flushed:count logged:job logged:count",
    "redis -n 1 mget flushed logged k0 k6999",
    f"redis -n 1 evalsha {hashlib.sha1(SCRIPT.encode()).hexdigest()} 0",
]
KEYSPACE_FIELDS = ("tenantId", "replicas", "retentionSeconds", "firstRetentionSeconds", "consumerRetentionSetMs")
REPLAYED = ("ledger", "merged", "redis0", "redis1", "registry")


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(EXPECTED):
        yield from compare_with_expected(release, file, answers(version, file.with_name(ARCHIVE)))


def record(version: Version, release: Path) -> None:
    with running(version, secure=True, for_archive=True) as cluster:
        fill(cluster, release)
        before = dict(stored(cluster, release))
        for node in KILLED_NODES:
            cluster.must(f"scripts/cluster kill {node}")
        cluster.pack(release / ARCHIVE)
    after = dict(answers(version, release / ARCHIVE))
    known = {
        "the replicas of ledger are equal": exactly([list(NODES)] * 2),
        "the replicas of merged are equal": exactly([list(NODES)]),
        "a resume token continues its batch": {"count": len(BATCH_LINES)},
        "a consumer group keeps an explicit retention of 0": 0,
    }
    if faults := [*lost(before, after), *lost(known, after)]:
        raise RuntimeError(f"the release does not recover its own data: {faults}")
    write_expected(release / EXPECTED, after)


def answers(version: Version, archive: Path) -> Iterator[Answer]:
    with running(version, archive) as cluster:
        yield from stored(cluster, archive.parent)
        shards = cluster.json("shard list")["shards"]
        for keyspace in REPLAYED:
            checks = (f"shard check {shard['shard']} --wait 60s" for shard in shards if shard["keyspace"] == keyspace)
            equal = [sorted(cluster.json(command)["equal_nodes"]) for command in checks]
            yield f"the replicas of {keyspace} are equal", exactly(equal)
        with etcd_as(cluster, "registry") as etcd, etcd_as(cluster, "registry", node=2) as replica:
            last = etcd.call("Range", key=b"/a").header.revision
            yield "etcd: node 2 replays all events", exactly(etcd_data.events(replica, last))
        yield "the audit logs are intact", verified_audit_logs(cluster)
        events = sorted(cluster.json("audit query --only adopted")["events"], key=lambda event: event["time_ms"])
        yield "each change has one audit event", exactly([[event["does"], event["outcome"]] for event in events])
        yield from after_changes(cluster)


def stored(cluster: Cluster, release: Path) -> Iterator[Answer]:
    """The responses that the cluster also gave before it was killed."""
    for command in READS:
        yield command, without(features.VOLATILE, cluster.json(command))
    for what, arguments in continuations(cluster)["scans"].items():
        yield what, without(features.VOLATILE, cluster.json(f"-k ledger scan --user-keys-only {arguments}"))
    caller = caller_of(cluster, release)
    for phase, session in SESSIONS.items():
        yield f"retries of the {phase} batches get their sums", exactly(storage_fixture.add_batches(caller, session))
    for keyspace in caller.call(data.CATALOG, {})["catalog"]["keyspaces"]:
        if keyspace["name"] in ("adopted", "plain", "orders"):
            yield f"the settings of {keyspace['name']}", {field: keyspace.get(field) for field in KEYSPACE_FIELDS}


def after_changes(cluster: Cluster) -> Iterator[Answer]:
    cluster.json(f"-k loaded batch - {continuations(cluster)['batches']['loaded']}", text="\n".join(BATCH_LINES))
    yield "a resume token continues its batch", {"count": cluster.json("-k loaded scan --count")["count"]}
    cluster.must("kvctl -k plain consumer read mails --parts 1 --idle 100ms")
    retention = cluster.json("keyspace describe plain")["keyspace"]["retention_seconds"]
    yield "a consumer group keeps an explicit retention of 0", retention


def continuations(cluster: Cluster) -> dict[str, dict[str, str]]:
    saved: dict[str, dict[str, str]] = json.loads((cluster.home / CONTINUATIONS).read_text())
    return saved


def fill(cluster: Cluster, release: Path) -> None:
    for command in CATALOG:
        cluster.must(f"kvctl {command}")
    storage_fixture.create_store(cluster, "registry", replicas=3)
    with etcd_as(cluster, "registry") as etcd:
        etcd.call("LeaseGrant", ID=etcd_data.LEASE, TTL=LEASE_SECONDS)
    cluster.json(f"shard split {first_shard(cluster, 'ledger')} --at m")
    cluster.json(f'redis -n 1 script load "{SCRIPT}"')
    snapshot = write(cluster, caller_of(cluster, release), "flushed")
    resumption = fail_a_batch(cluster)

    cluster.must("scripts/cluster down && KV_FLUSH_INTERVAL=1h scripts/cluster up")
    applied = indexes(cluster, "applied_index")
    cluster.must("scripts/cluster stop 2")
    write(cluster, caller_of(cluster, release), "logged")
    merge_under_a_watch(cluster)
    purged = indexes(cluster, "purged_index")
    require(all(purged[shard] <= applied[shard] for shard in purged), "node 2 would get a snapshot instead of the log")

    cursor = cluster.json("-k ledger scan --user-keys-only --limit 2")["cursor"]
    scans = {
        "a cursor continues its scan": f"--limit 2 --cursor={cursor}",
        # The retention keeps the snapshot's versions once its pin has ended.
        "a renewed snapshot is readable": f"--consistency snapshot:{snapshot}",
    }
    (cluster.home / CONTINUATIONS).write_text(json.dumps({"scans": scans, "batches": {"loaded": resumption}}))


def write(cluster: Cluster, caller: Caller, phase: str) -> str:
    """Writes each format that both tables and logs hold. Returns the timestamp of the snapshot that it renews."""
    storage_fixture.add_batches(caller, SESSIONS[phase])
    version: str = cluster.json(f"-k ledger put held/{phase} free")["version"]
    attach_to_leases(cluster, f"held/{phase}")
    # No snapshot was taken at this version. The sequence follows those of `add_batches`.
    data.write(caller, SESSIONS[phase], 4, "TakeSnapshot", keepMs=3_600_000, since=version)
    commit_with_fences(cluster, phase)
    flush_in_bulk(cluster, phase)
    with etcd_as(cluster, "registry") as etcd:
        storage_fixture.write_etcd(etcd, phase)
    return version


def attach_to_leases(cluster: Cluster, key: str) -> None:
    live, ended = (cluster.json(f"-k ledger lease grant {RETENTION}")["id"] for _ in range(2))
    cluster.json(f"-k ledger lease revoke {ended}")
    cluster.json(f"-k ledger put {key} taken --lease {live}")
    refused = cluster.run(f"kvctl -k ledger put {key} lost --lease {ended}")
    require(refused.returncode != 0, "an ended lease has taken an existing key")


def commit_with_fences(cluster: Cluster, phase: str) -> None:
    """Commits on the conditions that no other keys exist, that a batch has not expired, and that a key is absent."""
    cluster.json("redis set early 1")
    cluster.json("""redis eval "return redis.call('flushdb')" 0""")
    cluster.json(f"redis incr {phase}:count")
    login = f"AUTH teller {storage_fixture.api_key(cluster, 'teller')}"
    replies = redis_pipeline(cluster, [login, f"WATCH {phase}:job", "MULTI", f"SET {phase}:job taken", "EXEC", "QUIT"])
    require(b"*1\r\n+OK\r\n" in replies, f"the transaction on an absent key has failed: {replies!r}")


def redis_pipeline(cluster: Cluster, commands: list[str]) -> bytes:
    """Sends commands on one connection, which WATCH needs and kvctl lacks. Returns all replies."""
    tls = ssl.create_default_context(cadata=storage_fixture.certificate(cluster))
    plain = socket.create_connection(("127.0.0.1", cluster.ports.redis + 1), HANG_SECONDS)
    with tls.wrap_socket(plain, server_hostname="127.0.0.1") as connection, connection.makefile("rb") as replies:
        for words in map(str.split, commands):
            connection.sendall(f"*{len(words)}\r\n{''.join(f'${len(word)}\r\n{word}\r\n' for word in words)}".encode())
        return replies.read()


def flush_in_bulk(cluster: Cluster, phase: str) -> None:
    for start in range(0, REDIS_KEYS, REDIS_KEYS_PER_MSET):
        cluster.json("redis -n 1 mset " + " ".join(f"k{n} 1" for n in range(start, start + REDIS_KEYS_PER_MSET)))
    shard = first_shard(cluster, "redis1")
    before = indexes(cluster, "applied_index")[shard]
    cluster.json("redis -n 1 flushdb")
    entries = indexes(cluster, "applied_index")[shard] - before
    require(entries <= BULK_FLUSH_ENTRIES_MAX, f"FLUSHDB took {entries} log entries, so it deleted the keys by name")
    cluster.json(f"redis -n 1 set {phase} 1")


def merge_under_a_watch(cluster: Cluster) -> None:
    # Without retention, shards buffer their changes only after a watch has begun.
    cluster.must("kvctl -k merged watch --idle 100ms")
    cluster.json("-k merged batch -", text="put a 1\nput x 2\nput y 3\nput z 4")
    cluster.json("-k merged del y")
    cluster.json(f"shard merge {first_shard(cluster, 'merged')}")


def fail_a_batch(cluster: Cluster) -> str:
    """Returns the options that resume the batch."""
    failed = cluster.run("kvctl -o json -k loaded batch -", text="\n".join([*BATCH_LINES, "invalid"]))
    options: list[str] = re.findall(r"--from-line \d+ --resume-token [0-9a-f.]*[0-9a-f]", failed.stderr)
    require(options, f"the failed batch has printed no resume token: {failed.stderr}")
    return options[0]


def first_shard(cluster: Cluster, keyspace: str) -> int:
    shards = cluster.json(f"shard list {keyspace}")["shards"]
    return int(next(shard["shard"] for shard in shards if not shard["range"].get("start")))


def indexes(cluster: Cluster, name: str) -> dict[int, int]:
    """The highest log index of this name among the replicas of each replayed shard."""
    shards = (shard for shard in cluster.json("shard list")["shards"] if shard["keyspace"] in REPLAYED)
    return {int(shard["shard"]): max(replica[name] or 0 for replica in shard["replicas"]) for shard in shards}
