"""Storage: a release's killed secure cluster with the stored formats of feature levels 16 to 25, and its key exports.

Not here: the contents of that cluster, and how they are written (storage_fixture); later formats (replay).
"""

import hashlib
import json
import shutil
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from etcd_api import ALL_KEYS, Client, Message, Stream
from nodes import until

import data
import etcd_data
import features
import storage_fixture
from answers import compare_with_expected, lost, without, write_expected
from cluster import NODES, Cluster, running
from storage_fixture import (
    FLUSHED_SESSION,
    KILLED_NODES,
    LEASES,
    LOGGED_SESSION,
    SAVED,
    WEBHOOK_PORT,
    caller_of,
    etcd_as,
)
from version import Finding, Version, records

# In the directory of a release: the cluster with its backups and exported keys, and its recorded responses.
ARCHIVE = "storage.tar.xz"
EXPECTED = "storage.json"

READS = [
    "-k documents scan",
    "-k documents scan --keys-only",
    "-k restored scan",
    "-k events scan",
    "-k events scan --count",
    "-k events scan --reverse --limit 3",
    "-k control scan",
    "redis zrange ranks 690 710 withscores",
    "redis zcard ranks",
    "redis hmget profile f0 f699 f700 f701 f1499",
    "redis hlen profile",
    "user list",
    "api-key list",
    "tenant list",
    "webhook show",
]
# The keyspaces whose replicas replay entries of the new formats.
REPLAYED = ("documents", "restored", "events", "control", "redis0", "ledger", "registry")

# The record of e55afe38 has no formats of later feature levels.
LEVEL_21_RELEASE = "e55afe38"

LEVEL_25_READS = [
    "-k ledger scan",
    "-k cache scan --count",
    "-k registry scan --count",
    "-k long-keys scan",
]

# Fields that change with time or with the leader.
VOLATILE = features.VOLATILE | {"sender", "sender_node_id", "alerts", "used"}

# The subject of a check, and the response that is compared with the record.
Answer = tuple[str, object]


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(EXPECTED):
        yield from compare_with_expected(release, file, answers(version, file.with_name(ARCHIVE)))


def record(version: Version, release: Path) -> None:
    with running(version, secure=True, for_archive=True) as cluster:
        storage_fixture.fill(cluster, release)
        # The last write, which the kill must follow at once, changes the keyspace `events`.
        before = {what: answer for what, answer in stored(cluster, KILLED_NODES) if "-k events" not in what}
        before |= stored_at_level_25(cluster, release, KILLED_NODES)
        storage_fixture.delete_range_and_kill(cluster)
        cluster.pack(release / ARCHIVE)
    after = dict(answers(version, release / ARCHIVE))
    known = {
        "-k events scan --count": {"count": storage_fixture.EVENTS_KEPT},
        "-k cache scan --count": {"count": 1},
        "the replicas of registry are equal": list(NODES),
    }
    if faults := [*lost(before, after), *lost(known, after)]:
        raise RuntimeError(f"the release does not recover its own data: {faults}")
    write_expected(release / EXPECTED, after)


def answers(version: Version, archive: Path) -> Iterator[Answer]:
    with tempfile.TemporaryDirectory(prefix="kv-compat-") as scratch:
        with running(version, archive) as cluster:
            yield from stored(cluster, NODES)
            if archive.parent.name != LEVEL_21_RELEASE:
                yield from stored_at_level_25(cluster, archive.parent, NODES)
                yield from node_files(cluster, archive.parent)
                yield "etcd: a store with the name of a deleted one has a raised revision", is_raised(cluster, "former")
            yield from after_changes(cluster)
            saved = shutil.copytree(cluster.home / "saved", Path(scratch) / "saved")
        with running(version, secure=True) as other:
            shutil.copytree(saved, other.home / "saved")
            yield from with_exported_keys(other)


def exactly(items: object) -> object:
    """Marks a list as stored data, in which an additional item is also a fault."""
    return {"entries": items}


