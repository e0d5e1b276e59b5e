"""Blocked clients, client-side caching, large databases, discovery, MONITOR and per-node counts, on three nodes."""

import os
import re
import subprocess
import unittest
from contextlib import closing
from typing import Any

from redis import Redis
from redis.sentinel import Sentinel

from nodes import WAIT_SECONDS, Node, until
from ports import redis_cluster_port, redis_port
from support.programs import APPLICATIONS
from support.redis_cluster import (
    OK,
    connect,
    control,
    create_database,
    info,
    killed,
    metric,
    redis_cluster,
    reset_database,
    shards,
)
from support.wire import Connection, Reply

TIMEOUTS: dict[str, Any] = {"socket_timeout": WAIT_SECONDS, "socket_connect_timeout": WAIT_SECONDS}
# One in each shard.
KEYS = ["b", "c", "a"]
nodes: list[Node] = []


def setUpModule() -> None:
    nodes[:] = unittest.enterModuleContext(redis_cluster("--redis-sentinel-names=mymaster,shop", databases=(0, 1)))
    with connect(nodes[0]) as server:
        create_database(server)


class Cache:
    """A client-side cache that drops a value only on an invalidation from the node."""

    def __init__(self, server: Connection, *options: str) -> None:
        """Turns tracking on."""
        self.server = server
        self.values: dict[bytes, bytes] = {}
        assert server.call_all([("HELLO", 3), ("CLIENT", "TRACKING", "ON", *options)])[1] == OK

    def call(self, *words: str) -> Reply:
        reply = self.server.call(*words)
        while reply.kind == ">":
            if reply.items[1].kind == "_":
                self.values.clear()
            for key in reply.items[1].items:
                self.values.pop(key.text, None)
            reply = self.server.read()
        assert reply.kind != "-", reply
        return reply

    def await_cached(self, expected: str, command: str, key: str, *arguments: str) -> None:
        """Reads through the cache until it has a hit with the expected value."""

        def hit() -> None:
            self.call("PING")
            cached = self.values.get(key.encode())
            if cached is None:
                self.values[key.encode()] = self.call(command, key, *arguments).text
            assert cached == expected.encode(), (key, cached)

        until(hit)


class EmptyDatabase(unittest.TestCase):
    """Each test starts with an empty database."""

    def setUp(self) -> None:
        self.writer = self.enterContext(connect(nodes[0]))
        reset_database(self.writer)


class BlockedClients(EmptyDatabase):
    """A node watches the keys on which its clients block."""

    def test_the_watches_of_their_keys_end_after_the_last_client_has_left(self) -> None:
        before = metric(nodes[0], "kv_watches")
        keys = [f"reply:{number}" for number in range(20)]
        with connect(nodes[0]) as server:
            server.send(["BLPOP", *keys, 0])
            until(lambda: self.assertGreaterEqual(metric(nodes[0], "kv_watches"), len(keys)))
        until(lambda: self.assertLessEqual(metric(nodes[0], "kv_watches"), before))


class Tracking(EmptyDatabase):
    """The caches are on another node than the writer."""

    def setUp(self) -> None:
        super().setUp()
        self.caches = [Cache(self.enterContext(connect(nodes[1])), *options) for options in ([], ["BCAST"])]

    def await_cached(self, expected: str, *words: str) -> None:
        for cache in self.caches:
            cache.await_cached(expected, *words)

    def write_all(self, value: str) -> None:
        words = [word for key in KEYS for word in (key, value)]
        until(lambda: self.assertEqual(self.writer.call("MSET", *words), OK))
        for key in KEYS:
            self.await_cached(value, "GET", key)

    def test_writes_through_any_api_invalidate(self) -> None:
        self.write_all("first")
        control(nodes, "--keyspace=redis0", "put", "a", "second")
        self.await_cached("second", "GET", "a")
        self.assertEqual(self.writer.call("FLUSHDB"), OK)
        self.await_cached("", "GET", "b")

    def test_a_change_of_one_page_invalidates_its_key(self) -> None:
        for key in ("list", ""):
            self.writer.call("RPUSH", key, *range(3000))
            self.await_cached("1500", "LINDEX", key, "1500")
            self.assertEqual(self.writer.call("LSET", key, 1500, "0051"), OK)
            self.await_cached("0051", "LINDEX", key, "1500")

    def test_expiry_invalidates(self) -> None:
        self.assertEqual(self.writer.call("SET", "a", "brief", "PX", 1000), OK)
        self.await_cached("", "GET", "a")

    def test_the_expiry_of_one_hash_field_invalidates(self) -> None:
        for cache in self.caches:
            replies = self.writer.call_all([("HSET", "h", "f", 1, "g", 2), ("HPEXPIRE", "h", 1500, "FIELDS", 1, "f")])
            self.assertEqual(replies[1].items, (Reply(":", b"1"),))
            cache.await_cached("", "HGET", "h", "f")

    def test_no_invalidation_is_lost_with_the_leader(self) -> None:
        self.write_all("before")
        with killed(nodes, nodes[2]):
            self.write_all("during")
        self.write_all("after")

    def test_deleting_the_keyspace_flushes_the_cache(self) -> None:
        self.assertEqual(self.writer.call("SELECT", 1), OK)
        create_database(self.writer)
        for cache in self.caches:
            cache.call("SELECT", "1")
        self.write_all("doomed")
        control(nodes, "keyspace", "delete", "redis1", "--yes")
        self.await_cached("", "GET", "a")


