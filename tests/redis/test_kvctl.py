"""kvctl with Redis data: running commands, checking another server's compatibility, and importing from it."""

import json
import os
import random
import signal
import subprocess
import threading
import time
import unittest
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from compare import contents, groups
from nodes import BINARIES, NET, Node, cluster_of, plain_node, until
from ports import grpc_port, redis_port, spare_port
from support.wire import Address, Connection, Word, needs_redis, redis_server
from tiers import long_tier, seed

HOSTS = [f"{NET}.6{number}" for number in (1, 2, 3)]
ENDPOINTS = ",".join(f"{host}:{grpc_port()}" for host in HOSTS)
KVCTL = [str(BINARIES / "kvctl"), "--endpoints", ENDPOINTS, "--timeout", "60s"]
NO_SYNC_DELAY = ("--repl-diskless-sync-delay", "0")
MIB = 1 << 20
HOUR_MS = 3_600_000
Command = Sequence[Word]
NODES: list[Node] = []


def nodes(directory: Path) -> list[Node]:
    first, others = ["--bootstrap", "--bootstrap-nodes=3"], [f"--join={HOSTS[0]}:{grpc_port()}"]
    return [
        plain_node(
            host, directory, [*(first if host == HOSTS[0] else others), f"--redis-listen={host}:{redis_port()}"], {}
        )
        for host in HOSTS
    ]


def setUpModule() -> None:
    NODES.extend(unittest.enterModuleContext(cluster_of(nodes)))


def run_kvctl(*arguments: str, password: str = "") -> subprocess.CompletedProcess[str]:
    env = {"KV_REDIS_PASSWORD": password}
    return subprocess.run([*KVCTL, *arguments], env=env, capture_output=True, text=True, timeout=300, check=False)


def url(address: Address, credentials: str = "") -> str:
    return f"redis://{credentials}{address[0]}:{address[1]}"


def lines(text: str) -> list[Command]:
    return [line.split() for line in text.strip().splitlines()]


def seeds() -> list[Command]:
    """Every type, small and large; streams whose pending entries were trimmed and deleted."""
    rng = random.Random(seed())
    many = [f"element {number}" for number in range(3000)]
    scored = [word for number, member in enumerate(many) for word in (str(number / 4), member)]
    commands: list[Command] = [("RPUSH", "long list", *many), ("SADD", "long set", *many)]
    commands += [("ZADD", "long zset", *scored, "-inf", "low"), ("HSET", "long hash", *scored)]
    commands += [("RPUSH", "wide list", *[rng.randbytes(400_000) for _ in range(4)])]
    commands += [("SET", b"\xff binary", b"\xffkv\x01\x02"), ("SET", "full", rng.randbytes(MIB))]
    commands += [("SET", f"key {number}", number, "PX", HOUR_MS + number) for number in range(600)]
    commands += [("XADD", "log", f"{n}-1", "a", n, *(["b", "x"] if n % 7 == 0 else [])) for n in range(1, 250)]
    return commands + lines("""
        SADD numbers 1 2 3
        PFADD visitors a b c
        XGROUP CREATE log readers 0
        XGROUP CREATECONSUMER log readers idle
        XREADGROUP GROUP readers ann COUNT 8 STREAMS log >
        XCLAIM log readers bob 0 7-1
        XACK log readers 6-1
        XDEL log 5-1
        XTRIM log MINID 3
        XGROUP CREATE unused readers $ MKSTREAM
        XADD emptied 9-9 a b
        XDEL emptied 9-9
        XGROUP CREATE events workers $ MKSTREAM
        SELECT 3
        HSET other a b
        EXPIRE other 3600
        SELECT 0
    """)


