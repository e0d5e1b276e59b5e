"""Real Sentinel clients while their nodes are killed, stopped, drained or hang. The tests print each client's gap.

A program gets the sentinels in REDIS_URL as HOST:PORT,..., and two arguments: the client's name, and a timeout in
milliseconds, or 0 for the library's defaults. It increments the key of its name 20 times a second, and prints
`done UNIX_MILLISECONDS` or `error TEXT` each time.
"""

import os
import re
import shutil
import signal
import tempfile
import unittest
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

from nodes import ROOT, Node, run, until
from ports import redis_port
from support.programs import APPLICATIONS, PYTHON, Application, Running, started
from support.redis_cluster import connect, control, create_database, killed, node_id, redis_cluster, transfer_leaders
from tiers import long_tier

JEDIS = {"jedis", "jedis-pool"}
# The clients that subscribe to the events. The others query a sentinel again when a connection fails.
SUBSCRIBERS = {*JEDIS, "lettuce-master-replica", "go-redis", "ioredis-detector"}
CLIENTS = {*SUBSCRIBERS, "lettuce", "ioredis", "redis-py"}
HANG_TIMEOUT_MS = 2000
# go-redis loses at least this time when it asks a dead sentinel.
DIAL_TIMEOUT_MS = 5000

Fault = Callable[[Node], AbstractContextManager[None]]


def build_go(directory: Path) -> list[str]:
    env = {**os.environ, "GOWORK": "off"}
    run(
        "go",
        "-C",
        APPLICATIONS / "sentinel_go",
        "build",
        "-trimpath",
        "-buildvcs=false",
        "-o",
        directory / "go-redis",
        env=env,
    )
    return [str(directory / "go-redis")]


def build(directory: Path) -> dict[str, list[str]]:
    """Returns the command of each client."""
    run(ROOT / "scripts/lib/build-java", APPLICATIONS / "sentinel_java", directory)
    java = [
        "java",
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-cp",
        f"{directory}:{directory}/jars/*",
        "SentinelClient",
    ]
    return {
        **dict.fromkeys([*JEDIS, "lettuce", "lettuce-master-replica"], java),
        **{name: ["node", "sentinel_ioredis.js"] for name in ("ioredis", "ioredis-detector")},
        "go-redis": build_go(directory),
        "redis-py": [*PYTHON, "sentinel_redis_py.py"],
    }


def await_writes(clients: dict[str, Running]) -> None:
    """Waits until each client has completed a write that it began after this call."""
    earlier = {name: len(client.reported("done")) for name, client in clients.items()}

    def all_have_written() -> None:
        stuck = [name for name, client in clients.items() if len(client.reported("done")) < earlier[name] + 2]
        assert not stuck, f"these clients do not continue: {stuck}"

    until(all_have_written)


def users(node: Node, clients: dict[str, Running]) -> set[str]:
    """Returns the clients that write through the node."""
    with connect(node) as monitor, connect(node) as server:
        monitor.call("MONITOR")
        await_writes(clients)
        server.call("ECHO", "end")
        lines = b"\n".join(iter(lambda: re.sub(rb'.*"end"$', b"", monitor.read().text), b""))
    return set(re.findall(r'(?i)"INCR(?:BY)?" "([^"]*)"', lines.decode())) & set(clients)


@contextmanager
def frozen(node: Node) -> Iterator[None]:
    assert node.process
    node.process.send_signal(signal.SIGSTOP)
    yield
    node.process.send_signal(signal.SIGCONT)


def restart(node: Node) -> None:
    """Also waits for Jedis, which moves to a sentinel's primary when it subscribes there."""
    node.start()
    node.await_probes()

    def has_jedis_subscribed() -> None:
        with connect(node) as server:
            listed = server.call("CLIENT", "LIST", "TYPE", "pubsub").text
        assert listed.count(b"lib-name=jedis") == len(JEDIS), listed

    until(has_jedis_subscribed)