class LargeDatabase(EmptyDatabase):
    """Commands on a database that has many more keys than one page of a scan."""

    KEY_COUNT = 40_000

    def setUp(self) -> None:
        super().setUp()
        for first in range(0, self.KEY_COUNT, 1000):
            words = [word for number in range(first, first + 1000) for word in (f"key{number}", "v")]
            self.assertEqual(self.writer.call("MSET", *words), OK)

    def log_entries(self) -> int:
        replicas = (shard["replicas"] for shard in shards(nodes, "redis0"))
        return sum(max(int(replica["applied_index"]) for replica in own) for own in replicas)

    def test_a_flush_takes_few_log_entries_keeps_scripts_and_tells_other_clients(self) -> None:
        script = self.writer.call("SCRIPT", "LOAD", "return 1").text
        library = "#!lua name=kept\nredis.register_function('two', function() return 2 end)"
        self.writer.call("FUNCTION", "LOAD", library)
        self.addCleanup(self.writer.call, "FUNCTION", "FLUSH")
        # The hash tag a is in the last shard, far behind the page that is deleted by name.
        self.writer.call("RPUSH", "{a}large", *["x" * 1000] * 5)
        self.writer.call("MSET", "{a}cached", "v", "{a}watched", "v")
        cache = Cache(self.enterContext(connect(nodes[1])))
        cache.await_cached("v", "GET", "{a}cached")
        watcher = self.enterContext(connect(nodes[2]))
        watcher.call("WATCH", "{a}watched")

        before = self.log_entries()
        self.assertEqual(self.writer.call("FLUSHDB", "ASYNC"), OK)
        # Deleting all keys by name takes an entry for every 256.
        self.assertLess(self.log_entries() - before, self.KEY_COUNT // 256 // 2)
        replies = self.writer.call_all([("DBSIZE",), ("EVALSHA", script, 0), ("FCALL", "two", 0)])
        self.assertEqual([reply.text for reply in replies], [b"0", b"1", b"2"])
        self.assertEqual(watcher.call_all([("MULTI",), ("SET", "{a}watched", "v"), ("EXEC",)])[2].items, ())
        cache.await_cached("", "GET", "{a}cached")

    def test_a_scan_for_a_rare_prefix_takes_several_calls_and_keys_takes_one(self) -> None:
        self.writer.call("SET", "rare", "v")
        pages = [self.writer.call("SCAN", 0, "MATCH", "rare*").items]
        while (cursor := pages[-1][0].text) != b"0":
            pages.append(self.writer.call("SCAN", cursor, "MATCH", "rare*").items)
        self.assertEqual([key.text for _, keys in pages for key in keys.items], [b"rare"])
        self.assertGreater(len(pages), 1)
        for pattern in ("rare*", "*are"):
            self.assertEqual([key.text for key in self.writer.call("KEYS", pattern).items], [b"rare"])


class ClusterPorts(EmptyDatabase):
    """Runs before `Discovery`, after whose restarts each cluster port covers all slots."""

    def test_the_counts_of_the_cluster_ports_add_up(self) -> None:
        tagged = [f"{{a}}{number}" for number in range(1500)]
        self.assertEqual(self.writer.call("MSET", *(word for key in KEYS + tagged for word in (key, "x"))), OK)
        clients: list[Any] = [self.enterContext(Redis(node.host, redis_cluster_port(), **TIMEOUTS)) for node in nodes]
        self.assertEqual(sum(client.dbsize() for client in clients), 1503)
        self.assertEqual(sum(len(list(client.scan_iter(count=100))) for client in clients), 1503)
        until(lambda: self.assertEqual(sum(one.info().get("db0", {"keys": 0})["keys"] for one in clients), 1503))
        self.assertEqual(sum(client.memory_stats()["keys.count"] for client in clients), 1503)
        with closing(Connection((nodes[1].host, redis_cluster_port()))) as server:
            self.assertEqual(server.call("CLUSTER", "COUNTKEYSINSLOT", 15495).text, b"1501")
            self.assertEqual(len(set(server.call("CLUSTER", "GETKEYSINSLOT", 15495, 1200).items)), 1200)
            server.call("SUBSCRIBE", "news")
            self.assertEqual([client.pubsub_numsub("news")[0][1] for client in clients], [0, 1, 0])


def primary_of(asked: Node) -> Node:
    """Returns the peer that a node names to Sentinel clients."""
    named: list[Node] = []

    def ask() -> None:
        with connect(asked) as server:
            address = [item.text.decode() for item in server.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "shop").items]
        named.extend(node for node in nodes if node is not asked and node.host in address)
        assert named, f"{asked.host} names {address}"

    until(ask)
    return named[0]


