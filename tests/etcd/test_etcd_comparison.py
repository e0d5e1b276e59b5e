"""kv responds to the same requests as a real etcd does: with the same results, errors, revisions and events.

The gate compares with recordings. The long tier also runs ETCD_SEQUENCES fresh sequences on each kind of cluster.
"""

import itertools
import json
import os
import unittest
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from auth_scenarios import generated_permissions
from etcd_api import MESSAGES
from etcd_scenarios import RESTARTED, generated, many_keys, many_revisions, restarted
from etcd_session import Scenario, over_json, play
from gateway_scenarios import generated_json
from lock_scenarios import generated_locks
from nodes import kvctl
from quorum_scenario import WITHOUT_QUORUM, Server, leader_first, lose_quorum, lose_quorum_on_etcd
from record_etcd import CONCURRENT_SCENARIOS, RECORDED, RECORDED_SECURE, play_on_etcd, record
from stores import NEEDS_ETCD, kv_stores
from tiers import long_tier, seed
from transcript import Recording, Transcript, load_recordings

FRESH_SEQUENCES = int(os.environ.get("ETCD_SEQUENCES", "16"))
FRESH_ROUNDS = 12
# Each sequence takes a port.
SEQUENCES_PER_CLUSTER = 16
# The numbers of nodes and of replicas.
CLUSTERS = [(1, 1), (3, 3), (3, 1)]
SHOWN_DIFFERENCES_MAX = 5

# Each error or event, with the methods that must have had it.
ERRORS = {
    "etcdserver: key is not provided": "Range RangeStream Put DeleteRange Txn",
    "etcdserver: key not found": "Put Txn",
    "etcdserver: value is provided": "Put Txn",
    "etcdserver: lease is provided": "Put Txn",
    "etcdserver: too many operations in txn request": "Txn",
    "etcdserver: duplicate key given in txn request": "Txn",
    "etcdserver: invalid sort option": "Range RangeStream Txn",
    "etcdserver: mvcc: required revision has been compacted": "Range RangeStream Txn Compact Watch",
    "etcdserver: mvcc: required revision is a future revision": "Range RangeStream Txn Compact",
    "etcdserver: requested lease not found": "Put Txn LeaseRevoke Lock Campaign Proclaim",
    "etcdserver: lease already exists": "LeaseGrant",
    "etcdserver: too large lease TTL": "LeaseGrant",
    "etcdserver: request is too large": "Put Txn",
    "RangeStream does not support custom sort orders": "RangeStream",
    "RangeStream does not support revision filters": "RangeStream",
    "mvcc: watcher range is empty": "Watch",
    "mvcc: duplicate watch ID provided on the WatchStream": "Watch",
    "RESOURCE_EXHAUSTED": "Put",
    "INTERNAL": "Range Txn Watch LeaseKeepAlive",
    "mutex: session is expired": "Lock",
    "election: not leader": "Proclaim",
    "election: no leader": "Leader",
    '"leader" field must be provided': "Proclaim Resign",
    "blocked": "Lock Campaign",
    "cancelled": "Lock Campaign",
}
HTTP_STATUSES = (200, 400, 404, 429, 500, 501)
SECURE_COVERAGE = {
    *(
        f"{method}: etcdserver: {text}"
        for method in ("Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact", "Lock", "Campaign")
        for text in ("user name is empty", "invalid auth token", "permission denied")
    ),
    "Authenticate: etcdserver: authentication failed, invalid user ID or password",
    *("HTTP 401 UNAUTHENTICATED", "HTTP 403 PERMISSION_DENIED"),
    *("AuthenticateResponse.token", "AuthStatusResponse.enabled"),
}
# The prefixes of the fields that no transcript has, and why.
NOT_COVERED = (
    # These describe the servers: test_etcd_maintenance.py.
    *("Member", "Alarm", "Status", "DowngradeInfo", "Defragment"),
    # The files differ, so etcd's own tools check them.
    "Snapshot",
    # Transcripts have only the contents of these.
    *("RangeStreamResponse", "WatchResponse.events", "WatchResponse.fragment"),
    # These need a secure store: SECURE_COVERAGE.
    "Auth",
    # etcd never sets it.
    "LeaseGrantResponse.error",
)