def changes(turn: int) -> list[Command]:
    """Writes whose loss, duplication or reordering would mostly change the final data."""
    return lines(f"""
        INCR counter
        INCRBYFLOAT float 0.25
        APPEND text {turn % 10}
        SETBIT bits {turn % 999} 1
        SET brief:{turn} v PX 30
        SET moved v EX 3600
        RENAME moved moved:{turn % 5}
        SET prolonged {turn} NX
        PEXPIRE prolonged 500
        MULTI
        RPUSH queue {turn} {turn}
        LMOVE queue taken LEFT RIGHT
        HINCRBY hash f{turn % 50} 1
        SELECT 5
        LPUSH late {turn}
        SELECT 0
        EXEC
        SADD set {turn} x{turn}
        SPOP set
        ZINCRBY zset 1.5 m{turn % 40}
        XADD events MAXLEN ~ 150 LIMIT 1000 * turn {turn}
        XREADGROUP GROUP workers w{turn % 3} COUNT 1 STREAMS events >
        EVAL redis.call('incr',KEYS[1]) 1 scripted
        PUBLISH channel {turn}
    """)


def write(source: Address, stop: threading.Event) -> None:
    """Writes until `stop` is set or the server closes the connection."""
    with closing(Connection(source)) as server:
        for turn in range(10_000):
            if stop.wait(0.01):
                return
            try:
                server.call_all(changes(turn))
            except ConnectionError:
                return


class Case(unittest.TestCase):
    """Helpers for running kvctl and comparing databases."""

    def connect(self, address: Address, database: int = 0) -> Connection:
        server = self.enterContext(closing(Connection(address)))
        self.send(server, [("SELECT", database)])
        return server

    def send(self, server: Connection, commands: Sequence[Command]) -> None:
        self.assertEqual([reply for reply in server.call_all(commands) if reply.kind == "-"], [])

    def source(self, commands: Sequence[Command], *arguments: str) -> Address:
        address = self.enterContext(redis_server(*NO_SYNC_DELAY, *arguments))
        self.send(self.connect(address), commands)
        return address

    def kvctl(self, code: int, *arguments: str, password: str = "") -> str:
        done = run_kvctl(*arguments, password=password)
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def document(self, code: int, *arguments: str) -> dict[str, Any]:
        return dict(json.loads(self.kvctl(code, "-o", "json", *arguments)))

    def assert_same(self, source: Address, database: int) -> None:
        theirs, ours = self.connect(source, database), self.connect((HOSTS[1], redis_port()), database)
        expected, found = contents(theirs), contents(ours)
        self.assertEqual([key for key, *_ in found], [key for key, *_ in expected])
        self.assertEqual([one for one, other in zip(found, expected, strict=True) if one != other], [])
        expiry_queries = [("PEXPIRETIME", key) for key, *_ in expected]
        self.assertEqual(ours.call_all(expiry_queries), theirs.call_all(expiry_queries))
        for key in (key for key, kind, *_ in expected if kind.text == b"stream"):
            self.assertEqual(groups(ours, key), groups(theirs, key), key)