def stored(cluster: Cluster, nodes: Sequence[int]) -> Iterator[Answer]:
    """The responses that the cluster also gave before it was killed."""
    for command in READS:
        yield command, without(VOLATILE, cluster.json(command))
    rows = [[entry["key"], entry["value"], entry["version"]] for entry in cluster.json("-k loaded scan")["entries"]]
    yield "the ingested rows", hashlib.sha256(json.dumps(rows).encode()).hexdigest()
    with etcd_as(cluster, "apiserver") as etcd:
        last = etcd.call("Range", key=b"/a").header.revision
        for revision in range(1, last + 1):
            yield f"etcd: revision {revision}", json.dumps(etcd_data.read_at(etcd, revision), sort_keys=True)
        for lease in LEASES:
            yield f"etcd: lease {lease}", etcd_data.plain(etcd.call("LeaseTimeToLive", ID=lease, keys=True))
    for node in nodes:
        with etcd_as(cluster, "apiserver", node) as replica:
            yield f"etcd: node {node} replays all events", exactly(etcd_data.events(replica, last))
    with etcd_as(cluster, "worker") as etcd:
        yield "etcd: a limited user lists only its lease", exactly([one.ID for one in etcd.call("LeaseLeases").leases])


def stored_at_level_25(cluster: Cluster, release: Path, nodes: Sequence[int]) -> Iterator[Answer]:
    """Like `stored`, for the formats of feature levels 22 to 25."""
    caller = caller_of(cluster, release)
    for session in (FLUSHED_SESSION, LOGGED_SESSION):
        yield f"retried adds of session {session} get their sums", exactly(storage_fixture.add_batches(caller, session))
    for command in LEVEL_25_READS:
        yield command, without(VOLATILE, cluster.json(command))
    catalog = caller.call(data.CATALOG, {})["catalog"]
    for flag in ("fastFailover", "isRedisCopy"):
        yield f"the keyspaces with {flag}", exactly(sorted(one["name"] for one in catalog["keyspaces"] if flag in one))
    for node in nodes:
        with etcd_as(cluster, "registry", node) as etcd:
            yield f"etcd: node {node} has the replaced store", without({"header"}, read_key(etcd, b"/leader"))
            yield f"etcd: node {node} counts and lists keys around a large deletion", around_last_revision(etcd)
            yield f"etcd: node {node} replays a large deletion", last_revision_events(etcd)
    with etcd_as(cluster, "long-keys") as etcd:
        yield "etcd: a deletion with two journal rows replays", last_revision_events(etcd)
    for store in ("control", "registry", "long-keys"):
        yield f"etcd: the size of {store}", cluster.json(f"keyspace describe {store}")["size_bytes"]


def read_key(etcd: Client, key: bytes) -> object:
    return etcd_data.plain(etcd.call("Range", key=key))


def around_last_revision(etcd: Client) -> object:
    """The count and the first keys of several ranges, at the last revision and at two earlier ones."""
    last = etcd.call("Range", key=b"/").header.revision
    found = []
    for revision in (last - 10, last - 1, last):
        for start, end in ((b"/", b"0"), (b"/pods/0100", b"/pods/3900"), (b"/pods/4199", b"/services/0600")):
            page = etcd.call("Range", key=start, range_end=end, revision=revision, keys_only=True, limit=2)
            found.append([page.count, [[one.key.decode(), one.mod_revision] for one in page.kvs]])
    return exactly(found)


def last_revision_events(etcd: Client) -> object:
    """The number and the checksum of the events of the last revision, which a watcher gets in one response."""
    last = etcd.call("Range", key=b"/").header.revision
    events: Sequence[Message] = ()
    with closing(Stream(etcd, "Watch")) as watch:
        watch.send(create_request={"start_revision": last, **ALL_KEYS})
        while not events:
            events = watch.receive().events
    rows = [[event.type, event.kv.key.decode(), event.kv.mod_revision] for event in events]
    return {"events": len(rows), "sha256": hashlib.sha256(json.dumps(rows).encode()).hexdigest()}


