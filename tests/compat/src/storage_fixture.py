"""Fills the cluster of the part `storage`, and verifies that its files hold each format.

The nodes are stopped once, and nodes 1 and 3 are later killed. Node 3 is encrypted at rest. Node 2 stays stopped, so it
must catch up from a leader's log. In the record of e55afe38, it was running and was killed too.

    in tables        blob values, an ingested file, the result of a range deletion, and an etcd store with history,
                     leases and a compaction
    only in the log  patches of Redis pages, a range tombstone, a restore that asks for ingestion, and more etcd writes
    in the catalog   a deleted encrypted tenant, rate limits, users' etcd keyspaces and a webhook
    in `saved`       backups, and key exports that name their key derivation parameters

Records after e55afe38 also have the formats of feature levels 22 to 25:

    in tables        encrypted sums of adds, a pin with its holder, a copy of a Redis database, a replaced etcd store,
                     key indexes, size counters, and a large deletion with two journal rows
    only in the log  more adds, a refused add, the release of a pin, and for node 2 a large deletion
    in the catalog   fast failover, and the name of a deleted etcd store
    in other files   audit trails, copies of a removed node's audit log, `restarts` and `addresses.json`

The cluster secret, the API keys, the exported keys and their passphrase exist only for this fixture.
"""

import hashlib
import re
import shutil
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc
from etcd_api import Client
from nodes import until

import data
import etcd_data
from caller import Caller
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

# The nodes that run during the last writes.
KILLED_NODES = (1, 3)

# An etcd deletion of 4,096 keys or more is a large one. A segment of the key index has about 512 keys.
PODS, SERVICES = 4200, 700

# The journal of a large deletion has a row for each 16 MiB of keys.
LONG_KEYS, LONG_KEY_BYTES = 4300, 4000

# The sessions of `add_batches` whose batches are in tables, and those whose batches are only in the log.
FLUSHED_SESSION, LOGGED_SESSION = 1, 2