@long_tier("third-party clients, with their own timeouts, while nodes fail")
@unittest.skipUnless(os.environ.get("NODE_PATH"), "the packages of npm are missing")
@unittest.skipUnless(shutil.which("go") and shutil.which("mvn"), "Go or Maven is not installed")
class Failover(unittest.TestCase):
    """Nodes have their default timeouts. The failing node leads all shards."""

    commands: dict[str, list[str]]

    @classmethod
    def setUpClass(cls) -> None:
        cls.commands = build(Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="kv-test-"))))

    def setUp(self) -> None:
        self.nodes = self.enterContext(redis_cluster())
        with connect(self.nodes[0]) as server:
            create_database(server)

    def check(self, fault: Fault, names: Collection[str], timeout_ms: int = 0) -> None:
        """Applies the fault to one node after another, until it has hit the node of each client."""
        sentinels = ",".join(f"{node.host}:{redis_port()}" for node in self.nodes)
        with ExitStack() as cleanup:
            clients = {}
            for name in sorted(names):
                application = Application([*self.commands[name], name, str(timeout_ms)])
                clients[name] = cleanup.enter_context(started(application, sentinels, "cut"))
            await_writes(clients)
            remaining = set(names)
            while remaining:
                victim = max(self.nodes, key=lambda node: len(users(node, clients) & remaining))
                remaining -= self.fail_node(fault, victim, clients)

    def fail_node(self, fault: Fault, victim: Node, clients: dict[str, Running]) -> set[str]:
        """Checks that all clients continue on other nodes, and returns those that had to move."""
        transfer_leaders(self.nodes, victim)
        affected = users(victim, clients)
        before = {
            name: (len(client.reported("done")), len(client.reported("error"))) for name, client in clients.items()
        }
        others = [node for node in self.nodes if node is not victim]
        with fault(victim):
            await_writes(clients)
            until(lambda: self.assertEqual(set().union(*(users(node, clients) for node in others)), set(clients)))
            for name, client in clients.items():
                writes, earlier_errors = before[name]
                gap_ms = max(later - time for time, later in pairwise(map(int, client.reported("done")[writes - 1 :])))
                errors = client.reported("error")[earlier_errors:]
                whose = "its own" if name in affected else "another"
                print(f"    {name:22} {whose} node: gap {gap_ms / 1000:4.1f} s, {len(errors)} errors", flush=True)
                # An event can move MasterReplica back to its first sentinel, which fails its commands in flight.
                if name not in {*affected, "lettuce-master-replica"}:
                    self.assertEqual(errors, [], name)
        return affected

    def test_clients_continue_when_their_node_is_killed(self) -> None:
        @contextmanager
        def crashed(node: Node) -> Iterator[None]:
            node.kill()
            yield
            restart(node)

        self.check(crashed, CLIENTS)

    def test_clients_continue_when_their_node_shuts_down(self) -> None:
        @contextmanager
        def stopped(node: Node) -> Iterator[None]:
            with connect(node) as subscriber:
                subscriber.call("SUBSCRIBE", "+switch-master")
                node.stop()
                self.assertRegex(subscriber.read().items[2].text.decode(), f"^mymaster {node.host} {redis_port()} ")
            yield
            restart(node)

        self.check(stopped, CLIENTS)

    def test_subscribers_leave_a_node_that_drains(self) -> None:
        @contextmanager
        def drained(node: Node) -> Iterator[None]:
            change = partial(control, self.nodes, "node")
            number = str(node_id(self.nodes, node))
            change("drain", number, "--force=quorum")
            yield
            change("undrain", number)
            until(lambda: control(self.nodes, "doctor"))

        # JedisSentinelPool keeps a connection that was borrowed during the event, until its node stops.
        self.check(drained, SUBSCRIBERS - {"jedis-pool"})

    def test_clients_with_timeouts_continue_when_their_node_hangs(self) -> None:
        # A plain Lettuce connection is never closed for a timeout.
        self.check(frozen, CLIENTS - {"lettuce"}, HANG_TIMEOUT_MS)


@long_tier("compiles a program with go-redis, and asserts a time")
@unittest.skipUnless(shutil.which("go"), "Go is not installed")
class LoyalClient(unittest.TestCase):
    """With JuiceFS's settings, go-redis keeps asking its first sentinel long after that one has died."""

    def test_go_redis_with_the_settings_of_juicefs_continues_whichever_node_is_killed(self) -> None:
        command = build_go(Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-"))))
        nodes = self.enterContext(redis_cluster())
        with connect(nodes[0]) as server:
            create_database(server)
        sentinels = ",".join(f"{node.host}:{redis_port()}" for node in nodes)
        client = self.enterContext(started(Application([*command, "juicefs", "0"]), sentinels, "cut"))
        clients = {"juicefs": client}
        for victim in nodes:
            whose = "its own" if users(victim, clients) else "another"
            writes = len(client.reported("done"))
            with killed(nodes, victim):
                await_writes(clients)
            gap_ms = max(later - time for time, later in pairwise(map(int, client.reported("done")[writes - 1 :])))
            print(f"    juicefs {whose} node: gap {gap_ms / 1000:4.1f} s", flush=True)
            self.assertLess(gap_ms, DIAL_TIMEOUT_MS)
        self.assertEqual(client.reported("error"), [])


@long_tier("waits until a node has been cut off for ten seconds")
class Minority(unittest.TestCase):
    """A node that has lost both peers still passes /readyz."""

    def test_a_node_without_a_majority_attracts_no_clients(self) -> None:
        with redis_cluster() as nodes, connect(nodes[0]) as server, connect(nodes[0]) as subscriber:
            primary = partial(server.call, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
            subscriber.call("SUBSCRIBE", "+switch-master")
            with frozen(nodes[1]), frozen(nodes[2]):
                until(lambda: self.assertEqual(primary().kind, "*null"))
                self.assertEqual(subscriber.call("PING").items[0].text, b"pong")
            peers = [[node.host] for node in nodes[1:]]
            until(lambda: self.assertIn([item.text.decode() for item in primary().items[:1]], peers))
