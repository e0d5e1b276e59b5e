"""Fills the cluster of the part `storage`, and verifies that its files hold each format.

The nodes are stopped once and then killed. Node 3 is encrypted at rest.

    in tables        blob values, an ingested file, the result of a range deletion, and an etcd store with history,
                     leases and a compaction
    only in the log  patches of Redis pages, a range tombstone, a restore that asks for ingestion, and more etcd writes
    in the catalog   a deleted encrypted tenant, rate limits, users' etcd keyspaces and a webhook
    in `saved`       backups, and key exports that name their key derivation parameters

The cluster secret, the API keys, the exported keys and their passphrase exist only for this fixture.
"""

import hashlib
import re
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from pathlib import Path

import grpc
from etcd_api import Client
from nodes import until

import etcd_data
from cluster import Cluster
from etcd_data import LEASE_SECONDS, RETENTION
from port_blocks import ARCHIVE_HTTP_BASE
from version import HANG_SECONDS

SAVED = '"$KV_HOME"/saved'

# The catalog stores the webhook's URL, so its port is one of the archive's. There is no node 0.
WEBHOOK_PORT = ARCHIVE_HTTP_BASE

WORKER_LEASE, REVOKED_LEASE = 8, 9
LEASES = (etcd_data.LEASE, WORKER_LEASE, REVOKED_LEASE)

# The number of keys with each prefix in `events`. A deletion of more than 4,095 keys uses a range tombstone.
EVENTS = {"a": 5, "b": 4200, "c": 5, "d": 4200, "e": 5}
EVENTS_KEPT = EVENTS["a"] + EVENTS["c"] + EVENTS["e"]

# An import of 16 MiB or more is ingested.
IMPORTED_ROWS, IMPORTED_VALUE_BYTES = 2200, 8000

# Enough elements of a Redis value for several pages, and the number of changes of one of them.
ELEMENTS = range(1500)
PAGE_CHANGES = 20

CATALOG = [
    "tenant create shop --ops 9500",
    f"keyspace create control --etcd --tenant shop --retention {RETENTION}",
    "role create apiserver --grant read,write:control --grant observe",
    "role create worker --grant read,write:control:/jobs/",
    "user create apiserver --no-password --role apiserver --etcd-keyspace control --ops 9000",
    "user create worker --no-password --role worker --etcd-keyspace control",
    'api-key create apiserver --ops 8000 --out "$KV_HOME/apiserver.key"',
    'api-key create worker --out "$KV_HOME/worker.key"',
    "keyspace create redis0 --shards 1",
    "keyspace create documents --range",
    "keyspace create events --range",
    "keyspace create restored --range",
    f"webhook set http://127.0.0.1:{WEBHOOK_PORT}/hook --auth-file {SAVED}/passphrase --hold 1h",
]
DELETED_TENANT = [
    "tenant create acme --encrypted --ops 7000",
    "keyspace create cards --tenant acme",
    "-k cards put first old-key",
    "tenant rotate acme",
    "-k cards put second new-key",
    f"backup create {SAVED}/cards --only cards",
    f"tenant keys export acme {SAVED}/tenant.keys --passphrase-file {SAVED}/passphrase",
    "keyspace delete cards --yes",
    "tenant delete acme",
]


def certificate(cluster: Cluster) -> str:
    return cluster.must('kvctl cluster-secret --show "$KV_HOME/secret" --certificate')


def api_key(cluster: Cluster, user: str) -> str:
    return (cluster.home / f"{user}.key").read_text().strip()


@contextmanager
def etcd_as(cluster: Cluster, user: str, node: int = 1) -> Iterator[Client]:
    """A client of the etcd port. The user's `etcd_keyspace` selects the store."""
    credentials = grpc.ssl_channel_credentials(certificate(cluster).encode())
    with closing(Client(f"127.0.0.1:{cluster.ports.etcd + node}", credentials)) as connection:
        client = connection.with_token(api_key(cluster, user))
        until(lambda: client.call("Range", key=b"/jobs/ready"))
        yield client


def require(condition: object, fault: str) -> None:
    if not condition:
        raise RuntimeError(f"the fixture would not cover a format: {fault}")


def fill(cluster: Cluster) -> None:
    cluster.must('scripts/cluster stop 3 && echo --encrypt-at-rest >>"$KV_HOME/node3/arguments" && scripts/cluster up')
    (cluster.home / "saved").mkdir()
    (cluster.home / "saved/passphrase").write_text("only-for-this-fixture")
    for command in CATALOG + DELETED_TENANT:
        cluster.json(command)
    fill_tables(cluster)
    cluster.must("scripts/cluster down && KV_FLUSH_INTERVAL=1h scripts/cluster up")
    require(all(any(node.glob("data/data/*.blob")) for node in cluster.home.glob("node?")), "a node has no blob file")
    applied = indexes(cluster, "applied_index")
    fill_log(cluster)
    flushed = indexes(cluster, "durable_index")
    require(all(flushed[keyspace] <= applied[keyspace] for keyspace in applied), "the last writes were flushed")


def delete_range_and_kill(cluster: Cluster) -> None:
    """Kills the nodes before they flush in order to compact the deleted range."""
    tables = table_files(cluster)
    cluster.must('kvctl -k events del --prefix d --yes && kill -KILL $(cat "$KV_HOME"/node?/pid)')
    cluster.must("scripts/cluster down")
    require(table_files(cluster) == tables, "the range tombstone was flushed")


def document(name: str) -> str:
    """A value that is large enough for a blob file."""
    return hashlib.sha256(name.encode()).hexdigest() * 140


