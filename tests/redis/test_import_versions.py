"""Imports from Redis 8 and Valkey 9: recorded sessions and dumps. test_import_servers.py runs the real servers."""

import json
import os
import signal
import subprocess
import tempfile
import unittest
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from nodes import BINARIES, NET, ROOT, Node, cluster_of, plain_node, until
from ports import grpc_port, redis_port
from support.recorded_primary import Recording, field_expiry_times, in_databases, load, replay, state
from support.wire import Address, Connection, Word, needs_redis, redis_server
from tiers import long_tier

HOSTS = [f"{NET}.6{number}" for number in (5, 6, 7)]
KVCTL = [str(BINARIES / "kvctl"), "--endpoints", f"{HOSTS[0]}:{grpc_port()}", "--timeout", "60s"]
DUMPS = ROOT / "kv-client/dumps/tests/files"
MIB = 1 << 20
STRING_BYTES_MAX = 64 * MIB
IDEMPOTENCY = "the idempotency state of a stream (IDMP)"
UNSELECTED = "its data comes from a database that is not selected"
NODES: list[Node] = []


def nodes(directory: Path) -> list[Node]:
    common = ["--bootstrap", "--join=" + ",".join(f"{host}:{grpc_port()}" for host in HOSTS), "--default-shards=1"]
    return [plain_node(host, directory, [*common, f"--redis-listen={host}:{redis_port()}"], {}) for host in HOSTS]


def setUpModule() -> None:
    NODES.extend(unittest.enterModuleContext(cluster_of(nodes)))


def url(address: Address) -> str:
    return f"redis://{address[0]}:{address[1]}"


def missed_keys(report: dict[str, Any]) -> dict[str, list[str]]:
    return {one["why"]: one["keys"] for one in report["missed"]}


def commands_of(text: str) -> list[list[str]]:
    return [line.split() for row in text.splitlines() for line in row.split(";") if line.strip()]


def session(snapshot: bytes, text: str) -> Recording:
    """A session in which a primary sends these commands after the snapshot."""
    stream = "".join(
        f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words) for words in commands_of(text)
    )
    info = f"redis_version:8.8.0\r\nrole:master\r\nmaster_repl_offset:{len(stream)}\r\n"
    return Recording(info, 0, snapshot.decode("latin-1"), stream, {})


def keys_of_every_type(prefix: str, elements: int, element_bytes: int) -> list[Sequence[Word]]:
    """The commands that create a key of each type. The stream has pending entries, some of them deleted."""
    items = [f"{number:0{element_bytes}}" for number in range(elements)]
    stream = f"{prefix}stream"
    commands: list[Sequence[Word]] = [("SET", f"{prefix}string", "".join(items))]
    for number, item in enumerate(items, 1):
        commands += [("RPUSH", f"{prefix}list", item), ("SADD", f"{prefix}set", item)]
        commands += [("ZADD", f"{prefix}zset", str(number / 7), item), ("HSET", f"{prefix}hash", number, item)]
        commands += [("XADD", stream, f"{number}-1", "f", item)]
    last = f"""
        ZADD {prefix}zset -inf first; XGROUP CREATE {stream} g 0; XGROUP CREATE {stream} idle $
        XREADGROUP GROUP g ann COUNT {elements - 1} STREAMS {stream} >; XCLAIM {stream} g bob 0 3-1
        XGROUP CREATECONSUMER {stream} g eve; XDEL {stream} 1-1 4-1
    """
    return [*commands, *commands_of(last)]