class Commands(Case):
    """`kvctl redis`."""

    def test_replies_are_printed_for_people_pipes_and_programs(self) -> None:
        redis = ("redis", "-n", "9")
        self.assertEqual(self.kvctl(0, "-o", "table", *redis, "RPUSH", "q", "a", "b c"), "(integer) 2\n")
        self.assertEqual(self.kvctl(0, "-o", "table", *redis, "LRANGE", "q", "0", "-1"), '1) "a"\n2) "b c"\n')
        self.assertEqual(self.kvctl(0, *redis, "LRANGE", "q", "0", "-1"), "a\nb c\n")
        self.kvctl(0, *redis, "HSET", "h", "name", "Ada")
        self.assertEqual(self.document(0, *redis, "HGETALL", "h")["reply"], {"name": "Ada"})
        self.assertIsNone(self.document(0, *redis, "GET", "none")["reply"])
        self.assertEqual(self.document(1, *redis, "INCR", "q")["error"]["reason"], "WRONGTYPE")
        self.assertIn("unknown command", self.kvctl(2, *redis, "NOSUCH"))
        self.assertIn("before the command", self.kvctl(2, *redis, "RPUSH", "q", "-o", "json"))

    def test_a_keyspace_option_without_a_database_gets_a_warning(self) -> None:
        self.assertIn("database 0, not keyspace orders", self.kvctl(0, "-k", "orders", "redis", "EXISTS", "none"))
        self.assertEqual(self.kvctl(0, "-k", "redis0", "redis", "EXISTS", "none"), "0\n")
        self.assertEqual(self.kvctl(0, "-k", "orders", "redis", "-n", "9", "EXISTS", "none"), "0\n")

    def test_keys_are_shown_with_type_size_and_expiry(self) -> None:
        redis = ("redis", "-n", "10")
        for command in ("ZADD board 2 bob 1.5 ann", "SET name Ada EX 7200"):
            self.kvctl(0, *redis, *command.split())
        self.assertRegex(self.kvctl(0, *redis, "keys"), r"board +zset +2 members +-\nname +string +3 B +\dh \d+m\n")
        self.assertEqual([one["key"] for one in self.document(0, *redis, "keys", "n*")["keys"]], ["name"])
        self.assertRegex(self.kvctl(0, *redis, "show", "board"), r"MEMBER +SCORE\nann +1.5\nbob +2\n")
        self.assertNotIn("hex:", self.kvctl(0, "-k", "redis10", "scan"))
        self.assertIn("not found", self.kvctl(1, *redis, "show", "none"))
        for words in (["scan"], ["get", "board", "-o", "table"]):
            self.assertIn("(zset: kvctl redis -n 10 show KEY)", self.kvctl(0, "-k", "redis10", *words))

    def test_reading_a_database_does_not_create_it(self) -> None:
        self.assertEqual(self.document(0, "redis", "-n", "15", "keys")["keys"], [])
        self.assertIn("not found", self.kvctl(1, "redis", "-n", "15", "show", "none"))
        self.assertNotIn("redis15", self.kvctl(0, "keyspace", "list"))

    def test_a_long_string_is_read_whole_or_named(self) -> None:
        redis, keyspace = ("redis", "-n", "13"), ("-k", "redis13")
        self.kvctl(0, *redis, "SETRANGE", "long", str(9 * MIB), "x")
        for output in ("value", "table", "json"):
            self.assertIn("kvctl redis -n 13 GET KEY", self.kvctl(1, *keyspace, "-o", output, "get", "long"))
        self.assertIn("(string: kvctl redis -n 13 show KEY)", self.kvctl(0, *keyspace, "scan"))
        file = str(NODES[0].directory / "long.jsonl")
        self.kvctl(0, *keyspace, "export", file)
        self.kvctl(0, *redis, "DEL", "long")
        self.kvctl(0, *keyspace, "import", file)
        self.assertTrue(self.kvctl(0, *redis, "GET", "long") == "\0" * 9 * MIB + "x\n")

    def test_a_scan_of_one_hash_tag_continues_on_other_nodes(self) -> None:
        self.kvctl(0, "redis", "-n", "14", "SET", "other", "1")
        servers = [self.connect((host, redis_port()), 14) for host in HOSTS]
        keys = [b"{queue}:%04d" % number for number in range(1500)]
        self.send(servers[0], [("MSET", *(word for key in keys for word in (key, b"v")))])
        for pattern in ("*:*", "{queue}:*"):
            cursor, pages = 0, list[list[bytes]]()
            while cursor or not pages:
                reply = servers[len(pages) % 3].call("SCAN", cursor, "MATCH", pattern, "COUNT", 100)
                # As JavaScript clients parse it.
                cursor = int(float(reply.items[0].text))
                pages.append([key.text for key in reply.items[1].items])
            self.assertEqual([key for page in pages for key in page], keys)
            self.assertLess(max(map(len, pages)), 120)