class Discovery(EmptyDatabase):
    """Clients that are configured with the nodes as their sentinels."""

    def test_redis_py_finds_another_node_when_its_own_dies(self) -> None:
        addresses = [(node.host, redis_port()) for node in reversed(nodes)]
        untyped: Any = Sentinel
        sentinels = untyped(addresses, sentinel_kwargs={**TIMEOUTS, "retry": None}, **TIMEOUTS)
        until(lambda: self.assertIn(sentinels.discover_master("shop"), addresses[1:]))
        with sentinels.master_for("shop") as primary, sentinels.slave_for("shop") as replica:
            self.assertTrue(primary.set("a", "1"))
            self.assertEqual(replica.get("a"), b"1")
            with killed(nodes, primary_of(nodes[2])), connect(nodes[2]) as server:
                until(lambda: self.assertEqual(server.call("SET", "a", 2), OK))
                until(lambda: self.assertEqual(server.call("SENTINEL", "CKQUORUM", "shop"), OK))
                self.assertEqual(primary.get("a"), b"2")

    def test_a_surviving_node_announces_its_peer_for_each_name(self) -> None:
        subscriber = self.enterContext(connect(nodes[0]))
        subscriber.call("SUBSCRIBE", "+switch-master")
        # The old address is unknown if the node died before it was polled. A busy machine can cause other events.
        switch = f"(.*) (?:{nodes[2].host} {redis_port()}|0.0.0.0 0) {nodes[1].host} {redis_port()}"
        names: set[str] = set()
        with killed(nodes, nodes[2]):
            while names != {"mymaster", "shop"}:
                names.update(re.findall(switch, subscriber.read().items[2].text.decode()))

    @unittest.skipUnless(os.environ.get("NODE_PATH"), "the packages of npm are missing")
    def test_ioredis_finds_another_node_when_its_own_dies(self) -> None:
        command = [
            "node",
            str(APPLICATIONS / "with_sentinel.js"),
            str(redis_port()),
            *(node.host for node in reversed(nodes)),
        ]
        process = self.enterContext(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        self.addCleanup(process.kill)
        until(lambda: self.assertEqual(self.writer.call("GET", "a").text, b"stored"))
        with killed(nodes, primary_of(nodes[2])):
            self.assertEqual(process.communicate(timeout=WAIT_SECONDS)[0], "stored\n")


class Inspection(EmptyDatabase):
    """A node's reports about its commands and keys."""

    def test_redis_py_parses_monitor_lines(self) -> None:
        client: Any = self.enterContext(Redis(nodes[0].host, redis_port(), **TIMEOUTS))
        with client.monitor() as monitor:
            self.assertEqual(self.writer.call("SET", "a", 'say "hi"'), OK)
            line = monitor.next_command()
        self.assertEqual((line["db"], line["command"]), (0, 'SET a say "hi"'))

    def test_the_announced_version_follows_its_setting(self) -> None:
        def assert_announced(version: str, number: int) -> None:
            script = "return {redis.REDIS_VERSION, redis.call('INFO'):match('version:(%S+)'), redis.REDIS_VERSION_NUM}"
            replies = [self.writer.call("HELLO").items[3], *self.writer.call("EVAL", script, 0).items]
            self.assertEqual([reply.text.decode() for reply in replies], [version] * 3 + [str(number)])
            self.assertEqual(info(self.writer, "server")["redis_version"], version)

        assert_announced("7.4.0", 0x070400)
        control(nodes, "settings", "set", "redis_version=8.2")
        until(lambda: assert_announced("8.2.0", 0x080200))
        control(nodes, "settings", "reset", "redis_version")
        until(lambda: assert_announced("7.4.0", 0x070400))

    def test_lookups_and_expired_keys_add_up_over_the_nodes(self) -> None:
        servers = [self.enterContext(connect(node)) for node in nodes]

        def counts(field: str) -> list[int]:
            return [int(info(server, "stats")[field]) for server in servers]

        self.assertEqual([server.call("CONFIG", "RESETSTAT") for server in servers], [OK] * 3)
        for key in KEYS:
            self.writer.call_all([("GET", key), ("SET", key, 1), ("EXISTS", key, key), ("PEXPIRE", key, 50)])
        self.assertEqual((counts("keyspace_hits"), counts("keyspace_misses")), ([6, 0, 0], [3, 0, 0]))
        until(lambda: self.assertEqual(sum(counts("expired_keys")), 3))