def required_coverage() -> Iterator[str]:
    """Every error, every field of the schema, and every enum value except the default."""
    for text, methods in ERRORS.items():
        yield from (f"{method}: {text}" for method in methods.split())
    yield from (f"HTTP {status}" for status in HTTP_STATUSES)
    for message in MESSAGES:
        for field in message.fields:
            if not (name := f"{message.name}.{field.name}").startswith(NOT_COVERED):
                yield name
                values = field.enum_type.values if field.enum_type else []
                yield from (f"{name}={value.number}" for value in values if value.number)


def play_on_kv(
    scenarios: Mapping[str, Scenario], size: int, replicas: int, secure: bool = False
) -> dict[str, Transcript]:
    with kv_stores(scenarios, size, replicas, secure) as stores, ThreadPoolExecutor(CONCURRENT_SCENARIOS) as pool:
        running = {name: pool.submit(play, scenarios[name], stores[name]) for name in scenarios if name != RESTARTED}
        transcripts = {name: future.result() for name, future in running.items()}
        if RESTARTED in scenarios:
            transcripts[RESTARTED] = play(scenarios[RESTARTED], stores[RESTARTED])
        return transcripts


def fresh_scenarios(seeds: range) -> dict[str, Scenario]:
    scenarios: dict[str, Scenario] = {f"seed_{one}": partial(generated, one, FRESH_ROUNDS) for one in seeds[1:]}
    return scenarios | {RESTARTED: partial(restarted, seeds[0])}


def fresh_services(first_seed: int) -> dict[str, Scenario]:
    return {
        f"json_{first_seed}": partial(generated_json, first_seed, FRESH_ROUNDS),
        f"locks_{first_seed}": partial(generated_locks, first_seed, 400),
        f"json_locks_{first_seed}": partial(over_json, first_seed, partial(generated_locks, first_seed + 1, 400)),
    }


def fresh_permissions(first_seed: int) -> dict[str, Scenario]:
    return {f"users_{one}": partial(generated_permissions, one, 150) for one in (first_seed, first_seed + 1)}