@needs_redis
class Check(Case):
    """`kvctl redis check`."""

    def test_a_server_that_would_work_passes_also_the_second_time(self) -> None:
        source = self.source(seeds())
        for _ in range(2):
            self.assertIn("no compatibility issues", self.kvctl(0, "redis", "check", url(source)))

    def test_the_sizes_of_scripts_and_transactions_are_named_as_not_checked(self) -> None:
        source = self.source([("EVAL", "return 1", 0), ("SETRANGE", "page", 2 * MIB, "x")])
        self.assertRegex(self.kvctl(0, "redis", "check", url(source)), "not checked: .* 1 script .* 131,072 keys")

    def test_each_incompatibility_is_reported(self) -> None:
        large = "x" * (64 * MIB + 1)
        commands: list[Command] = [("SET", "k" * 4097, 1), ("SET", "page", large), ("HSET", "h", "f", large)]
        commands += [
            ("RPUSH", "l", *range(300), large),
            ("XADD", "s", "*", "f", large),
            ("DUMP", "none"),
            ("MOVE", "none", 1),
        ]
        commands += [("FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() return 1 end)")]
        commands += [("SELECT", 16), ("SET", "far", 1)]
        source = self.source(commands, "--databases", "20", "--maxmemory-policy", "allkeys-lru")
        found = {one["id"]: one["count"] for one in self.document(5, "redis", "check", url(source))["findings"]}
        ones = ["key_size", "string_size", "database", "eviction", "database_commands"]
        self.assertEqual(found, dict.fromkeys(ones, 1) | {"element_size": 3})

    def test_a_password_comes_from_the_url_or_a_variable_and_is_never_printed(self) -> None:
        source = self.enterContext(redis_server("--requirepass", "open/sesame"))
        output = self.kvctl(1, "redis", "check", url(source))
        output += self.kvctl(1, "redis", "check", url(source, ":sesame@"))
        output += self.kvctl(2, "redis", "check", url(source, ":sesame@") + "/first")
        output += self.kvctl(0, "redis", "check", url(source, "default:open%2Fsesame@"))
        output += self.kvctl(0, "redis", "check", url(source), password="open/sesame")
        self.assertNotIn("sesame", output)