def node_files(cluster: Cluster, release: Path) -> Iterator[Answer]:
    """The contents of the audit logs and of `restarts`."""
    yield "the audit logs and their copies are intact", verified_audit_logs(cluster)
    # Node 1 has recorded the first event. The retries of `stored_at_level_25` add later ones.
    events = cluster.json(f"--endpoints {cluster.endpoints()[0]} audit query --only ledger --key zoe")["events"]
    yield "a tenant's audit trail has its first event", min(events, key=lambda event: event["time_ms"])
    status = caller_of(cluster, release).call("kv.admin.v1.AdminService/GetNodeStatus", {"brief": True})["status"]
    # The last time is that of the current start.
    yield "node 1 remembers its unclean restart", exactly(status.get("uncleanRestartsMs", [])[:-1])


def verified_audit_logs(cluster: Cluster) -> object:
    """The node of each log, and whether the log is a copy. The verification fails while a node is unreachable."""
    logs: list[list[int]] = []

    def verify() -> None:
        done = cluster.run("kvctl -o json audit verify")
        assert done.returncode == 0, f"the audit logs are not intact: {done.stdout}{done.stderr}"
        logs.extend([log["node"], log["copy"]] for log in json.loads(done.stdout)["nodes"])

    until(verify)
    return exactly(sorted(logs))


def is_raised(cluster: Cluster, store: str) -> bool:
    """Creates an etcd store, and returns whether it starts above etcd's first revision."""
    storage_fixture.create_store(cluster, store, replicas=1)
    with etcd_as(cluster, store) as etcd:
        return bool(etcd.call("Range", key=b"/").header.revision > 1)


def after_changes(cluster: Cluster) -> Iterator[Answer]:
    for shard in cluster.json("shard list")["shards"]:
        if shard["keyspace"] in REPLAYED:
            equal = cluster.json(f"shard check {shard['shard']} --wait 60s")["equal_nodes"]
            # The record has one entry for each subject, so the second shard of a keyspace needs its own.
            start = shard["range"].get("start")
            yield f"the replicas of {shard['keyspace']}{f' from {start}' if start else ''} are equal", sorted(equal)
    yield "the webhook has its URL and token", webhook_requests(cluster)
    cluster.json(f"backup restore {SAVED}/cards")
    yield "the kept keys of a deleted tenant open its backup", values(cluster, "cards")
    yield "a backup keeps fast failover off", cluster.json("keyspace describe cards")["keyspace"]["fast_failover"]
    with etcd_as(cluster, "apiserver") as etcd:
        last = etcd.call("Range", key=b"/a").header.revision
        cluster.json("keyspace delete control --yes")
        cluster.json(f"backup restore {SAVED}/control")
        cluster.json("role grant apiserver read,write:control")
        etcd.await_ready()
        restored = etcd.call("Range", **ALL_KEYS).kvs
        keys = [[one.key.decode(), one.lease != 0, one.mod_revision > last] for one in restored]
        yield "etcd: the backup restores, with leases and higher revisions", exactly(keys)
        attributes = [[one.key.decode(), one.lease, one.create_revision, one.version] for one in restored]
        yield "etcd: the backup keeps lease ids, creation revisions and versions", exactly(attributes)


def with_exported_keys(cluster: Cluster) -> Iterator[Answer]:
    cluster.json(f"tenant keys import {SAVED}/tenant.keys --passphrase-file {SAVED}/passphrase")
    cluster.json(f"encryption import-keys {SAVED}/backup.keys --passphrase-file {SAVED}/passphrase")
    for keyspace in ("cards", "control"):
        cluster.json(f"backup restore {SAVED}/{keyspace}")
        yield f"exported keys open the backup of {keyspace} in another cluster", values(cluster, keyspace)


def values(cluster: Cluster, keyspace: str) -> object:
    """The keys and values of a restored keyspace, without its leases, which get random ids."""
    entries = cluster.json(f"-k {keyspace} scan")["entries"]
    return exactly([[entry["key"], entry["value"]] for entry in entries if not entry["key"].startswith("lease:")])


def webhook_requests(cluster: Cluster) -> list[list[str]]:
    """The path, the credentials and the status of each notification that `kvctl webhook test` causes."""
    found = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            notification = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            found.append([self.path, self.headers["Authorization"], notification["status"]])
            self.send_response_only(HTTPStatus.NO_CONTENT)
            self.end_headers()

    with HTTPServer(("127.0.0.1", WEBHOOK_PORT), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            cluster.json("webhook test")
        finally:
            server.shutdown()
    return found
