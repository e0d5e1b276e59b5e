"""An etcd keyspace of an earlier build, with its history, a compaction, a lease and a backup.

The nodes were stopped once and then killed, so the first writes are in tables and the last ones only in the log.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from etcd_api import ALL_KEYS, Client, Message, StatusError, Stream
from google.protobuf.json_format import MessageToDict

from answers import shorten, without
from cluster import NODES, Cluster, running
from version import Finding, Version, records

ARCHIVE = "etcd.tar.xz"
EXPECTED = "etcd.json"

LEASE = 7
# Both must outlast the fixture.
LEASE_SECONDS = 9_000_000_000
RETENTION = "3650days"

COMPACTED_REVISION = 3

# Fields that change with time or with the leader.
VOLATILE = {"raftTerm", "TTL"}


def check(version: Version) -> Iterator[Finding]:
    for release, file in records(EXPECTED):
        with running(version, file.with_name(ARCHIVE)) as cluster:
            found = answers(cluster)
            yield f"{release}: the backup replaces the upgraded store", replacement_problems(cluster)
        for name, expected in json.loads(file.read_text()).items():
            yield f"{release}: {name}", [] if found[name] == expected else [f"is {found[name]}, not {expected}"]


def connect(cluster: Cluster, node: int = 1) -> closing[Client]:
    client = Client(f"127.0.0.1:{cluster.ports.etcd + node}")
    client.await_ready()
    return closing(client)


def plain(message: Message) -> object:
    return without(VOLATILE, json.loads(json.dumps(MessageToDict(message)), object_hook=shorten))


def read_at(etcd: Client, revision: int) -> object:
    try:
        return plain(etcd.call("Range", revision=revision, **ALL_KEYS))
    except StatusError as error:
        return str(error)


def events(etcd: Client, last_revision: int) -> list[object]:
    found: list[Message] = []
    with closing(Stream(etcd, "Watch")) as watch:
        watch.send(create_request={"start_revision": COMPACTED_REVISION, "prev_kv": True, **ALL_KEYS})
        while not found or found[-1].kv.mod_revision < last_revision:
            found.extend(watch.receive().events)
    return [plain(event) for event in found]


def answers(cluster: Cluster) -> dict[str, Any]:
    """Reads the keyspace, changes it, and replaces it with its backup."""
    found: dict[str, Any] = {}
    with connect(cluster) as etcd:
        found["the lease has its keys"] = plain(etcd.call("LeaseTimeToLive", ID=LEASE, keys=True))
        found["a write gets the next revision"] = plain(etcd.call("Put", key=b"/a", value=b"new", prev_kv=True))
        last = etcd.call("LeaseRevoke", ID=LEASE).header.revision
        found["every revision reads as it did"] = [read_at(etcd, revision) for revision in range(1, last + 1)]
        for node in NODES:
            with connect(cluster, node) as replica:
                found[f"node {node} replays all events"] = events(replica, last)
        cluster.json("keyspace delete etcd --yes")
        cluster.json('backup restore "$KV_HOME/backups"')
        etcd.await_ready()
        found["the backup restores with higher revisions"] = [
            [without({"createRevision", "modRevision"}, plain(one)), one.mod_revision > last]
            for one in etcd.call("Range", **ALL_KEYS).kvs
            # Commit ff244699 restored no leased keys. Later builds do, with random lease ids.
            if not one.lease
        ]
    return found


def replacement_problems(cluster: Cluster) -> list[str]:
    """The backup has no creation revisions, so its leased key must get a new lease."""
    cluster.json("upgrade finish")
    with connect(cluster) as etcd:
        expected = [(one.key, one.value) for one in etcd.call("Range", **ALL_KEYS).kvs]
        seen = etcd.call("Put", key=b"/lost").header.revision
        report = cluster.json('backup restore "$KV_HOME/backups" --replace --yes')
        found = etcd.call("Range", **ALL_KEYS).kvs
    checks = {
        "the restore does not warn of new lease ids": "new ids" in str(report),
        "the keys or values differ": [(one.key, one.value) for one in found] == expected,
        "a revision is not raised": all(one.mod_revision > seen for one in found),
        "no key has a new lease": any(one.lease not in (0, LEASE) for one in found),
    }
    return [problem for problem, holds in checks.items() if not holds]


def write(etcd: Client, phase: bytes) -> None:
    etcd.call("Put", key=b"/a", value=phase)
    # The events of a transaction keep the order of its operations.
    etcd.call("Txn", success=[{"request_put": {"key": key, "value": phase}} for key in (b"/z", b"/gone", b"/a")])
    etcd.call("Put", key=b"/leased/" + phase, lease=LEASE)
    etcd.call("Put", key=b"/large/" + phase, value=phase * 200_000)
    etcd.call("DeleteRange", key=b"/g", range_end=b"/h")


def record(version: Version, release: Path) -> None:
    with running(version, for_archive=True) as cluster:
        cluster.json(f"keyspace create etcd --etcd --retention {RETENTION}")
        with connect(cluster) as etcd:
            etcd.call("LeaseGrant", ID=LEASE, TTL=LEASE_SECONDS)
            write(etcd, b"flushed")
            etcd.call("Compact", revision=COMPACTED_REVISION)
        cluster.json('backup create "$KV_HOME/backups" --only etcd')
        cluster.must("scripts/cluster down && scripts/cluster up")
        with connect(cluster) as etcd:
            write(etcd, b"logged")
        for node in NODES:
            cluster.must(f"scripts/cluster kill {node}")
        cluster.pack(release / ARCHIVE)
    with running(version, release / ARCHIVE) as cluster:
        lines = [f"{json.dumps(name)}: {json.dumps(answer)}" for name, answer in answers(cluster).items()]
    (release / EXPECTED).write_text("{\n" + ",\n".join(lines) + "\n}\n")
