"""Imports from Redis 8 and Valkey 9: recorded sessions and dumps. test_import_servers.py runs the real servers."""

import json
import os
import subprocess
import tempfile
import unittest
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from containers import BINARIES, NET, ROOT, Node, cluster_of, plain, until
from ports import GRPC_PORT, REDIS_PORT
from recorded_primary import Recording, field_expiry_times, load, replay, state
from tiers import long_tier
from wire import Address, Connection, needs_redis, redis_server

HOSTS = [f"{NET}.6{number}" for number in (5, 6, 7)]
KVCTL = [str(BINARIES / "kvctl"), "--endpoints", f"{HOSTS[0]}:{GRPC_PORT}", "--timeout", "60s"]
DUMPS = ROOT / "kv-client/dumps/tests/files"
MIB = 1 << 20
STRING_BYTES_MAX = 64 * MIB
IDEMPOTENCY = "the idempotency state of a stream (IDMP)"


def nodes(directory: Path) -> list[Node]:
    common = ["--bootstrap", "--join=" + ",".join(f"{host}:{GRPC_PORT}" for host in HOSTS), "--default-shards=1"]
    return [plain(host, directory, [*common, f"--redis-listen={host}:{REDIS_PORT}"], {}) for host in HOSTS]


def setUpModule() -> None:
    unittest.enterModuleContext(cluster_of(nodes))


def url(address: Address) -> str:
    return f"redis://{address[0]}:{address[1]}"


def missed_keys(report: dict[str, Any]) -> dict[str, list[str]]:
    return {one["why"]: one["keys"] for one in report["missed"]}


