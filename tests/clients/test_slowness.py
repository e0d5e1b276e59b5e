"""Each client with its default attempt timeout and keepalive, where the link, the disk or the client itself is slow."""

import signal
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from pathlib import Path

from drivers import CHOSEN, Handle, Json, driver, endpoints, fresh, puts
from nodes import BINARIES, NET, WAIT_SECONDS, Node, cluster, kvctl, plain_node, run, until
from ports import grpc_port
from relay import Relay
from tiers import long_tier

HOST = f"{NET}.30"
# 4 Mbit/s.
LINK_BYTES_PER_SECOND = 500_000
VALUE = "v" * 1_000_000
BATCH_BYTES = 2 * len(VALUE)
TIMEOUT_MS = 60_000
# Makes every sync take two seconds while the file SWITCH exists.
SLOW_SYNCS = """
#include <sys/syscall.h>
#include <unistd.h>
static int slowly(long call, int file) { if (!access(SWITCH, F_OK)) sleep(2); return syscall(call, file); }
int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
"""


@contextmanager
def one_node(*arguments: str, **variables: str) -> Iterator[list[Node]]:
    with tempfile.TemporaryDirectory(prefix="kv-test-") as directory:
        node = plain_node(HOST, Path(directory), ["--bootstrap", *arguments], variables)
        node.start()
        try:
            node.await_probes()
            until(lambda: kvctl([node], "put", "greeting", "hello"))
            yield [node]
        finally:
            node.kill()


def connect(language: str, addresses: list[str], **fields: object) -> Handle:
    return Handle(language).make("connect", endpoints=addresses, timeout_ms=TIMEOUT_MS, **fields)


def large_batch(prefix: str) -> dict[str, object]:
    """Two values in one shard."""
    return {"conditions": [], "operations": puts({f"{{{prefix}}}{n}": VALUE for n in range(2)})}


class Case(unittest.TestCase):
    """Runs the clients of all languages at once."""

    def connect_all(self, addresses: list[str], **fields: object) -> list[Handle]:
        clients = [connect(language, addresses, **fields) for language in CHOSEN]
        for client in clients:
            self.addCleanup(client.call, "close")
            client.put(fresh("app/"), "v")
        return clients

    def with_each(self, clients: list[Handle], test: Callable[[Handle], None]) -> None:
        with ThreadPoolExecutor(len(clients)) as pool:
            for client, future in [(client, pool.submit(test, client)) for client in clients]:
                with self.subTest(client.language):
                    future.result()


@long_tier("megabytes cross a link of 4 Mbit/s, and pings must be answered in time")
class SlowLink(Case):
    """The node can only be reached through a relay."""

    relay: Relay

    @classmethod
    def setUpClass(cls) -> None:
        cls.relay = cls.enterClassContext(closing(Relay(HOST, grpc_port(), LINK_BYTES_PER_SECOND)))
        cls.enterClassContext(one_node(f"--advertise={cls.relay.address}"))

    @contextmanager
    def sending_once(self, payload_bytes: int) -> Iterator[None]:
        connections, forwarded = self.relay.connections(), self.relay.forwarded_bytes()
        yield
        # A Python client's ping can slip in just behind the start of an upload, which costs it that connection.
        repeats_max = sum(language.startswith("python") for language in CHOSEN)
        repeats = min(self.relay.connections() - connections, repeats_max)
        self.assertLess(self.relay.forwarded_bytes() - forwarded, (len(CHOSEN) + repeats) * payload_bytes * 1.02)

    def test_concurrent_large_batches_are_sent_once(self) -> None:
        def write(kv: Handle) -> None:
            for batch in [kv.send("batch", **large_batch(fresh())) for _ in range(4)]:
                self.assertTrue(batch.result(WAIT_SECONDS)["applied"])

        clients = self.connect_all([self.relay.address])
        with self.sending_once(4 * BATCH_BYTES):
            self.with_each(clients, write)

    def test_large_pages_are_sent_once_for_longer_than_the_keepalive_of_the_node(self) -> None:
        def read(kv: Handle) -> None:
            for scan in [kv.send("scan", prefix="{page}") for _ in range(5)]:
                self.assertEqual(len(scan.result(WAIT_SECONDS)["entries"]), 2)

        clients = self.connect_all([self.relay.address])
        self.relay.bytes_per_second = 0
        clients[0].call("batch", **large_batch("page"))
        self.relay.bytes_per_second = LINK_BYTES_PER_SECOND
        with self.sending_once(5 * BATCH_BYTES):
            self.with_each(clients, read)


