"""An unmodified etcdctl uses three nodes, with TLS and a password."""

import json
import queue
import signal
import subprocess
import threading
import unittest
from typing import Any

from etcd_session import poll
from nodes import run
from stores import NEEDS_ETCD, PASSWORD, Store, etcd_program, kv_stores
from tiers import HANG_SECONDS, long_tier

# Each refused command, with the kvctl command that its error names.
REFUSED = {
    "endpoint hashkv": "shard check",
    "member add fourth --peer-urls=https://127.0.0.1:1": "node",
    "member remove 1": "node remove",
    "member update 1 --peer-urls=https://127.0.0.1:1": "node",
    "member promote 1": "node",
    "move-leader 1": "shard transfer-leader",
    "downgrade validate 3.6": "upgrade",
    "auth enable": "security",
    "auth disable": "security",
    **{f"user {rest}": "user" for rest in ("list", "get root", "add ann:secret", "delete root", "grant-role root a")},
    **{f"role {rest}": "role" for rest in ("list", "get root", "add a", "delete root", "grant-permission root read a")},
}


class Running:
    """A command that runs until it is interrupted."""

    def __init__(self, command: list[str]) -> None:
        """Starts the command."""
        self.process = subprocess.Popen(command, env={}, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        self.output = queue.SimpleQueue[str]()
        threading.Thread(target=self.read_all, daemon=True).start()

    def read_all(self) -> None:
        with self.process:
            for line in self.process.stdout or []:
                self.output.put(line.rstrip("\n"))

    def lines(self, count: int) -> list[str]:
        return [self.output.get(timeout=HANG_SECONDS) for _ in range(count)]

    def interrupt(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(HANG_SECONDS)


@long_tier(NEEDS_ETCD)
class Etcdctl(unittest.TestCase):
    """The tests share a store, and use different keys."""

    program: str
    store: Store

    @classmethod
    def setUpClass(cls) -> None:
        cls.program = etcd_program("ETCD_CTL")
        cls.store = cls.enterClassContext(kv_stores(["etcd"], size=3, secure=True))["etcd"]

    def command(self, line: str, user: str = f"root:{PASSWORD}") -> list[str]:
        flags = [f"--endpoints={','.join(self.store.urls())}", f"--cacert={self.store.ca_file}", f"--user={user}"]
        flags += [f"--{kind}-timeout={HANG_SECONDS}s" for kind in ("dial", "command", "keepalive")]
        return [self.program, *flags, *line.split()]

    def words(self, line: str, stdin: str = "") -> list[str]:
        return run(*self.command(line), env={}, stdin=stdin).split()

    def parsed(self, line: str) -> Any:  # noqa: ANN401
        return json.loads(run(*self.command(f"{line} --write-out=json"), env={}))

    def refusal(self, line: str, user: str = f"root:{PASSWORD}") -> str:
        """The message of a command that fails, without the library's log."""
        command, directory = self.command(line, user), self.store.nodes[0].directory
        result = subprocess.run(command, env={}, cwd=directory, capture_output=True, text=True, timeout=HANG_SECONDS)
        self.assertNotEqual(result.returncode, 0, result.stdout)
        return "\n".join(one for one in result.stderr.splitlines() if not one.startswith("{"))

    def start(self, line: str) -> Running:
        running = Running(self.command(line))
        self.addCleanup(running.process.kill)
        return running

    def write(self, key: str, value: str) -> int:
        return int(self.parsed(f"put {key} {value}")["header"]["revision"])

    def await_keys(self, prefix: str, count: int) -> None:
        poll(lambda: len(self.words(f"get --prefix {prefix} --keys-only")) == count, f"{count} keys in {prefix}")

    def test_keys(self) -> None:
        revision = self.write("keys/1", "old")
        self.assertEqual(self.words("put keys/1 new --prev-kv"), ["OK", "keys/1", "old"])
        self.words("put keys/2", stdin="piped")
        for option in ("", "--stream"):
            self.assertEqual(self.words(f"get keys/ --prefix {option}"), ["keys/1", "new", "keys/2", "piped"])
        self.assertEqual(self.words(f"get keys/ keys0 --rev={revision}"), ["keys/1", "old"])
        self.assertEqual(self.words("get keys/ --prefix --sort-by=MODIFY --order=DESCEND --limit=1")[0], "keys/2")
        self.assertEqual(self.words("del keys/ --prefix"), ["2"])
        self.assertEqual(self.words("get keys/1"), [])

    def test_txn(self) -> None:
        script = 'version("txn") = "0"\n\nput txn created\n\nget txn\n\n'
        self.assertEqual(self.words("txn", script), ["SUCCESS", "OK"])
        self.assertEqual(self.words("txn", script), ["FAILURE", "txn", "created"])

    def test_watch(self) -> None:
        watch = self.start(f"watch watch/ --prefix --prev-kv --rev={self.write('watch/1', 'past')}")
        self.assertEqual(watch.lines(3), ["PUT", "watch/1", "past"])
        self.words("del watch/1")
        self.assertEqual(watch.lines(5), ["DELETE", "watch/1", "past", "watch/1", ""])

    def test_lease(self) -> None:
        lease = self.words("lease grant 3600")[1]
        self.words(f"put leased 1 --lease={lease}")
        self.assertIn(lease, self.words("lease list"))
        self.assertIn("keys([leased])", self.words(f"lease timetolive {lease} --keys"))
        self.assertIn("TTL(3600)", self.words(f"lease keep-alive {lease} --once"))
        self.assertIn("TTL(3600)", self.start(f"lease keep-alive {lease}").lines(1)[0])
        self.words(f"lease revoke {lease}")
        self.assertEqual(self.words("get leased"), [])
        self.assertIn("requested lease not found", self.refusal(f"lease revoke {lease}"))

    def test_a_lock_passes_on_when_its_holder_ends_or_is_killed(self) -> None:
        first = self.start("lock job --ttl=3600")
        self.assertRegex(first.lines(1)[0], "^job/[0-9a-f]+$")
        second = self.start("lock job --ttl=10")
        self.await_keys("job/", 2)
        third = self.start("lock job --ttl=3600 /bin/echo ran")
        self.await_keys("job/", 3)
        self.assertTrue(second.output.empty())
        self.assertEqual(first.interrupt(), 0)
        second.lines(1)
        self.assertTrue(third.output.empty())
        second.process.kill()
        self.assertEqual(third.lines(1), ["ran"])
        self.await_keys("job/", 0)

    def test_elect(self) -> None:
        observer, first = self.start("elect primary --listen"), self.start("elect primary first")
        self.assertEqual([one.lines(2)[1] for one in (first, observer)], ["first", "first"])
        second = self.start("elect primary second")
        self.await_keys("primary/", 2)
        self.assertTrue(second.output.empty())
        self.assertEqual(first.interrupt(), 0)
        self.assertEqual([one.lines(2)[1] for one in (second, observer)], ["second", "second"])

    def test_endpoints_and_members(self) -> None:
        members = {one["clientURLs"][0]: one["ID"] for one in self.parsed("member list")["members"]}
        self.assertCountEqual(members, self.store.urls())
        self.assertEqual(self.words("member list").count("started,"), 3)
        health = {one["endpoint"]: one["health"] for one in self.parsed("endpoint health --cluster")}
        self.assertEqual(health, dict.fromkeys(members, True))
        statuses = self.parsed("endpoint status --cluster")
        self.assertEqual({one["Endpoint"]: one["Status"]["header"]["member_id"] for one in statuses}, members)
        self.assertEqual(self.words("endpoint status --write-out=table").count("true"), 1, "one endpoint leads")

    def test_alarm_and_defrag(self) -> None:
        self.assertEqual(self.words("alarm list") + self.words("alarm disarm"), [])
        self.assertEqual(self.words("defrag --cluster").count("Finished"), 3)

    def test_compaction(self) -> None:
        old, new = self.write("compacted", "old"), self.write("compacted", "new")
        self.assertEqual(self.words(f"compaction {new} --physical"), ["compacted", "revision", str(new)])
        self.assertEqual(self.words(f"get compacted --rev={new}"), ["compacted", "new"])
        for line in (f"get compacted --rev={old}", f"watch compacted --rev={old}", f"compaction {new}"):
            self.assertIn("required revision has been compacted", self.refusal(line))

    def test_authentication(self) -> None:
        self.assertEqual(self.words("auth status")[:3], ["Authentication", "Status:", "true"])
        self.assertIn("authentication failed", self.refusal("get a", "root:wrong"))
        self.assertIn("user name is empty", self.refusal("get a", ""))
        for line in ("put b 1", "watch c", "lock c"):
            self.assertIn("permission denied", self.refusal(line, f"writer:{PASSWORD}"))

    def test_commands_that_manage_etcd_name_their_replacement(self) -> None:
        for line, replacement in REFUSED.items():
            with self.subTest(line):
                self.assertRegex(self.refusal(line), f"kv does not serve .*`kvctl {replacement}")
