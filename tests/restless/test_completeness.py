"""Every method and command that lists, counts or deletes many keys does so completely while shards move.

The schemas, the OpenAPI document and the reply to COMMAND say which cases must exist, so a new one cannot be forgotten.
"""

import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import etcd_api
from completeness import etcd_cases, grpc_cases, redis_cases, rest_cases
from completeness.common import KEYS, levels
from ports import grpc_port, redis_cluster_port, redis_port, spare_port
from restless_cluster import RestlessCluster, restless_cluster
from support.wire import Connection
from tiers import choose

Checks = dict[str, Callable[[], None]]

SPLIT_KEYS = KEYS[10::20]
CONCURRENT_CHECKS = 24
SNAPSHOT_KEEP_MS = 3_600_000


def run_check(name: str, check: Callable[[], None]) -> None:
    try:
        check()
    except Exception as error:
        error.add_note(f"in the case {name}")
        raise


def run_all(checks: Checks) -> None:
    """Runs checks concurrently, so that each change of the cluster interrupts many of them."""
    with ThreadPoolExecutor(CONCURRENT_CHECKS) as pool:
        list(pool.map(run_check, checks, checks.values()))


class Completeness(unittest.TestCase):
    """The clients use a node without replicas, and the nodes that it names."""

    cluster: RestlessCluster
    grpc: etcd_api.Client
    etcd: etcd_api.Client

    @classmethod
    def setUpClass(cls) -> None:
        etcd_port = spare_port()
        cls.cluster = cls.enterClassContext(restless_cluster(etcd={"store": etcd_port}))
        cls.cluster.create_database("redis0")
        host = cls.cluster.gateway.host
        cls.grpc = cls.enterClassContext(closing(etcd_api.Client(f"{host}:{grpc_port()}")))
        cls.etcd = cls.enterClassContext(closing(etcd_api.Client(f"{host}:{etcd_port}")))

    def redis(self) -> Connection:
        return self.enterContext(closing(Connection((self.cluster.gateway.host, redis_port()))))

    def create_keyspaces(self, purpose: str) -> list[grpc_cases.Keyspace]:
        self.cluster.control(
            "keyspace", "create", f"{purpose}-range", "--range", f"--split={KEYS[80]}", f"--split={KEYS[160]}"
        )
        self.cluster.control("keyspace", "create", f"{purpose}-hash", "--hash", "--shards=3")
        kinds = {"range": True, "hash": False}
        return [grpc_cases.Keyspace(self.grpc, f"{purpose}-{kind}", is_ordered=kinds[kind]) for kind in kinds]

    def await_replicas(self, keyspace: str) -> None:
        """Waits until every replica has the keys, which a stale read may otherwise miss."""
        for shard in self.cluster.shards(keyspace):
            self.cluster.control("shard", "check", str(shard["shard"]))

    def repeat(self, checks: Checks, spaces: list[grpc_cases.Keyspace]) -> None:
        """Each kind of change takes the keyspaces in turn. The gate has time for all of them only with transfers."""
        names = [*(space.name for space in spaces), "redis0", "store"]
        times = choose(2, 5 * len(names))
        self.cluster.repeat(partial(run_all, checks), *names, times=times, split_keys=SPLIT_KEYS)

    def test_the_tables_have_no_entry_without_a_case(self) -> None:
        grpc, rest, etcd, redis = grpc_cases, rest_cases, etcd_cases, redis_cases
        self.assertEqual(set(grpc.METHODS), {*grpc.READS, *grpc.DELETIONS, *grpc.OTHERS})
        self.assertEqual(grpc.CONSISTENCIES, {level.options["consistency"] for level in levels(0)})
        self.assertEqual(rest.operation_ids(self.cluster.gateway), {*rest.READS, *rest.DELETIONS, *rest.OTHERS})
        self.assertEqual(set(etcd_api.METHODS), {*etcd.READS, *etcd.LEASE_READS, *etcd.DELETIONS, *etcd.OTHERS})
        self.assertEqual(redis.commands_of_many_keys(self.redis()), {*redis.CASES, *redis.LISTINGS, *redis.OTHERS})

    def native_reads(self, space: grpc_cases.Keyspace) -> Checks:
        space.fill()
        snapshot = space.write("TakeSnapshot", keep_ms=SNAPSHOT_KEEP_MS).snapshot_timestamp
        self.await_replicas(space.name)
        rest = rest_cases.Keyspace(self.cluster.gateway, space.name)
        checks: Checks = {}
        for level in levels(snapshot):
            for method, reads in grpc_cases.READS.items():
                checks |= {
                    f"{method} {one.__name__} {space.name} {level.name}": partial(one, space, level) for one in reads
                }
            for name, read in (rest_cases.READS | rest_cases.KVCTL_READS).items():
                checks[f"{name} {space.name} {level.name}"] = partial(read, rest, level)
        return checks

    def etcd_reads(self) -> Checks:
        self.etcd.await_ready()
        revision = etcd_cases.fill(self.etcd)
        self.await_replicas("store")
        reads = [
            (name, read, level) for name, read in etcd_cases.READS.items() for level in etcd_cases.levels(revision)
        ]
        return {f"etcd {name} {level}": partial(read, self.etcd, level) for name, read, level in reads}

    def redis_listings(self) -> Checks:
        self.redis().call_all([["FLUSHALL"], ["MSET", *(word for key in KEYS for word in (key, key))]])
        ports = [(self.cluster.gateway.host, port) for port in (redis_port(), redis_cluster_port())]
        return {one.__name__: partial(one, *ports) for checks in redis_cases.LISTINGS.values() for one in checks}

    def test_listings_and_counts_at_every_consistency_level(self) -> None:
        spaces = self.create_keyspaces("read")
        checks = self.native_reads(spaces[0]) | self.native_reads(spaces[1]) | self.etcd_reads() | self.redis_listings()
        self.repeat(checks, spaces)

    def check_native_deletions(self, space: grpc_cases.Keyspace) -> None:
        rest = rest_cases.Keyspace(self.cluster.gateway, space.name)
        deletions = {name: partial(delete, space) for name, delete in grpc_cases.DELETIONS.items()}
        deletions |= {
            name: partial(one, rest) for name, one in (rest_cases.DELETIONS | rest_cases.KVCTL_DELETIONS).items()
        }
        for name, delete in deletions.items():
            for step in (space.fill, delete, space.check_empty):
                run_check(name, step)

    def check_etcd_deletions(self) -> None:
        for name, delete in etcd_cases.DELETIONS.items():
            run_check(name, partial(etcd_cases.check_deletion, self.etcd, delete))

    @staticmethod
    def check_redis_commands(server: Connection) -> None:
        for name, case in redis_cases.CASES.items():
            assert server.call("FLUSHDB").text == b"OK"
            assert server.call("FUNCTION", "LOAD", "REPLACE", redis_cases.LIBRARY).text == b"completeness"
            run_check(name, partial(case.run, server))

    def test_deletions_and_commands_of_many_keys(self) -> None:
        spaces = self.create_keyspaces("delete")
        self.etcd.await_ready()
        server = self.redis()
        self.assertEqual(server.call("SET", "creates", "the database").text, b"OK")
        checks: Checks = {space.name: partial(self.check_native_deletions, space) for space in spaces}
        checks |= {"etcd": self.check_etcd_deletions, "Redis": partial(self.check_redis_commands, server)}
        self.repeat(checks, spaces)