@long_tier("asserts how soon the client abandons a connection")
class FrozenConnection(Case):
    """A fast link that stops forwarding."""

    def test_a_large_request_leaves_a_silent_connection_long_before_its_attempt_times_out(self) -> None:
        def write(kv: Handle) -> None:
            # The attempt has nine seconds.
            self.assertTrue(kv.call("batch", timeout_ms=6000, **large_batch(fresh()))["applied"])

        with closing(Relay(HOST, grpc_port())) as relay, one_node(f"--advertise={relay.address}"):
            clients = self.connect_all([relay.address])
            relay.freeze()
            self.with_each(clients, write)


@long_tier("holds locks for twice their TTL")
class SlowDisk(Case):
    """Every sync takes two seconds, and other writes keep the disks busy."""

    def setUp(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.switch, self.library = directory / "slow", str(directory / "slow.so")
        run("cc", "-shared", "-fPIC", f'-DSWITCH="{self.switch}"', "-o", self.library, "-xc", "-", stdin=SLOW_SYNCS)

    def test_a_lock_with_the_default_ttl_outlasts_writes_of_two_syncs(self) -> None:
        self.hold_locks(self.enterContext(one_node(LD_PRELOAD=self.library)), ttl_seconds=10)

    def test_a_lock_of_twenty_seconds_outlasts_replicated_writes_of_four_syncs(self) -> None:
        self.hold_locks(self.enterContext(cluster(variables={"LD_PRELOAD": self.library})), ttl_seconds=20)

    def hold_locks(self, nodes: list[Node], ttl_seconds: int) -> None:
        clients = self.connect_all(endpoints(nodes))
        self.switch.touch()
        self.addCleanup(self.switch.unlink)
        losses: dict[str, Future[Json]] = {}

        def hold(kv: Handle) -> None:
            losses[kv.language] = kv.make("lock", name=fresh(), ttl_ms=ttl_seconds * 1000).send("lost")

        with ThreadPoolExecutor(len(clients)) as pool:
            wait([clients[0].send("put", key=fresh(), value="v")], timeout=0.2)
            held = pool.map(hold, clients)
            end = time.monotonic() + 2 * ttl_seconds
            while time.monotonic() < end:
                wait([clients[0].send("put", key=fresh(), value="v")], timeout=1)
            list(held)
        self.assertEqual([language for language, loss in losses.items() if loss.done()], [])


@long_tier("a client gets a twentieth of a core, for up to a minute")
class StarvedClient(Case):
    """The client's process is paused most of the time, as on a busy machine."""

    def test_thousands_of_increments_succeed_over_tls_with_one_node_down(self) -> None:
        nodes = self.enterContext(cluster(secure=True))
        kvctl(nodes, "role", "create", "writer")
        kvctl(nodes, "role", "grant", "writer", "read,write:default:app/")
        kvctl(nodes, "user", "create", "ann", "--role=writer", "--no-password")
        key = kvctl(nodes, "key", "create", "ann")
        ca = run(BINARIES / "kvctl", "cluster-secret", "--show", nodes[0].directory / "secret", "--certificate")
        nodes[0].kill()
        self.with_each(self.connect_all(endpoints(nodes), ca=ca, bearer=key), self.increment_while_starved)

    def increment_while_starved(self, kv: Handle) -> None:
        counter, count = fresh("app/"), 5000

        def increment() -> None:
            for sent in [kv.send("increment", key=counter, delta="1") for _ in range(count)]:
                sent.result(WAIT_SECONDS)

        process = driver(kv.language).process
        with ThreadPoolExecutor(1) as pool:
            work = pool.submit(increment)
            while not work.done():
                process.send_signal(signal.SIGSTOP)
                time.sleep(0.3)
                process.send_signal(signal.SIGCONT)
                time.sleep(0.015)
            work.result()
        self.assertEqual(kv.value(counter), str(count))