class Case(unittest.TestCase):
    """Helpers for running an import and comparing its result."""

    def setUp(self) -> None:
        self.ours = self.connect((HOSTS[0], redis_port()))

    def connect(self, address: Address) -> Connection:
        return self.enterContext(closing(Connection(address)))

    def send(self, server: Connection, commands: Sequence[Sequence[Word]]) -> None:
        self.assertEqual([reply for reply in server.call_all(commands) if reply.kind == "-"], [])

    def kvctl(self, code: int, *arguments: str) -> str:
        done = subprocess.run([*KVCTL, *arguments], env={}, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def report(self, code: int, *arguments: str) -> dict[str, Any]:
        return dict(json.loads(self.kvctl(code, "-o", "json", *arguments)))

    @contextmanager
    def following(self, source: Address, code: int, *options: str) -> Iterator[dict[str, Any]]:
        """The block runs after the snapshot was taken. The dictionary has the import's report after the block."""
        marker, report = os.urandom(8).hex(), dict[str, Any]()
        self.connect(source).call("SET", "marker", marker)
        command = [*KVCTL, "-o", "json", "import", url(source), "--follow", "--overwrite", *options]
        with subprocess.Popen(command, env={}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            self.importer = process
            try:
                until(
                    lambda: self.assertTrue(process.poll() or self.ours.call("GET", "marker").text == marker.encode())
                )
                yield report
                printed, _ = process.communicate("\n", timeout=600)
            finally:
                process.kill()
        self.assertEqual(process.returncode, code, printed)
        report |= json.loads(printed)

    def differences(self, expected: dict[str, object], *more: int) -> dict[str, tuple[object, object]]:
        """The keys that differ in database 0 and in more databases, with their states at the source and here."""
        found = in_databases(self.ours, state, *more)
        both = {key: (expected.get(key), found.get(key)) for key in expected.keys() | found.keys()}
        return {key: pair for key, pair in both.items() if pair[0] != pair[1]}


class Recorded(Case):
    """Replication sessions and dumps of the real servers."""

    maxDiff = None

    def assert_replayed(self, name: str) -> None:
        recording = load(name)
        with replay(recording) as source:
            self.report(0, "import", url(source), "--cut-over", "--overwrite")
        self.assertEqual(self.differences(recording.state, 1), {})

    def test_the_writes_of_redis_8_are_followed(self) -> None:
        self.assert_replayed("redis-8.8.0")

    def test_the_writes_of_valkey_9_are_followed(self) -> None:
        self.assert_replayed("valkey-9.1.0")

    def test_an_unknown_command_is_named_and_the_rest_of_its_transaction_is_applied(self) -> None:
        with replay(session(b"REDIS0003\xff", "SELECT 0; MULTI; INCR n; ARSET array 0 v; INCR n; EXEC")) as source:
            report = self.report(5, "import", url(source), "--cut-over", "--overwrite")
        self.assertEqual(missed_keys(report), {"ARSET: there is no such command here": ["array"]})
        self.assertEqual(state(self.ours), {"n": ["string", "2", "-1", []]})

    def test_a_deadline_that_has_passed_follows_its_key_until_the_source_replaces_it(self) -> None:
        past, later = (1000).to_bytes(8, "little"), "4102444800123"
        fields = b"".join(b"\x01%c\x01v%b" % (name, past) for name in b"abcde")
        stream = f"""
            SELECT 0; HSETEX h PXAT 2000 FIELDS 1 f v; HSET large pad {"x" * MIB} f v; HPEXPIREAT large 2000 FIELDS 1 f
            PEXPIREAT h 2000; COPY h left DB 1; MOVE h 1; MOVE large 1; SWAPDB 1 2; SELECT 2
            PERSIST h; HPERSIST h FIELDS 1 a; HPEXPIREAT h {later} GT FIELDS 2 b f; HDEL h c
            HPEXPIREAT large {later} FIELDS 1 f; HDEL large pad; HSETEX h KEEPTTL FIELDS 1 d w
        """
        recording = session(b"VALKEY080\x16\x01h\x05%b\xff%b" % (fields, bytes(8)), stream)
        recording.info += "db2:keys=3\r\n"
        with replay(recording) as source:
            self.report(0, "import", url(source), "--cut-over", "--overwrite")
        expected: dict[str, object] = {
            "h (database 2)": ["hash", ["a", "v", "b", "v", "f", "v"], "-1", [["b", later], ["f", later]]],
            "large (database 2)": ["hash", ["f", "v"], "-1", [["f", later]]],
        }
        self.assertEqual(self.differences(expected, 1, 2), {})

    def test_a_dump_of_redis_8_reports_the_keys_that_are_not_imported(self) -> None:
        report = self.report(5, "import", str(DUMPS / "redis-8.8.rdb"), "--typed", "--overwrite", "--database", "0")
        expected = {
            "a value of a module": ["vectors"],
            "an array": ["array", "ring"],
            "pending entries that no consumer has": ["released"],
            IDEMPOTENCY: ["idempotent"],
        }
        self.assertEqual(missed_keys(report), expected)
        for key in (b"ending-fields", b"many-ending-fields"):
            self.assertTrue(field_expiry_times(self.ours, key, self.ours.call("HGETALL", key)), key)
        self.assertEqual(len(self.ours.call("FUNCTION", "LIST").items), 1)

    def test_fields_that_have_expired_in_a_dump_are_not_imported(self) -> None:
        past, never = (1000).to_bytes(8, "little"), b"\xff" * 8
        hashes = b"\x16\x04some\x02\x01a\x01x%b\x01b\x01y%b\x16\x04none\x01\x01a\x01x%b" % (past, never, past)
        with tempfile.NamedTemporaryFile() as dump:
            Path(dump.name).write_bytes(b"VALKEY080%b\xff%b" % (hashes, bytes(8)))
            report = self.report(0, "import", dump.name, "--typed", "--overwrite")
        self.assertEqual((report["keys"], report["expired"]), (1, 1))
        self.assertEqual(state(self.ours), {"some": ["hash", ["b", "y"], "-1", []]})


class Identities(Case):
    """An import fails if its server or a target database is no longer the one with which it began."""

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        command = [*KVCTL, "import", *arguments, "--overwrite"]
        process = self.enterContext(subprocess.Popen(command, env={}, stdin=pipe, stdout=pipe, stderr=pipe, text=True))
        self.addCleanup(process.kill)
        return process

    def recreate(self, database: int) -> None:
        self.kvctl(0, "keyspace", "delete", f"redis{database}", "--yes")
        until(lambda: self.kvctl(0, "keyspace", "create", f"redis{database}", "--shards", "1"))

    def await_key(self, database: int, key: str) -> None:
        self.ours.call("SELECT", database)
        until(lambda: self.assertEqual(self.ours.call("EXISTS", key).text, b"1"))

    def test_a_server_that_restarts_before_or_during_the_cut_over_ends_the_import(self) -> None:
        recording = session(b"REDIS0003\x00\x01k\x01v\xff", "")
        recording.info += "db0:keys=1\r\n"
        for command in (b"PSYNC", b"CLIENT"):
            with self.subTest(command), replay(recording, restarts_at=command) as source:
                printed = self.kvctl(1, "import", url(source), "--cut-over", "--overwrite")
                self.assertRegex(printed, "(?s)replication ID has changed.*start again with --overwrite")

    def test_a_database_that_is_recreated_while_it_follows_is_not_cut_over(self) -> None:
        recording = session(b"REDIS0003\xfe\x08\x00\x01k\x01v\xff", "")
        recording.info += "db8:keys=1\r\n"
        with replay(recording) as source:
            process = self.start(url(source), "--follow")
            assert process.stderr
            self.assertTrue(any("the snapshot is loaded" in line for line in process.stderr))
            self.recreate(8)
            # With this key, the counts of both sides agree.
            until(lambda: self.kvctl(0, "redis", "-n", "8", "SET", "other", "v"))
            _, printed = process.communicate("\n", timeout=600)
        self.assertEqual(process.returncode, 1, printed)
        self.assertRegex(printed, "(?s)created again.*start again with --overwrite")

    def test_a_database_that_is_recreated_during_a_typed_import_fails_it(self) -> None:
        keys = [f"{number:05}" for number in range(10_000)]
        dump = self.enterContext(tempfile.NamedTemporaryFile())
        dump.write(b"REDIS0003\xfe\x09" + b"".join(b"\x00\x05%b\x01v" % key.encode() for key in keys) + b"\xff")
        dump.flush()
        process = self.start(dump.name, "--typed")
        # This key is not in the first batch, which may have created the database.
        self.await_key(9, keys[1000])
        process.send_signal(signal.SIGSTOP)
        may_have_ended = self.ours.call("EXISTS", keys[-1]).text == b"1"
        self.recreate(9)
        process.send_signal(signal.SIGCONT)
        _, printed = process.communicate(timeout=600)
        if process.returncode != 0 or not may_have_ended:
            self.assertNotEqual(process.returncode, 0, printed)
            self.assertIn("start again with --overwrite", printed)


@needs_redis
class AcrossDatabases(Case):
    """MOVE, COPY to another database, and SWAPDB."""

    def setUp(self) -> None:
        super().setUp()
        self.source = self.enterContext(redis_server("--repl-diskless-sync-delay", "0", "--databases", "20"))
        self.server = self.connect(self.source)

    def assert_equal_databases(self, *more: int) -> None:
        self.assertEqual(sorted(self.differences(in_databases(self.server, state, *more), *more)), [])

    def test_small_and_large_keys_of_every_type_are_moved_and_copied(self) -> None:
        self.send(self.server, keys_of_every_type("small-", 5, 3) + keys_of_every_type("large-", 60, 20_000))
        with self.following(self.source, 0):
            for kind in ("string", "list", "set", "zset", "hash", "stream"):
                changes = f"""
                    SELECT 3; RPUSH {kind} replaced; EXPIRE {kind} 7000; SELECT 0; COPY small-{kind} {kind} DB 3 REPLACE
                    EXPIRE small-{kind} 9000; EXPIRE large-{kind} 9000; MOVE small-{kind} 3; MOVE large-{kind} 3
                """
                self.send(self.server, commands_of(changes))
        self.assert_equal_databases(3)

    def test_a_key_is_taken_as_it_was_at_that_point_of_a_transaction_or_script(self) -> None:
        script = "for _, line in ipairs(ARGV) do redis.call(unpack(cjson.decode(line))) end"
        changes = """
            INCR n; COPY n first DB 4; INCR n; COPY n first DB 4 REPLACE; COPY n second DB 4; MOVE n 4; INCR n
            SELECT 4; INCR n; MOVE second 5; SELECT 5; MOVE second 0; SELECT 0; COPY n third DB 4 DB 0; INCR second
        """
        with self.following(self.source, 0):
            self.send(self.server, commands_of(f"MULTI; {changes}; EXEC"))
            renamed = commands_of(changes.replace(" n", " m").replace("second", "other"))
            self.send(self.server, [("EVAL", script, 0, *map(json.dumps, renamed))])
            self.send(self.server, commands_of("SET flushed 1; MOVE flushed 5; SELECT 5; FLUSHDB; SELECT 0"))
        self.assert_equal_databases(4, 5)

    def test_swapped_databases_exchange_their_keys(self) -> None:
        for database, numbers in ((6, range(150)), (0, range(100, 220))):
            self.send(self.server, [("SELECT", database), *(("SET", n, database, "EX", 9000 + n) for n in numbers)])
        with self.following(self.source, 0):
            changes = "RPUSH list a; SWAPDB 6 0; RPUSH list b; SWAPDB 0 0; SWAPDB 6 7; SWAPDB 8 9; PERSIST 1"
            self.send(self.server, commands_of(changes))
        self.assert_equal_databases(6, 7)

    def test_keys_may_leave_the_selected_database(self) -> None:
        self.kvctl(0, "redis", "-n", "10", "SET", "moved", "untouched")
        with self.following(self.source, 0, "--database", "0"):
            changes = """
                MSET moved 1 copied 2; MOVE moved 10; COPY copied copied DB 17
                SELECT 10; COPY moved copy DB 11; MOVE moved 11; SWAPDB 10 11; SELECT 0
            """
            self.send(self.server, commands_of(changes))
        self.assert_equal_databases()
        self.assertEqual(self.kvctl(0, "redis", "-n", "10", "GET", "moved"), "untouched\n")

    def test_data_from_a_database_that_is_not_selected_blocks_the_cut_over(self) -> None:
        with self.following(self.source, 5, "--database", "0") as report:
            changes = """
                SET swapped 1; SWAPDB 0 11; MSET replaced old kept 1
                SELECT 11; COPY swapped replaced DB 0 REPLACE; MOVE swapped 0
            """
            self.send(self.server, commands_of(changes))
        expected = {"COPY": ["replaced"], "MOVE": ["swapped"], "SWAPDB": []}
        self.assertEqual(missed_keys(report), {f"{name}: {UNSELECTED}": keys for name, keys in expected.items()})
        self.assertIsNone(report["paused_until_ms"])
        self.assertEqual(list(state(self.ours)), ["kept"])

    def test_a_key_that_cannot_be_stored_on_either_side_blocks_the_cut_over(self) -> None:
        long = "k" * 4097
        with self.following(self.source, 5) as report:
            changes = f"""
                MSET {long} 1 short 2 far 3; COPY {long} lost DB 12; COPY short {long} DB 12; COPY short kept DB 12
                MOVE far 17; SWAPDB 13 17
            """
            self.send(self.server, commands_of(changes))
        expected = {
            "a key above 4 KiB": ["kkkk"],
            "COPY: its source key was not imported": ["lost"],
            "COPY: a key above 4 KiB": ["kkkk"],
            "MOVE: a database above 15": ["far "],
            "SWAPDB: a database above 15": [],
        }
        self.assertEqual({why: [key[:4] for key in keys] for why, keys in missed_keys(report).items()}, expected)
        self.assertEqual(sorted(in_databases(self.ours, state, 12)), ["kept (database 12)", "marker", "short"])

    def test_a_restarted_import_warns_of_a_database_that_the_source_has_left(self) -> None:
        self.send(self.server, commands_of("SELECT 14; SET moved 1"))
        with self.following(self.source, 0):
            pass
        self.send(self.server, commands_of("CLIENT UNPAUSE; MOVE moved 0"))
        self.assertIn("kvctl redis -n 14 FLUSHDB", self.kvctl(0, "import", url(self.source), "--overwrite"))
        self.assert_equal_databases()

    @long_tier("it restarts each node")
    def test_a_key_that_moves_while_nodes_are_killed_gets_each_change_once(self) -> None:
        turn = "RPUSH l a; COPY l copy DB 15 REPLACE; MOVE l 15; SELECT 15; RPUSH l b; MOVE l 0; SELECT 0; INCR turns"

        def await_turns(count: int) -> None:
            until(lambda: self.assertGreater(int(self.ours.call("GET", "turns").text or 0), count))

        with self.following(self.source, 0):
            for number, node in enumerate(NODES):
                self.send(self.server, commands_of(turn) * 100)
                await_turns(number * 100)
                node.kill()
                node.start()
                node.await_probes()
                self.ours = self.connect((HOSTS[0], redis_port()))
        self.assert_equal_databases(15)

    @long_tier("it writes 600 MiB to three nodes")
    def test_a_list_above_the_limit_of_one_command_is_moved(self) -> None:
        for number in range(300):
            self.server.call("RPUSH", "list", f"{number:0{MIB}}")
        with self.following(self.source, 0):
            self.server.call("MOVE", "list", 1)
        self.assertEqual(self.ours.call("EXISTS", "list").text, b"0")
        self.ours.call("SELECT", 1)
        self.addCleanup(self.ours.call, "DEL", "list")
        length = int(self.ours.call("LLEN", "list").text)
        found = (self.ours.call("LINDEX", "list", at).text for at in range(length))
        self.assertEqual([(len(one), int(one.lstrip(b"0") or 0)) for one in found], [(MIB, n) for n in range(300)])


@needs_redis
class Limits(Case):
    """Keys, values and elements that the cluster cannot store."""

    def test_each_oversized_key_of_a_snapshot_is_named_and_the_others_are_imported(self) -> None:
        source = self.enterContext(redis_server("--repl-diskless-sync-delay", "0"))
        names = [f"a-name-that-is-longer-than-forty-characters-{number}" for number in range(7)]
        server = self.connect(source)
        server.call_all([("SETRANGE", "long string", 9 * MIB, "x"), ("RPUSH", "long element", "x" * 5 * MIB)])
        # Redis 7.0 stores an element of this length in a way of its own.
        server.call_all([("SET", "", "empty"), ("XADD", "stream", "1-1", "f", "x" * 16_378)])
        expected = state(server)
        server.call("SETRANGE", names[0], STRING_BYTES_MAX, "x")
        server.call_all([("SET", name.ljust(4097, "k"), "x") for name in names[1:]])
        printed = self.kvctl(5, "import", url(source), "--overwrite")
        self.assertEqual([name for name in names if name not in printed], [])
        self.assertEqual(self.differences(expected), {})

    def test_an_oversized_change_is_named_and_the_rest_of_its_command_is_applied(self) -> None:
        source = self.enterContext(redis_server("--repl-diskless-sync-delay", "0"))
        server, long, large = self.connect(source), "k" * 4097, "x" * (STRING_BYTES_MAX + 1)
        server.call("MSET", "grown", "old", "deleted", "old")
        with self.following(source, 5) as report:
            server.call("MSET", "before", 1, long, 2, "", 3, "grown", large, "after", 4)
            server.call_all([("EXPIRE", long, 3600), ("DEL", long, "deleted"), ("SADD", "set", large)])
            server.call_all([("HSET", "hash", "f", large), ("SET", "last", 5)])
        named = {key[:5] for keys in missed_keys(report).values() for key in keys}
        self.assertEqual(named, {"kkkkk", "grown", "set", "hash"})
        self.assertEqual(sorted(state(self.ours)), ["", "after", "before", "last", "marker"])

    @long_tier("it writes 256 MiB to three nodes")
    def test_the_largest_strings_and_elements_are_imported(self) -> None:
        source = self.enterContext(redis_server("--repl-diskless-sync-delay", "0"))
        server, largest = self.connect(source), os.urandom(STRING_BYTES_MAX)
        server.call_all([("SET", "string", largest), ("HSET", "hash", "field", largest)])
        with self.following(source, 0):
            server.call_all([("SET", "later", largest), ("RPUSH", "list", largest)])
        self.kvctl(0, "redis", "check", url(source))
        for read in ("GET string", "HGET hash field", "GET later", "LINDEX list 0"):
            self.assertTrue(self.ours.call(*read.split()).text == largest, read)


if __name__ == "__main__":
    unittest.main()