class Comparison(unittest.TestCase):
    """Each scenario has its own empty store, and spreads its requests over all nodes."""

    def assert_same(self, transcripts: Mapping[str, Transcript], recordings: Mapping[str, Recording]) -> None:
        self.assertEqual(transcripts.keys(), recordings.keys())
        for name, transcript in transcripts.items():
            with self.subTest(name):
                if found := list(itertools.islice(transcript.differences(recordings[name]), SHOWN_DIFFERENCES_MAX)):
                    self.fail("\n".join(found))

    def assert_as_recorded(self, transcripts: Mapping[str, Transcript], secure: bool = False) -> None:
        recordings = {name: one for name, one in load_recordings().items() if (name in RECORDED_SECURE) == secure}
        recordings.pop(WITHOUT_QUORUM, None)
        self.assert_same(transcripts, recordings)
        required = SECURE_COVERAGE if secure else set(required_coverage())
        missing = required.difference(*(one.covered for one in transcripts.values()))
        self.assertFalse(missing, "these errors and fields never occurred")

    def assert_as_live(self, scenarios: Mapping[str, Scenario], size: int, replicas: int, secure: bool = False) -> None:
        recordings = record(scenarios, secure)
        transcripts = play_on_kv(scenarios, size, replicas, secure)
        # On a busy machine, etcd can send a watch's first events before it has noted `prev_kv`. Only etcd runs again.
        differing = {
            name: scenarios[name] for name, one in transcripts.items() if any(one.differences(recordings[name]))
        }
        recordings |= record(differing, secure)
        with self.subTest(nodes=size, replicas=replicas):
            self.assert_same(transcripts, recordings)
        requests = sum(one.requests for one in transcripts.values())
        events = sum(one.events for one in transcripts.values())
        print(f"nodes: {size}, replicas: {replicas}; compared {requests} requests, {events} events", flush=True)

    def assert_as_without_quorum(self, transcript: Transcript) -> None:
        self.assert_same({WITHOUT_QUORUM: transcript}, {WITHOUT_QUORUM: load_recordings()[WITHOUT_QUORUM]})

    def start_servers(self, size: int, replicas: int) -> list[Server]:
        """Returns the leader, the followers, and then the nodes without a replica."""
        store = self.enterContext(kv_stores(["store"], size, replicas))["store"]
        (shard,) = json.loads(kvctl(store.nodes, "-o", "json", "shard", "list", "store"))["shards"]
        holders = {replica["node"] for replica in shard["replicas"]}
        pairs = zip(store.clients, store.nodes, strict=True)
        servers = leader_first([Server(client, node.process) for client, node in pairs if node.process])
        return sorted(servers, key=lambda server: server.client.call("Status").header.member_id not in holders)

    def test_a_follower_without_a_quorum_responds_as_recorded(self) -> None:
        servers = self.start_servers(size=3, replicas=3)
        self.assert_as_without_quorum(lose_quorum(servers, survivor=servers[2], frozen=servers[:2]))

    def test_a_leader_without_a_quorum_responds_as_recorded(self) -> None:
        servers = self.start_servers(size=3, replicas=3)
        self.assert_as_without_quorum(lose_quorum(servers, survivor=servers[0], frozen=servers[1:]))

    @long_tier("it repeats the gate's scenario on four nodes")
    def test_a_node_without_a_replica_or_a_quorum_responds_as_recorded(self) -> None:
        servers = self.start_servers(size=4, replicas=3)
        self.assert_as_without_quorum(lose_quorum(servers, survivor=servers[3], frozen=servers[:2]))

    @long_tier("it repeats the gate's scenario on five nodes")
    def test_the_follower_of_a_leader_without_a_quorum_responds_as_recorded(self) -> None:
        servers = self.start_servers(size=5, replicas=5)
        self.assert_as_without_quorum(lose_quorum(servers, survivor=servers[1], frozen=servers[2:]))

    @long_tier(NEEDS_ETCD)
    def test_real_etcd_without_a_quorum_responds_as_recorded(self) -> None:
        for leader_survives in (False, True):
            self.assert_as_without_quorum(lose_quorum_on_etcd(leader_survives))

    def test_one_node_responds_as_recorded(self) -> None:
        self.assert_as_recorded(play_on_kv(RECORDED, size=1, replicas=1))

    def test_three_nodes_respond_as_recorded(self) -> None:
        self.assert_as_recorded(play_on_kv(RECORDED, size=3, replicas=3))

    def test_a_secure_cluster_responds_as_recorded(self) -> None:
        self.assert_as_recorded(play_on_kv(RECORDED_SECURE, size=3, replicas=3, secure=True), secure=True)

    @long_tier("it repeats the gate's scenarios on a third cluster")
    def test_nodes_without_a_replica_respond_as_recorded(self) -> None:
        self.assert_as_recorded(play_on_kv(RECORDED, size=3, replicas=1))

    @long_tier(NEEDS_ETCD)
    def test_real_etcd_responds_as_recorded(self) -> None:
        self.assert_as_recorded(play_on_etcd(RECORDED))
        self.assert_as_recorded(play_on_etcd(RECORDED_SECURE, secure=True), secure=True)

    @long_tier(NEEDS_ETCD)
    def test_real_etcd_agrees_with_itself(self) -> None:
        scenarios = fresh_scenarios(range(seed(), seed() + CONCURRENT_SCENARIOS)) | fresh_services(seed())
        self.assert_same(play_on_etcd(scenarios), record(scenarios))

    @long_tier(NEEDS_ETCD)
    def test_no_response_of_a_larger_store_differs(self) -> None:
        scenarios: dict[str, Scenario] = {"keys": partial(many_keys, count=40_000), "revisions": many_revisions}
        recordings = record(scenarios)
        self.assert_same(play_on_kv(scenarios, size=3, replicas=3), recordings)

    @long_tier(NEEDS_ETCD)
    def test_no_response_to_fresh_sequences_differs(self) -> None:
        for kind, (size, replicas) in enumerate(CLUSTERS):
            seeds = range(seed() + kind * FRESH_SEQUENCES, seed() + (kind + 1) * FRESH_SEQUENCES)
            for start in range(0, len(seeds), SEQUENCES_PER_CLUSTER):
                self.assert_as_live(fresh_scenarios(seeds[start : start + SEQUENCES_PER_CLUSTER]), size, replicas)

    @long_tier(NEEDS_ETCD)
    def test_no_response_of_the_gateway_locks_or_elections_differs(self) -> None:
        for kind, (size, replicas) in enumerate(CLUSTERS):
            self.assert_as_live(fresh_services(seed() + 2 * kind), size, replicas)

    @long_tier(NEEDS_ETCD)
    def test_no_response_to_limited_users_differs(self) -> None:
        for kind, (size, replicas) in enumerate(CLUSTERS):
            self.assert_as_live(fresh_permissions(seed() + 2 * kind), size, replicas, secure=True)
