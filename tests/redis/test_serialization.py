"""Values and function libraries move between a cluster and real servers through their DUMP and RESTORE commands."""

import random
import unittest
from collections.abc import Sequence
from contextlib import closing

from redis import RedisCluster

from compare import REDIS_7, REDIS_8, SEEDS, VALKEY_9, contents, groups, program
from nodes import WAIT_SECONDS, Node, await_catalog, until
from ports import redis_cluster_port
from support.payloads import FOOTER_BYTES, with_footer
from support.redis_cluster import OK, connect, control, create_database, killed, redis_cluster
from support.wire import Connection, Reply, Word, redis_server
from tiers import choose, long_tier, seed

nodes: list[Node] = []
STREAM = [
    *(f"XADD events {entry}" for entry in ("1-9 a 1", "2-0 a 2", "3-0 b 3 c 4", f"{2**64 - 1}-5 a 5")),
    *("XGROUP CREATE events workers 0", "XGROUP CREATE events late $", "XGROUP CREATECONSUMER events late idle"),
    "XREADGROUP GROUP workers ann COUNT 3 STREAMS events >",
    "XCLAIM events workers bob 0 1-9 RETRYCOUNT 70",
    "XDEL events 2-0",
    "XGROUP CREATE empty workers 0 MKSTREAM",
]
SMALL = [line.split() for line in (*SEEDS, *STREAM, "SADD numbers 1 -70000", "ZADD zset inf c -inf d 0.1 e")]
# At the boundaries of the length encodings.
TEXTS = [b"\xff" * size for size in (0, 63, 64, 125, 126, 4095, 4096, 16377, 16379, 16383, 16384, 70_000)]
LARGE: list[Sequence[Word]] = [
    *((name, name, *range(2000)) for name in ("RPUSH", "SADD", "HSET", "ZADD")),
    *(("XADD", "long", f"{number}-1", number % 2, number) for number in range(250)),
    *(("XADD", "long", "300-*", "text", text) for text in TEXTS),
    *(("SET", len(text), text) for text in TEXTS),
    ("RPUSH", "RPUSH", *TEXTS),
]


def setUpModule() -> None:
    nodes[:] = unittest.enterModuleContext(redis_cluster())


def library(version: int) -> str:
    body = f"redis.call('INCR', keys[1]) return {version}"
    return f"#!lua name=versions\nredis.register_function('version', function(keys) {body} end)"


def state(server: Connection) -> list[object]:
    streams = [groups(server, key) for key in (b"events", b"empty", b"long")]
    return [
        *contents(server),
        *streams,
        *server.call_all([("XREVRANGE", "long", "+", "-"), ("FUNCTION", "LIST", "WITHCODE")]),
    ]


class Case(unittest.TestCase):
    """Each test starts without keys and function libraries."""

    def setUp(self) -> None:
        self.ours = self.enterContext(connect(nodes[0]))
        create_database(self.ours)
        self.succeed(self.ours, ("FUNCTION", "FLUSH"))

    def succeed(self, server: Connection, *commands: Sequence[Word]) -> None:
        self.assertEqual([reply for reply in server.call_all(commands) if reply.kind == "-"], [])


class Exchange(Case):
    """With servers that check every byte of a payload."""

    def copy(self, source: Connection, target: Connection) -> None:
        keys = [key.text for key in source.call("KEYS", "*").items]
        self.succeed(target, ("FLUSHDB",), *(("RESTORE", key, 0, source.call("DUMP", key).text) for key in keys))
        self.succeed(target, ("FUNCTION", "FLUSH"), ("FUNCTION", "RESTORE", source.call("FUNCTION", "DUMP").text))

    def round_trip(self, server: str) -> Connection:
        if not (installed := program(server)):
            self.skipTest(f"{server} is not installed")
        address = self.enterContext(redis_server("--sanitize-dump-payload", "yes", program=installed))
        theirs = self.enterContext(closing(Connection(address)))
        self.succeed(theirs, *SMALL, *LARGE, ("FUNCTION", "LOAD", library(1)))
        expected = state(theirs)
        for source, target in ((theirs, self.ours), (self.ours, theirs)):
            self.copy(source, target)
            for found, wanted in zip(state(target), expected, strict=True):
                self.assertTrue(found == wanted, f"{found!r:.600} instead of {wanted!r:.600}")
        return theirs

    def copy_field_expiry(self, theirs: Connection) -> None:
        self.succeed(
            theirs, ("HPEXPIREAT", "hash", 2**42, "FIELDS", 1, "a"), ("HPEXPIREAT", "HSET", 2**42, "FIELDS", 1, 0)
        )
        self.copy(theirs, self.ours)
        self.assert_field_expiry(self.ours)

    def assert_field_expiry(self, server: Connection) -> None:
        for key, *fields in (("hash", "a", "b"), ("HSET", "0", "2")):
            times = server.call("HPEXPIRETIME", key, "FIELDS", 2, *fields).items
            self.assertEqual([int(time.text) for time in times], [2**42, -1])

    def test_redis_7(self) -> None:
        self.round_trip(REDIS_7)

    @long_tier("it needs Redis 8, which the gate does not install")
    def test_redis_8(self) -> None:
        theirs = self.round_trip(REDIS_8)
        self.copy_field_expiry(theirs)
        self.copy(self.ours, theirs)
        self.assert_field_expiry(theirs)
        self.succeed(theirs, ("XADD", "stream", "IDMP", "producer", "1", "*", "a", "b"))
        self.assertIn(b"not supported", self.ours.call("RESTORE", "new", 0, theirs.call("DUMP", "stream").text).text)

    @long_tier("it needs Valkey 9, which the gate does not install")
    def test_valkey_9(self) -> None:
        theirs = self.round_trip(VALKEY_9)
        self.copy_field_expiry(theirs)
        # Valkey refuses Redis's format for field expiry, rather than losing the times.
        self.assertEqual(theirs.call("RESTORE", "new", 0, self.ours.call("DUMP", "hash").text).kind, "-")