CATALOG = [
    "balance pause",
    "tenant create shop --ops 9500",
    f"keyspace create control --etcd --tenant shop --retention {RETENTION}",
    "role create apiserver --grant read,write:control --grant observe",
    "role create worker --grant read,write:control:/jobs/",
    "user create apiserver --no-password --role apiserver --etcd-keyspace control --ops 9000",
    "user create worker --no-password --role worker --etcd-keyspace control",
    'api-key create apiserver --ops 8000 --out "$KV_HOME/apiserver.key"',
    'api-key create worker --out "$KV_HOME/worker.key"',
    "keyspace create redis0 --shards 1",
    "keyspace create documents --range --fast-failover off",
    "keyspace create events --range --replicas 1",
    "keyspace create restored --range",
    f"webhook set http://127.0.0.1:{WEBHOOK_PORT}/hook --auth-file {SAVED}/passphrase --hold 1h",
    "keyspace update events --fast-failover off",
    "tenant create bank --encrypted",
    "keyspace create ledger --range --split m --tenant bank --audit writes",
    "user create teller --no-password --admin",
    'api-key create teller --out "$KV_HOME/teller.key"',
    "keyspace create redis1 --shards 1",
    "keyspace create former --etcd",
    "keyspace delete former --yes",
]
DELETED_TENANT = [
    "tenant create acme --encrypted --ops 7000",
    "keyspace create cards --tenant acme --fast-failover off",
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


def caller_of(cluster: Cluster, release: Path) -> Caller:
    """A gRPC client with all permissions."""
    tls = grpc.ssl_channel_credentials(certificate(cluster).encode())
    token = grpc.access_token_call_credentials(api_key(cluster, "teller"))
    return Caller(cluster, release, grpc.composite_channel_credentials(tls, token))


def require(condition: object, fault: str) -> None:
    if not condition:
        raise RuntimeError(f"the fixture would not cover a format: {fault}")


def fill(cluster: Cluster, release: Path) -> None:
    reconfigure_nodes(cluster)
    (cluster.home / "saved").mkdir()
    (cluster.home / "saved/passphrase").write_text("only-for-this-fixture")
    for command in CATALOG + DELETED_TENANT:
        cluster.json(command)
    remove_a_node(cluster)
    fill_tables(cluster)
    fill_etcd_stores(cluster)
    cluster.json("redis -n 1 hset paged " + " ".join(f"f{n} value-{n}" for n in ELEMENTS[:600]))
    cluster.json(f"backup create {SAVED}/redis1 --only redis1")
    cluster.json(f"backup restore {SAVED}/redis1 --rename redis1=cache")
    cluster.json("-k ledger pin create --keep 1h")
    add_batches(caller_of(cluster, release), FLUSHED_SESSION)
    cluster.must("scripts/cluster down && KV_FLUSH_INTERVAL=1h scripts/cluster up")
    require(all(any(node.glob("data/data/*.blob")) for node in cluster.home.glob("node?")), "a node has no blob file")
    require((cluster.home / "node1/data/addresses.json").exists(), "node 1 has not saved the address of node 2")
    require(any(cluster.home.glob("node1/data/audit/tenant-*")), "node 1 has no audit trail of a tenant")
    # A large deletion flushes the nodes that apply it, so only a stopped node can be left to apply its log entry.
    cluster.must("scripts/cluster stop 2")
    delete_prefix(cluster, "registry", b"/pods/", PODS)
    applied = indexes(cluster, "applied_index")
    fill_log(cluster)
    add_batches(caller_of(cluster, release), LOGGED_SESSION)
    cluster.json(f"-k ledger pin release {cluster.json('-k ledger pin create')['pin']}")
    flushed = indexes(cluster, "durable_index")
    require(all(flushed[keyspace] <= applied[keyspace] for keyspace in applied), "the last writes were flushed")
    require(indexes(cluster, "purged_index")["registry"] == 0, "node 2 would get a snapshot instead of the log")


def reconfigure_nodes(cluster: Cluster) -> None:
    """Gives node 1 an unclean restart, node 2 a DNS name, and node 3 encryption at rest."""
    cluster.must("scripts/cluster kill 1 && scripts/cluster up")
    for node, argument in ((2, f"--advertise=localhost:{cluster.ports.grpc + 2}"), (3, "--encrypt-at-rest")):
        append = f'echo {argument} >>"$KV_HOME/node{node}/arguments"'
        cluster.must(f"scripts/cluster stop {node} && {append} && scripts/cluster up")


def remove_a_node(cluster: Cluster) -> None:
    cluster.must("scripts/cluster add-node")
    cluster.must("kvctl node drain 4 && kvctl node remove 4 && scripts/cluster stop 4")
    shutil.rmtree(cluster.home / "node4")
    require(any(cluster.home.glob("node?/data/audit-copies/4/manifest")), "no node has copied the audit log of node 4")


def delete_range_and_kill(cluster: Cluster) -> None:
    """Kills the nodes before they flush in order to compact the deleted range."""
    tables = table_files(cluster)
    cluster.must('kvctl -k events del --prefix d --yes && kill -KILL $(cat "$KV_HOME"/node[13]/pid)')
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
    # In the encrypted log of node 3, these rows would not compress.
    move_to_node_1(cluster, "events")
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
    cluster.json("keyspace create loaded --range --replicas 1")
    move_to_node_1(cluster, "loaded")
    rows = (f"{n:04},{n:0{IMPORTED_VALUE_BYTES}}\n" for n in range(IMPORTED_ROWS))
    (cluster.home.parent / "rows.csv").write_text("key,value\n" + "".join(rows))
    cluster.json('-k loaded import "$SCRATCH/rows.csv"')
    require(cluster.json("-k loaded scan --count")["count"] == IMPORTED_ROWS, "the import is incomplete")
    require(ingested_files(cluster) > 0, "the import was not ingested")


def move_to_node_1(cluster: Cluster, keyspace: str) -> None:
    (shard,) = cluster.json(f"shard list {keyspace}")["shards"]
    if shard["replicas"][0]["node"] != 1:
        cluster.json(f"shard change-voters {shard['shard']} --nodes 1")


def create_store(cluster: Cluster, name: str, replicas: int) -> None:
    """Creates an etcd store, and a user of the same name."""
    cluster.json(f"keyspace create {name} --etcd --replicas {replicas} --retention {RETENTION}")
    cluster.json(f"user create {name} --no-password --admin --etcd-keyspace {name}")
    cluster.json(f'api-key create {name} --out "$KV_HOME/{name}.key"')


def fill_etcd_stores(cluster: Cluster) -> None:
    """Only node 1 gets the store `long-keys`, whose keys would not compress in an encrypted log."""
    create_store(cluster, "registry", replicas=3)
    with etcd_as(cluster, "registry") as etcd:
        etcd.call("LeaseGrant", ID=etcd_data.LEASE, TTL=LEASE_SECONDS)
        for value in (b"first", b"second"):
            etcd.call("Put", key=b"/leader", value=value, lease=etcd_data.LEASE)
        cluster.json(f"backup create {SAVED}/registry --only registry")
        etcd.call("Put", key=b"/lost")
    cluster.json(f"backup restore {SAVED}/registry --replace --yes")
    for prefix, count in (("services", SERVICES), ("pods", PODS)):
        put_keys(cluster, "registry", [f"/{prefix}/{n:04}".encode() for n in range(count)])
    create_store(cluster, "long-keys", replicas=1)
    move_to_node_1(cluster, "long-keys")
    keys = [f"/long/{n:04}".encode().ljust(LONG_KEY_BYTES, b"-") for n in range(LONG_KEYS)]
    put_keys(cluster, "long-keys", [*keys, b"/kept"])
    delete_prefix(cluster, "long-keys", b"/long/", LONG_KEYS)


def put_keys(cluster: Cluster, store: str, keys: list[bytes]) -> None:
    with etcd_as(cluster, store) as etcd:
        # A transaction has at most 128 operations.
        for start in range(0, len(keys), 128):
            etcd.call("Txn", success=[{"request_put": {"key": key}} for key in keys[start : start + 128]])


def delete_prefix(cluster: Cluster, store: str, prefix: bytes, count: int) -> None:
    """Deletes `count` keys as a large deletion."""
    before = external_tables(cluster)
    with etcd_as(cluster, store) as etcd:
        deleted = etcd.call("DeleteRange", key=prefix, range_end=prefix + b"\xff").deleted
    require(deleted == count, f"{deleted} keys of {store} were deleted instead of {count}")

    def is_ingested() -> None:
        assert external_tables(cluster) - before, f"the deletion in {store} was not ingested"

    until(is_ingested)


def add_batches(caller: Caller, session: int) -> list[dict[str, Any]]:
    """Sends batches with adds, and returns the responses. A later call with the same session retries them."""

    def add(key: bytes, delta: int, **bounds: int) -> dict[str, object]:
        return {"add": {"key": data.text(key), "delta": delta, **bounds}}

    in_one_shard = [add(b"ann", 100), add(b"ann", -30, min=0), add(b"bob", 30, max=1000)]
    across_shards = [add(b"ann", -5, min=0), add(b"zoe", 5)]
    out_of_bounds = [add(b"ann", 500), add(b"bob", -500, min=0)]
    return [
        data.write(caller, session, sequence, "BatchWrite", operations=operations)["response"]
        for sequence, operations in enumerate((in_one_shard, across_shards, out_of_bounds), start=1)
    ]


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


def external_tables(cluster: Cluster) -> set[Path]:
    """The SST files that node 1 has ingested. The metric of `ingested_files` omits those of large deletions."""
    return {file for file in cluster.home.glob("node1/data/data/*.sst") if b"external_sst_file" in file.read_bytes()}


def count_in_log(cluster: Cluster, text: bytes) -> int:
    return sum(file.read_bytes().count(text) for file in cluster.home.glob("node1/data/log/*.log"))


def ingested_files(cluster: Cluster) -> float:
    tls = ssl.create_default_context(cadata=certificate(cluster))
    with closing(HTTPSConnection("127.0.0.1", cluster.ports.http + 1, context=tls, timeout=HANG_SECONDS)) as connection:
        connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {api_key(cluster, 'apiserver')}"})
        metrics = connection.getresponse().read().decode()
    return sum(map(float, re.findall(r"^kv_data_ingested_files_total (\S+)", metrics, re.MULTILINE)))