class Case(unittest.TestCase):
    """What the tests share."""

    def setUp(self) -> None:
        self.ours = self.connect((HOSTS[0], REDIS_PORT))

    def connect(self, address: Address) -> Connection:
        return self.enterContext(closing(Connection(address)))

    def kvctl(self, code: int, *arguments: str) -> str:
        done = subprocess.run([*KVCTL, *arguments], env={}, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def report(self, code: int, *arguments: str) -> dict[str, Any]:
        return dict(json.loads(self.kvctl(code, "-o", "json", *arguments)))

    @contextmanager
    def following(self, source: Address, code: int) -> Iterator[dict[str, Any]]:
        """The block runs after the snapshot was taken. The dictionary has the import's report after the block."""
        marker, report = os.urandom(8).hex(), dict[str, Any]()
        self.connect(source).ask("SET", "marker", marker)
        command = [*KVCTL, "-o", "json", "import", url(source), "--follow", "--overwrite"]
        with subprocess.Popen(command, env={}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                until(lambda: self.assertTrue(process.poll() or self.ours.ask("GET", "marker").text == marker.encode()))
                yield report
                printed, _ = process.communicate("\n", timeout=600)
            finally:
                process.kill()
        self.assertEqual(process.returncode, code, printed)
        report |= json.loads(printed)

    def differences(self, expected: dict[str, object]) -> dict[str, tuple[object, object]]:
        """The keys that differ, with their states at the source and here."""
        found = state(self.ours)
        both = {key: (expected.get(key), found.get(key)) for key in expected.keys() | found.keys()}
        return {key: pair for key, pair in both.items() if pair[0] != pair[1]}


class Recorded(Case):
    """Replication sessions and dumps of the real servers."""

    maxDiff = None

    def assert_replayed(self, name: str) -> None:
        recording = load(name)
        with replay(recording) as source:
            self.report(0, "import", url(source), "--cut-over", "--overwrite")
        self.assertEqual(self.differences(recording.state), {})

    def test_the_writes_of_redis_8_are_followed(self) -> None:
        self.assert_replayed("redis-8.8.0")

    def test_the_writes_of_valkey_9_are_followed(self) -> None:
        self.assert_replayed("valkey-9.1.0")

    def test_an_unknown_command_is_named_and_the_rest_of_its_transaction_is_applied(self) -> None:
        commands = [line.split() for line in ("SELECT 0", "MULTI", "INCR n", "ARSET array 0 v", "INCR n", "EXEC")]
        stream = "".join(
            f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words) for words in commands
        )
        info = f"redis_version:8.8.0\r\nrole:master\r\nmaster_repl_offset:{len(stream)}\r\n"
        with replay(Recording(info, 0, "REDIS0003\xff", stream, {})) as source:
            report = self.report(5, "import", url(source), "--cut-over", "--overwrite")
        self.assertEqual(missed_keys(report), {"ARSET: there is no such command here": ["array"]})
        self.assertEqual(state(self.ours), {"n": ["string", "2", "-1", []]})

    def test_a_dump_of_redis_8_names_what_is_not_imported(self) -> None:
        report = self.report(5, "import", str(DUMPS / "redis-8.8.rdb"), "--typed", "--overwrite", "--database", "0")
        expected = {
            "a value of a module": ["vectors"],
            "an array": ["array", "ring"],
            "pending entries that no consumer has": ["released"],
            IDEMPOTENCY: ["idempotent"],
        }
        self.assertEqual(missed_keys(report), expected)
        for key in (b"ending-fields", b"many-ending-fields"):
            self.assertTrue(field_expiry_times(self.ours, key, self.ours.ask("HGETALL", key)), key)
        self.assertEqual(len(self.ours.ask("FUNCTION", "LIST").items), 1)

    def test_fields_that_have_expired_in_a_dump_are_not_imported(self) -> None:
        past, never = (1000).to_bytes(8, "little"), b"\xff" * 8
        hashes = b"\x16\x04some\x02\x01a\x01x%b\x01b\x01y%b\x16\x04none\x01\x01a\x01x%b" % (past, never, past)
        with tempfile.NamedTemporaryFile() as dump:
            Path(dump.name).write_bytes(b"VALKEY080%b\xff%b" % (hashes, bytes(8)))
            report = self.report(0, "import", dump.name, "--typed", "--overwrite")
        self.assertEqual((report["keys"], report["expired"]), (1, 1))
        self.assertEqual(state(self.ours), {"some": ["hash", ["b", "y"], "-1", []]})


@needs_redis
class Limits(Case):
    """Keys, values and elements that the cluster cannot store."""

    def test_each_oversized_key_of_a_snapshot_is_named_and_the_others_are_imported(self) -> None:
        source = self.enterContext(redis_server("--repl-diskless-sync-delay", "0"))
        names = [f"a-name-that-is-longer-than-forty-characters-{number}" for number in range(7)]
        server = self.connect(source)
        server.ask_all([("SETRANGE", "long string", 9 * MIB, "x"), ("RPUSH", "long element", "x" * 5 * MIB)])
        # Redis 7.0 stores an element of this length in a way of its own.
        server.ask_all([("SET", "", "empty"), ("XADD", "stream", "1-1", "f", "x" * 16_378)])
        expected = state(server)
        server.ask("SETRANGE", names[0], STRING_BYTES_MAX, "x")
        server.ask_all([("SET", name.ljust(4097, "k"), "x") for name in names[1:]])
        printed = self.kvctl(5, "import", url(source), "--overwrite")
        self.assertEqual([name for name in names if name not in printed], [])
        self.assertEqual(self.differences(expected), {})

    def test_an_oversized_change_is_named_and_the_rest_of_its_command_is_applied(self) -> None:
        source = self.enterContext(redis_server("--repl-diskless-sync-delay", "0"))
        server, long, large = self.connect(source), "k" * 4097, "x" * (STRING_BYTES_MAX + 1)
        server.ask("MSET", "grown", "old", "deleted", "old")
        with self.following(source, 5) as report:
            server.ask("MSET", "before", 1, long, 2, "", 3, "grown", large, "after", 4)
            server.ask_all([("EXPIRE", long, 3600), ("DEL", long, "deleted"), ("SADD", "set", large)])
            server.ask_all([("HSET", "hash", "f", large), ("SET", "last", 5)])
        named = {key[:5] for keys in missed_keys(report).values() for key in keys}
        self.assertEqual(named, {"kkkkk", "grown", "set", "hash"})
        self.assertEqual(sorted(state(self.ours)), ["", "after", "before", "last", "marker"])

    @long_tier("it writes 256 MiB to three nodes")
    def test_the_largest_strings_and_elements_are_imported(self) -> None:
        source = self.enterContext(redis_server("--repl-diskless-sync-delay", "0"))
        server, largest = self.connect(source), os.urandom(STRING_BYTES_MAX)
        server.ask_all([("SET", "string", largest), ("HSET", "hash", "field", largest)])
        with self.following(source, 0):
            server.ask_all([("SET", "later", largest), ("RPUSH", "list", largest)])
        self.kvctl(0, "redis", "check", url(source))
        for read in ("GET string", "HGET hash field", "GET later", "LINDEX list 0"):
            self.assertTrue(self.ours.ask(*read.split()).text == largest, read)


if __name__ == "__main__":
    unittest.main()