@needs_redis
class Import(Case):
    """`kvctl import`."""

    def follow(
        self, source: Address, meanwhile: Callable[[subprocess.Popen[str]], None], code: int = 0
    ) -> dict[str, Any]:
        """Cuts over after `meanwhile`."""
        command = [*KVCTL, "-o", "json", "import", url(source), "--follow", "--overwrite"]
        with subprocess.Popen(command, env={}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                meanwhile(process)
                printed, _ = process.communicate("\n", timeout=300)
            finally:
                process.kill()
        self.assertEqual(process.returncode, code, printed)
        return dict(json.loads(printed))

    @long_tier("the importer must catch up with a writer, and the test must end within the source's pause")
    def test_a_cut_over_under_writes_of_all_types_misses_nothing(self) -> None:
        source, stop = self.source(seeds()), threading.Event()
        theirs, ours = self.connect(source), self.connect((HOSTS[2], redis_port()))
        writer = threading.Thread(target=write, args=(source, stop))
        writer.start()
        self.addCleanup(writer.join)
        self.addCleanup(stop.set)

        def counter(server: Connection) -> int:
            return int(server.call("GET", "counter").text or 0)

        def count_to(server: Connection, count: int) -> None:
            until(lambda: self.assertGreater(counter(server), count))

        def fall_behind(importer: subprocess.Popen[str]) -> None:
            """Pauses the importer for longer than the TTL that the source keeps extending, then kills its node."""
            count_to(ours, 0)
            # The snapshot is taken by now, so a higher count can only come as a change, after all of the snapshot.
            initial_value = theirs.call("GET", "prolonged").text
            count_to(ours, counter(theirs) + 100)
            importer.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, importer.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            count_to(theirs, counter(theirs) + 100)
            held = ours.call("GET", "prolonged").text
            # A stalled writer lets the key expire at the source too, where it then gets another value.
            if theirs.call("GET", "prolonged").text == initial_value:
                self.assertEqual(held, initial_value)
            behind = counter(theirs)
            importer.send_signal(signal.SIGCONT)
            count_to(ours, behind - 90)
            NODES[0].kill()
            NODES[0].start()
            NODES[0].await_probes()

        report = self.follow(source, fall_behind)
        self.assertGreater(report["changes"], 0)
        self.assertGreater(report["paused_until_ms"], time.time() * 1000)
        self.assertEqual([one["database"] for one in report["counts"]], [0, 3, 5])
        until(lambda: self.assertEqual(ours.call("EXISTS", "prolonged").text, b"0"))
        self.send(theirs, lines("CLIENT KILL TYPE normal\nCLIENT UNPAUSE"))
        writer.join()
        for database in (0, 3, 5):
            self.assert_same(source, database)
        self.assertEqual(ours.call("PFCOUNT", "visitors").text, b"3")

    def test_an_import_into_a_non_empty_database_requires_a_flag(self) -> None:
        source = self.source(lines("SELECT 7\nRPUSH l a b\nSET s v EX 3600"), "--repl-diskless-sync", "no")
        self.assertEqual(self.kvctl(0, "import", url(source)), "2 keys imported into database 7\n")
        self.assertIn("database 7 of this cluster is not empty", self.kvctl(1, "import", url(source)))
        directory = self.connect(source).call("CONFIG", "GET", "dir").items[1].text.decode()
        self.kvctl(0, "import", f"{directory}/dump.rdb", "--typed", "--add")
        self.assert_same(source, 7)
        self.kvctl(0, "redis", "-n", "7", "SET", "surplus", "1")
        self.kvctl(0, "import", f"{directory}/dump.rdb", "--typed", "--overwrite")
        self.assert_same(source, 7)

    def test_keys_that_cannot_be_imported_are_reported_and_the_source_is_not_paused(self) -> None:
        source = self.source([("SELECT", 8), ("SET", "page", "x" * (64 * MIB + 1)), ("SET", "small", 1)])
        report = self.document(5, "import", url(source), "--cut-over")
        self.assertEqual(
            report["missed"], [{"why": "a string above 64 MiB", "count": 1, "keys": ["page (database 8)"]}]
        )
        self.send(self.connect(source, 8), [("SET", "written", 1)])
        report = self.document(5, "import", url(source), "--cut-over", "--overwrite", "--incomplete")
        self.assertEqual(report["counts"], [{"database": 8, "source": 3, "here": 2}])
        self.assertIsNotNone(report["paused_until_ms"])

    def test_a_change_that_cannot_be_applied_is_reported_and_the_others_are_applied(self) -> None:
        source = self.source(lines("SELECT 11\nSET flushed 1"), "--databases", "20")
        theirs, ours = self.connect(source, 11), self.connect((HOSTS[2], redis_port()), 11)

        def change(_: subprocess.Popen[str]) -> None:
            until(lambda: self.assertEqual(ours.call("EXISTS", "flushed").text, b"1"))
            restore: Command = ("RESTORE", "restored", 0, theirs.call("DUMP", "flushed").text)
            many: Command = ("MSET", *range(10_000))
            far: Command = ("COPY", "restored", "far", "DB", 16)
            self.send(theirs, [("FLUSHDB",), ("INCR", "n"), restore, ("INCR", "n"), many, far])

        report = self.follow(source, change, code=5)
        self.assertEqual([one["why"] for one in report["missed"]], ["COPY: a database above 15"])
        self.assertIsNone(report["paused_until_ms"])
        self.assertEqual([ours.call("GET", "n").text, ours.call("DBSIZE").text], [b"2", b"5002"])
        self.assertEqual(ours.call("GET", "restored").text, b"1")

    def test_a_server_in_cluster_mode_is_refused_with_advice(self) -> None:
        arguments = ("--cluster-enabled", "yes", "--cluster-port", str(spare_port()))
        source = self.enterContext(redis_server(*arguments, host=HOSTS[0]))
        self.assertIn("--typed --add", self.kvctl(1, "import", url(source)))


if __name__ == "__main__":
    unittest.main()