def fill_tables(cluster: Cluster) -> None:
    rows = [f"put large/{n} {document(str(n))}" for n in range(6)] + [f"put small/{n} {n}" for n in range(20)]
    cluster.json("-k documents batch -", text="\n".join(rows))
    cluster.json(f"backup create {SAVED}/documents --only documents")
    ingest(cluster)
    rows = [f"put {prefix}{n} 1" for prefix, count in EVENTS.items() for n in range(count)]
    cluster.json("-k events batch -", text="\n".join(rows))
    cluster.json("redis zadd ranks " + " ".join(f"{n} m{n}" for n in ELEMENTS))
    cluster.json("redis hset profile " + " ".join(f"f{n} value-{n}" for n in ELEMENTS))
    with etcd_as(cluster, "apiserver") as etcd:
        for lease in (etcd_data.LEASE, REVOKED_LEASE):
            etcd.call("LeaseGrant", ID=lease, TTL=LEASE_SECONDS)
        etcd.call("Put", key=b"/revoked", lease=REVOKED_LEASE)
        write_etcd(etcd, "flushed")
        etcd.call("Compact", revision=etcd_data.COMPACTED_REVISION - 1)
    at_encrypted_node = f"--endpoints {cluster.endpoints()[2]}"
    cluster.json(f"{at_encrypted_node} backup create {SAVED}/control --only control --users")
    cluster.json(f"{at_encrypted_node} encryption export-keys {SAVED}/backup.keys --passphrase-file {SAVED}/passphrase")
    require(not cluster.json("-k events del --prefix b --yes")["atomic"], "the range was deleted key by key")


def ingest(cluster: Cluster) -> None:
    """Only node 1 gets these rows, because they would not compress in an encrypted log."""
    cluster.json("balance pause")
    cluster.json("keyspace create loaded --range --replicas 1")
    (shard,) = cluster.json("shard list loaded")["shards"]
    if shard["replicas"][0]["node"] != 1:
        cluster.json(f"shard change-voters {shard['shard']} --nodes 1")
    rows = (f"{n:04},{n:0{IMPORTED_VALUE_BYTES}}\n" for n in range(IMPORTED_ROWS))
    (cluster.home.parent / "rows.csv").write_text("key,value\n" + "".join(rows))
    cluster.json('-k loaded import "$SCRATCH/rows.csv"')
    require(cluster.json("-k loaded scan --count")["count"] == IMPORTED_ROWS, "the import is incomplete")
    require(ingested_files(cluster) > 0, "the import was not ingested")


def fill_log(cluster: Cluster) -> None:
    cluster.json(f"backup restore {SAVED}/documents --rename documents=restored")
    cluster.json("-k documents batch -", text=f"put large/1 small\ndel large/2\nput small/3 {document('grown')}")
    with etcd_as(cluster, "apiserver") as etcd, etcd_as(cluster, "worker") as worker:
        write_etcd(etcd, "logged")
        worker.call("LeaseGrant", ID=WORKER_LEASE, TTL=LEASE_SECONDS)
        worker.call("Lock", name=b"/jobs/nightly", lease=WORKER_LEASE)
        etcd.call("LeaseRevoke", ID=REVOKED_LEASE)
        etcd.call("Compact", revision=etcd_data.COMPACTED_REVISION)
    cluster.json("-k control put /native written-by-kvctl")
    # An entry with the whole page would also hold the neighbour of the changed field.
    before = count_in_log(cluster, b"value-701")
    for n in range(PAGE_CHANGES):
        cluster.json("redis zincrby ranks 0.125 m700")
        cluster.json(f"redis hset profile f700 changed-{n}")
    require(0 < count_in_log(cluster, b"value-701") < before + PAGE_CHANGES // 4, "pages were not logged as patches")


def write_etcd(etcd: Client, phase: str) -> None:
    value = phase.encode()
    etcd.call("Put", key=b"/a", value=value)
    puts = [{"request_put": {"key": key, "value": value}} for key in (b"/z", b"/gone", b"/a")]
    nested = {"compare": [{"key": b"/a", "target": "VALUE", "value": b"other"}], "failure": puts}
    etcd.call("Txn", success=[{"request_txn": nested}])
    etcd.call("Put", key=b"/leased/" + value, value=value, lease=etcd_data.LEASE)
    etcd.call("Put", key=b"/large", value=document(phase).encode())
    etcd.call("Put", key=b"/z", ignore_value=True)
    etcd.call("DeleteRange", key=b"/g", range_end=b"/h")


def indexes(cluster: Cluster, name: str) -> dict[str, int]:
    """The highest log index of this name among the replicas of each keyspace."""
    shards = cluster.json("shard list")["shards"]
    return {shard["keyspace"]: max(replica[name] or 0 for replica in shard["replicas"]) for shard in shards}


def table_files(cluster: Cluster) -> set[Path]:
    return set(cluster.home.glob("node?/data/data/*.sst"))


def count_in_log(cluster: Cluster, text: bytes) -> int:
    return sum(file.read_bytes().count(text) for file in cluster.home.glob("node1/data/log/*.log"))


def ingested_files(cluster: Cluster) -> float:
    tls = ssl.create_default_context(cadata=certificate(cluster))
    with closing(HTTPSConnection("127.0.0.1", cluster.ports.http + 1, context=tls, timeout=HANG_SECONDS)) as connection:
        connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {api_key(cluster, 'apiserver')}"})
        metrics = connection.getresponse().read().decode()
    return sum(map(float, re.findall(r"^kv_data_ingested_files_total (\S+)", metrics, re.MULTILINE)))