class Damage(Case):
    """Payloads with a valid checksum."""

    def test_a_changed_payload_is_refused_or_yields_a_valid_value(self) -> None:
        self.succeed(self.ours, *SMALL)
        rng = random.Random(seed())
        originals = [self.ours.call("DUMP", key).text for key in ("list", "hash", "set", "zset", *["events"] * 4)]
        for _ in range(choose(100, 2000)):
            content = bytearray(rng.choice(originals)[:-FOOTER_BYTES])
            content[rng.randrange(len(content))] = rng.choice([0, 0x80, 0x81, 0xFF, rng.randrange(256)])
            restore = ("RESTORE", "k", 0, with_footer(bytes(content)), "REPLACE")
            before, reply, after = self.ours.call_all([("DUMP", "k"), restore, ("DUMP", "k")])
            if reply == OK:
                self.assertEqual(self.ours.call("RESTORE", "k", 0, after.text, "REPLACE"), OK, content)
            else:
                self.assertRegex(reply.text, b"^ERR (Bad data format|the payload)", content)
                self.assertEqual(after, before, content)

    def test_a_huge_length_is_refused(self) -> None:
        huge = b"\x81" + b"\x7f" * 8
        for kind in (0, 1, 2, 4, 5, 18, 19):
            self.assertEqual(
                self.ours.call("RESTORE", "k", 0, with_footer(bytes([kind]) + huge)).text, b"ERR Bad data format"
            )
        self.assertIn(b"256 MiB", self.ours.call("RESTORE", "k", 0, with_footer(b"\0\xc3\2" + huge + b"\0a")).text)


class Libraries(Case):
    """On three shards and through all nodes."""

    def assert_version(self, node: Node, version: int) -> None:
        with connect(node) as server:
            replies = server.call_all([("FCALL", "version", 1, key) for key in "abc"])
        self.assertEqual(set(replies), {Reply(":", b"%d" % version)})

    def test_a_replaced_library_runs_everywhere_immediately_and_after_a_failover(self) -> None:
        for version in range(6):
            self.succeed(self.ours, ("FUNCTION", "LOAD", "REPLACE", library(version)))
            self.assert_version(nodes[version % 3], version)
        self.assertEqual(self.ours.call("FUNCTION", "LOAD", library(6)).text, b"ERR Library 'versions' already exists")
        with killed(nodes, nodes[1]):
            until(lambda: self.assert_version(nodes[2], 5))

    def test_a_backup_holds_the_libraries(self) -> None:
        self.succeed(self.ours, ("FUNCTION", "LOAD", library(7)))
        dumped = self.ours.call("FUNCTION", "DUMP")
        target = nodes[0].directory / "backups"
        control(nodes, "backup", "create", target, "--only=redis0")
        control(nodes, "keyspace", "delete", "redis0", "--yes")
        await_catalog(nodes)
        control(nodes, "backup", "restore", target)
        await_catalog(nodes)
        self.assertEqual(self.ours.call("FUNCTION", "DUMP"), dumped)
        self.assert_version(nodes[1], 7)

    def test_a_cluster_client_sends_changes_to_every_node(self) -> None:
        with RedisCluster(nodes[0].host, redis_cluster_port(), socket_timeout=WAIT_SECONDS) as client:
            client.function_load(library(8))
            self.assertEqual(client.fcall("version", 1, "a"), 8)
            client.function_delete("versions")
        self.assertEqual(self.ours.call("FUNCTION", "LIST"), Reply("*"))
