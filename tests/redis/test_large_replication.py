"""Large values and staged transactions in a standby cluster, the backup archive, a PostgreSQL mirror and watches."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Any

from nodes import BINARIES, NET, WAIT_SECONDS, Node, plain_node, run, until
from ports import grpc_port, redis_port, spare_port
from support.large_workloads import MIB, expect, noise, number, transaction
from support.redis_cluster import OK, connect, control, create_database, redis_cluster, transfer_leaders, until_written
from support.wire import Connection, Word
from tiers import choose, long_tier

KEYS = [f"key:{key}" for key in range(choose(13_000, 100_000))]
VALUE_BYTES = choose(9, 64) * MIB
# A value is several times the change buffer, which is a quarter of this setting, and 16 MiB by default.
SETTINGS = choose(["--data-write-buffer=16MiB"], [])
# More than the change buffer and a connection's buffers together.
WATCHED_BYTES = choose(28, 64) * MIB
# The node with a failpoint must stay the leader on a busy machine, and a stopped watcher must stay connected.
TIMEOUTS = ["--election-timeout-min=1500ms", "--election-timeout-max=2s", "--keepalive-timeout=300s"]
FAR_MS = 9_000_000_000_000
NOBODY = 65_534
INITDB = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)


def value(generation: int) -> bytes:
    """Differs from other generations in every page."""
    data = noise(VALUE_BYTES)
    return data[generation:] + data[:generation]


def write_keys(server: Connection, generation: int) -> None:
    transaction(server, [("SET", key, generation, "PXAT", FAR_MS + generation) for key in KEYS])


def write_string(server: Connection, generation: int) -> None:
    """Overwrites the pages of the previous generation in place."""
    expect(server, ["SETRANGE", "string", 0, value(generation)], number(VALUE_BYTES))


def write_element(server: Connection, generation: int) -> None:
    transaction(server, [("HSET", "hash", "field", value(generation))])


Write = Callable[[Connection, int], None]
WRITES = [write_keys, write_string, write_element]


def summary(server: Connection) -> dict[str, object]:
    """The data of all WRITES, short enough to print."""
    commands: list[list[Word]] = [["MGET", *KEYS], ["GET", "string"], ["HGET", "hash", "field"], ["DBSIZE"]]
    keys, string, element, size = replies = [server.call(*command) for command in commands]
    errors = [reply for reply in replies if reply.kind == "-"]
    assert not errors, errors
    return {
        "keys": set(keys.items),
        "expiry": set(transaction(server, [("PEXPIRETIME", key) for key in KEYS[::100]])),
        "string": sha256(string.text).hexdigest(),
        "element": sha256(element.text).hexdigest(),
        "size": size,
    }


def endpoints(nodes: Sequence[Node]) -> str:
    return ",".join(f"{node.host}:{grpc_port()}" for node in nodes)


@dataclass
class Job:
    """A kvctl in the background, and the file with its output."""

    process: subprocess.Popen[bytes]
    log: Path

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def documents(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.log.read_text().split("\n")[:-1] if line.startswith("{")]

    def changes(self) -> list[dict[str, Any]]:
        return [change for document in self.documents() for change in document.get("changes", [])]


@contextmanager
def postgres() -> Iterator[str]:
    """Starts a server, and yields its URL."""
    programs = Path(str(INITDB)).resolve().parent
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-"))
        options: dict[str, Any] = {"cwd": directory, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        # PostgreSQL refuses to run as root.
        if os.geteuid() == 0:
            os.chown(directory, NOBODY, NOBODY)
            options["user"] = NOBODY
        create = ["--username=kv", "--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync", "data"]
        subprocess.run([programs / "initdb", *create], check=True, **options)
        port = str(spare_port())
        serve = ["-F", "-D", "data", "-k", directory, "-h", "127.0.0.1", "-p", port]
        server = cleanup.enter_context(subprocess.Popen([programs / "postgres", *serve], **options))
        cleanup.callback(server.send_signal, signal.SIGQUIT)
        url = f"postgres://kv@127.0.0.1:{port}/postgres"
        until(lambda: sql(url, "SELECT 1"))
        yield url


def sql(url: str, query: str) -> list[str]:
    return run(Path(str(INITDB)).resolve().parent / "psql", "-XAt", "-c", query, url).split()


class Primary(unittest.TestCase):
    """Three nodes with a database of three shards, and helpers that start its standby, archive and mirror."""

    def setUp(self) -> None:
        self.nodes = self.enterContext(redis_cluster(*SETTINGS, *TIMEOUTS))
        self.jobs: list[Job] = []
        self.directory = self.nodes[0].directory
        self.server = self.enterContext(connect(self.nodes[0]))
        create_database(self.server)

    def start(self, nodes: Sequence[Node], *arguments: str | Path) -> Job:
        command = [BINARIES / "kvctl", f"--endpoints={endpoints(nodes)}", "--timeout=60s", *arguments]
        with tempfile.NamedTemporaryFile(dir=self.directory, delete=False) as log:
            job = Job(subprocess.Popen(command, stdout=log, stderr=log), Path(log.name))
        self.addCleanup(job.kill)
        self.jobs.append(job)
        return job

    def watch(self, nodes: Sequence[Node], *options: str) -> Job:
        job = self.start(nodes, "-k", "redis0", "-o", "json", "watch", *options)
        until(lambda: self.assertTrue(job.documents(), job.log.read_text()[:300]))
        return job

    def start_standby(self) -> None:
        host = f"{NET}.57"
        arguments = ["--bootstrap", "--default-shards=2", f"--redis-listen={host}:{redis_port()}"]
        self.standby = plain_node(host, self.directory, arguments, {})
        self.addCleanup(self.standby.kill)
        self.standby.start()
        self.standby.await_probes()
        until(lambda: control([self.standby], "keyspace", "create", "redis0", "--shards=2"))
        self.copy = self.enterContext(connect(self.standby))
        self.start_replicator()
        self.await_standby()

    def start_replicator(self) -> None:
        source = f"--from={endpoints(self.nodes)}"
        self.replicator = self.start([self.standby], "replicate", "run", source, "--only=redis0")

    def replicate(self, *arguments: str) -> dict[str, Any]:
        output = control([self.standby], "-o", "json", "replicate", *arguments, "--only=redis0")
        return dict(json.loads(output)["keyspaces"][0])

    def await_standby(self) -> None:
        now = time.time_ns()
        expect(self.server, ["SET", "marker", now], OK)

        def has_marker() -> None:
            self.assertEqual(self.replicate("status")["state"], "following", self.replicator.log.read_text())
            self.assertEqual(self.copy.call("GET", "marker").text, b"%d" % now)

        until(has_marker)

    def keep_history(self) -> None:
        control(self.nodes, "keyspace", "update", "redis0", "--retention=1h")

    def start_archive(self) -> None:
        self.keep_history()
        self.backups = self.directory / "backups"
        self.backups.mkdir()
        archiver = self.start(self.nodes, "backup", "archive", self.backups, "--only=redis0", "--interval=1s")
        until(lambda: self.assertIn("is archived from", archiver.log.read_text()))
        control(self.nodes, "backup", "create", self.backups, "--only=redis0")

    def restored(self, at_ms: int, database: int) -> dict[str, object]:
        at = datetime.fromtimestamp(at_ms // 1000, UTC).strftime(f"%Y-%m-%dT%H:%M:%S.{at_ms % 1000:03}Z")
        restore = ["backup", "restore", str(self.backups), f"--at={at}", f"--rename=redis0=redis{database}"]
        until(lambda: control(self.nodes, *restore, "--only=redis0", "--dry-run"))
        control(self.nodes, *restore, "--only=redis0")
        with connect(self.nodes[0]) as server:
            expect(server, ["SELECT", database], OK)
            return summary(server)

    def commit_ms(self, key: str) -> int:
        return int(json.loads(control(self.nodes, "-k", "redis0", "-o", "json", "get", key))["version"]) >> 16

    def start_mirror(self) -> Job:
        self.url = self.enterContext(postgres())
        mirror = self.start(self.nodes, "-k", "redis0", "mirror", self.url)
        self.await_mirror()
        return mirror

    def await_mirror(self) -> set[str]:
        """Returns each `value|count` of KEYS that the table showed meanwhile."""
        now = time.time_ns()
        expect(self.server, ["SET", "marker", now], OK)
        seen: set[str] = set()

        def has_marker() -> None:
            marker = sql(self.url, "SELECT value FROM redis0 WHERE key = 'marker'")
            seen.update(sql(self.url, "SELECT value, count(*) FROM redis0 WHERE key <> 'marker' GROUP BY value"))
            self.assertEqual(marker, [str(now)])

        until(has_marker)
        return seen


class Standby(Primary):
    """Switchover and failover."""

    def assert_promoted(self) -> None:
        """The standby accepts writes, and has no row of the replication left."""
        until_written(self.copy, lambda: expect(self.copy, ["SET", "marker", "promoted"], OK))
        self.assertFalse("replicate:state" in control([self.standby], "-k", "redis0", "scan", "--keys-only"))

    def kill_replicator_after(self, watch: Job) -> str:
        """Returns the state in which the standby is left."""
        self.assertEqual(watch.process.wait(WAIT_SECONDS), 0)
        self.replicator.kill()
        return str(self.replicate("status")["state"])

    def watch_first_piece(self) -> Job:
        """The limit exceeds the changes of the replication state, and is less than any piece."""
        return self.watch([self.standby], "--keys-only", "--limit=100")

    def interrupt(self, write: Write) -> list[dict[str, object]]:
        """Leaves the standby with a part of a write, and returns the data before and after that write."""
        write(self.server, 0)
        self.start_standby()
        for generation in range(1, 6):
            before = summary(self.server)
            watch = self.watch_first_piece()
            with ThreadPoolExecutor() as pool:
                state = pool.submit(self.kill_replicator_after, watch)
                write(self.server, generation)
            if state.result() != "following":
                return [before, summary(self.server)]
            self.start_replicator()
            self.await_standby()
        raise AssertionError("the replicator always finished before it was killed")

    def fail_over(self, allowed: list[dict[str, object]], *options: str) -> None:
        for node in self.nodes:
            node.kill()
        promoted = self.replicate("promote", "--yes", "--rollback", *options)
        self.assertIn(summary(self.copy), allowed)
        self.assertEqual(promoted["state"], "following")
        self.assert_promoted()

    def test_large_writes_need_no_resynchronisation_and_survive_a_switchover(self) -> None:
        self.start_standby()
        self.assertEqual([key.text for key in self.copy.call("KEYS", "*").items], [b"marker"])
        self.assertEqual([key.text for key in self.copy.call("SCAN", 0).items[1].items], [b"marker"])
        expect(self.copy, ["DBSIZE"], number(1))
        for write in WRITES:
            self.await_standby()
            write(self.server, 0)
        self.replicate("switchover", f"--from={endpoints(self.nodes)}")
        self.assertEqual(summary(self.copy), summary(self.server))
        self.assertNotIn("comparing", self.replicator.log.read_text())
        self.assert_promoted()
        expect(self.copy, ["SET", "replicate:state", "a user's"], OK)
        self.assertEqual(len(self.copy.call("KEYS", "replicate:*").items), 1)

    def test_a_failover_during_a_large_transaction_keeps_all_of_it_or_none(self) -> None:
        self.fail_over(self.interrupt(write_keys))

    def test_a_forced_failover_during_a_large_string_keeps_a_whole_value(self) -> None:
        self.fail_over(self.interrupt(write_string), "--force")

    @long_tier("the gate covers a string")
    def test_a_forced_failover_during_a_large_element_keeps_a_whole_value(self) -> None:
        self.fail_over(self.interrupt(write_element), "--force")

    @long_tier("it needs many pieces")
    def test_a_failover_without_rollback_keeps_the_pieces(self) -> None:
        self.interrupt(write_keys)
        self.assertEqual(self.replicate("promote", "--yes", "--force")["state"], "catching up")
        self.assertEqual(len(set(self.copy.call("MGET", *KEYS).items)), 2)
        self.assert_promoted()

    @long_tier("it waits for a dead process to time out")
    def test_an_interrupted_rollback_is_followed_by_a_resynchronisation_that_can_be_rolled_back(self) -> None:
        before, _ = self.interrupt(write_keys)
        watch = self.watch([self.standby], "--keys-only", f"--limit={len(KEYS) // 2}")
        self.start_replicator()
        self.assertEqual(self.kill_replicator_after(watch), "catching up")
        watch = self.watch([self.standby], "--keys-only", f"--limit={len(KEYS) // 10}")
        self.replicator = self.start([self.standby], "replicate", "promote", "--yes", "--rollback")
        self.assertEqual(self.kill_replicator_after(watch), "comparing")
        write_keys(self.server, 9)
        watch = self.watch([self.standby], "--keys-only", f"--limit={len(KEYS) // 2}")
        self.start_replicator()
        self.assertEqual(self.kill_replicator_after(watch), "comparing")
        self.fail_over([before])


class Copies(Primary):
    """The archive and the mirror."""

    def test_point_in_time_recovery_has_a_large_transaction_from_its_commit_timestamp_on(self) -> None:
        self.start_archive()
        write_element(self.server, 0)
        write_string(self.server, 0)
        before = summary(self.server)
        write_keys(self.server, 0)
        at_ms = self.commit_ms(KEYS[0])
        self.assertEqual(self.restored(at_ms - 1, 1), before)
        self.assertEqual(self.restored(at_ms, 2), summary(self.server))

    @unittest.skipUnless(INITDB, "PostgreSQL is not installed")
    def test_the_mirror_shows_whole_transactions_and_names_a_long_string(self) -> None:
        expect(self.server, ["SET", "string", "short"], OK)
        mirror = self.start_mirror()
        write_string(self.server, 0)
        self.await_mirror()
        write_element(self.server, 0)
        self.assertEqual(self.await_mirror(), set())
        write_keys(self.server, 0)
        self.assertEqual(self.await_mirror(), {f"0|{len(KEYS)}"})
        self.assertIn("1 MiB", mirror.log.read_text())
        self.assertNotIn("compacted", mirror.log.read_text())

    @long_tier("it waits for two restarts and for three copies to reconnect")
    @unittest.skipUnless(INITDB, "PostgreSQL is not installed")
    def test_an_aborted_staged_transaction_reaches_no_copy_and_no_watcher(self) -> None:
        self.start_archive()
        self.start_standby()
        self.start_mirror()
        watch = self.watch(self.nodes[:1], "--keys-only")
        before = summary(self.server)
        # A snapshot for one of the copies would also trigger the failpoint.
        for job in self.jobs:
            job.process.send_signal(signal.SIGSTOP)
        victim = self.nodes[1]
        victim.kill()
        victim.program = "kv-node-failpoints"
        victim.env["FAILPOINTS"] = "transact.part=1*off->panic"
        victim.start()
        victim.await_probes()
        transfer_leaders(self.nodes, victim)
        with connect(victim) as doomed, self.assertRaises(ConnectionError):
            write_keys(doomed, 0)
        for job in self.jobs:
            job.process.send_signal(signal.SIGCONT)
        victim.kill()
        del victim.env["FAILPOINTS"]
        victim.start()
        victim.await_probes()
        until(lambda: self.assertEqual(summary(self.server), before))
        self.assertEqual(self.await_mirror(), set())
        self.await_standby()
        self.assertEqual(summary(self.copy), before)
        self.assertEqual(self.restored(self.commit_ms("marker"), 1), before)
        until(lambda: self.assertEqual([one["key"] for one in watch.changes() if "key" in one], ["marker"] * 2))


class Watches(Primary):
    """A watcher is stopped while large transactions commit."""

    def stalled_watch(self, generations: int) -> Job:
        watch = self.watch(self.nodes[:1], "--prefix=key:", f"--limit={generations * len(KEYS)}")
        watch.process.send_signal(signal.SIGSTOP)
        for generation in range(generations):
            data = str(generation) * (WATCHED_BYTES // len(KEYS))
            expect(self.server, ["MSET", *(word for key in KEYS for word in (key, data))], OK)
        watch.process.send_signal(signal.SIGCONT)
        self.assertIn(watch.process.wait(WAIT_SECONDS), range(128), "a signal ended the watcher")
        return watch

    def received(self, watch: Job) -> set[str]:
        """The distinct sequences of generations that the keys went through."""
        sequences = dict.fromkeys(KEYS, "")
        for change in watch.changes():
            sequences[change["key"]] += change["value"][0]
        return set(sequences.values())

    def test_a_stalled_watcher_gets_a_transaction_that_exceeds_the_change_buffer(self) -> None:
        watch = self.stalled_watch(1)
        self.assertEqual(self.received(watch), {"0"}, watch.log.read_text()[-300:])
        self.assertEqual(len({change["version"] for change in watch.changes()}), 1)

    @long_tier("it must also fill the connection's buffers")
    def test_a_watcher_that_is_too_far_behind_gets_an_error_and_no_gap(self) -> None:
        watch = self.stalled_watch(3)
        self.assertIn("POSITION_COLLECTED", watch.log.read_text()[-1000:])
        self.assertLessEqual(self.received(watch), {"", "0", "01", "012"})

    @long_tier("it must also fill the connection's buffers")
    def test_with_retention_a_watcher_catches_up_from_disk(self) -> None:
        self.keep_history()
        self.assertEqual(self.received(self.stalled_watch(3)), {"012"})
