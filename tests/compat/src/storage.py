"""Storage: a release's killed secure cluster with the stored formats of feature levels 16 to 21, and its key exports.

Not here: the contents of that cluster, and how they are written (storage_fixture).
"""

import hashlib
import json
import shutil
import tempfile
import threading
from collections.abc import Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from etcd_api import ALL_KEYS

import etcd_data
import features
import storage_fixture
from answers import lost, without
from cluster import NODES, Cluster, running
from storage_fixture import LEASES, SAVED, WEBHOOK_PORT, etcd_as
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
REPLAYED = ("documents", "restored", "events", "control", "redis0")

# Fields that change with time or with the leader.
VOLATILE = features.VOLATILE | {"sender", "sender_node_id", "alerts", "used"}

# The subject of a check, and the response that is compared with the record.
Answer = tuple[str, object]


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(EXPECTED):
        found = dict(answers(version, file.with_name(ARCHIVE)))
        for what, expected in json.loads(file.read_text()).items():
            yield f"{release}: {what}", list(lost(expected, found[what]))


def record(version: Version, release: Path) -> None:
    with running(version, secure=True, for_archive=True) as cluster:
        storage_fixture.fill(cluster)
        # The last write, which the kill must follow at once, changes the keyspace `events`.
        before = {what: answer for what, answer in stored(cluster) if "-k events" not in what}
        storage_fixture.delete_range_and_kill(cluster)
        cluster.pack(release / ARCHIVE)
    after = dict(answers(version, release / ARCHIVE))
    if faults := [*lost(before, after), *lost({"count": storage_fixture.EVENTS_KEPT}, after["-k events scan --count"])]:
        raise RuntimeError(f"the release does not recover its own data: {faults}")
    lines = (f"{json.dumps(what)}:{json.dumps(answer, separators=(',', ':'))}" for what, answer in after.items())
    (release / EXPECTED).write_text("{\n" + ",\n".join(lines) + "\n}\n")


def answers(version: Version, archive: Path) -> Iterator[Answer]:
    with tempfile.TemporaryDirectory(prefix="kv-compat-") as scratch:
        with running(version, archive) as cluster:
            yield from stored(cluster)
            yield from after_changes(cluster)
            saved = shutil.copytree(cluster.home / "saved", Path(scratch) / "saved")
        with running(version, secure=True) as other:
            shutil.copytree(saved, other.home / "saved")
            yield from with_exported_keys(other)


def exactly(items: object) -> object:
    """Marks a list as stored data, in which an additional item is also a fault."""
    return {"entries": items}


def stored(cluster: Cluster) -> Iterator[Answer]:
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
    for node in NODES:
        with etcd_as(cluster, "apiserver", node) as replica:
            yield f"etcd: node {node} replays all events", exactly(etcd_data.events(replica, last))
    with etcd_as(cluster, "worker") as etcd:
        yield "etcd: a limited user lists only its lease", exactly([one.ID for one in etcd.call("LeaseLeases").leases])


def after_changes(cluster: Cluster) -> Iterator[Answer]:
    for shard in cluster.json("shard list")["shards"]:
        if shard["keyspace"] in REPLAYED:
            equal = cluster.json(f"shard check {shard['shard']} --wait 60s")["equal_nodes"]
            yield f"the replicas of {shard['keyspace']} are equal", sorted(equal)
    yield "the webhook has its URL and token", webhook_requests(cluster)
    cluster.json(f"backup restore {SAVED}/cards")
    yield "the kept keys of a deleted tenant open its backup", values(cluster, "cards")
    with etcd_as(cluster, "apiserver") as etcd:
        last = etcd.call("Range", key=b"/a").header.revision
        cluster.json("keyspace delete control --yes")
        cluster.json(f"backup restore {SAVED}/control")
        cluster.json("role grant apiserver read,write:control")
        etcd.await_ready()
        keys = [
            [one.key.decode(), one.lease != 0, one.mod_revision > last] for one in etcd.call("Range", **ALL_KEYS).kvs
        ]
        yield "etcd: the backup restores, with leases and higher revisions", exactly(keys)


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
