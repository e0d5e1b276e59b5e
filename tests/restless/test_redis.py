"""The Redis comparison and the applications of tests/redis, on both ports of a restless cluster."""

import random
import unittest
from collections.abc import Callable, Sequence

import test_applications
from compare import REDIS_7, differences, tables
from nodes import until
from ports import redis_cluster_port, redis_port
from restless_cluster import RestlessCluster, restless_cluster
from support.programs import Application, Connections, assert_survives
from support.redis_cluster import connect, create_database, url
from support.wire import Address, Connection, Reply, Word, needs_redis, redis_server
from test_comparison import KEPT_SEEDS
from tiers import choose, seed

DATABASE = "redis0"
GATE_ROUND_TABLES = 3
# Cluster clients send these to every primary. So the first three cover one node's slots, and the last always succeeds.
BROADCAST_COMMANDS = {b"KEYS", b"SCAN", b"DBSIZE", b"FUNCTION DELETE"}
cluster: RestlessCluster


def setUpModule() -> None:
    global cluster
    cluster = unittest.enterModuleContext(restless_cluster())
    cluster.create_database(DATABASE)
    empty_database()


def empty_database() -> None:
    with connect(cluster.gateway) as server:
        create_database(server)


class Unpipelined(Connection):
    """Sends one command at a time. A pipeline waits only 2.5 s for a leader, which a busy machine may exceed."""

    def call_all(self, commands: Sequence[Sequence[Word]]) -> list[Reply]:
        return [Connection.call_all(self, [command])[0] for command in commands]


class Redirected(Connection):
    """Starts at the gateway's cluster port, and follows MOVED. Its own socket is for the ordinary port."""

    redirects = 0

    def __init__(self, address: Address) -> None:
        """Takes the address of the ordinary port."""
        super().__init__(address)
        self.hello: Sequence[Word] = ("HELLO", 2)
        self.node = Connection((address[0], redis_cluster_port()))

    def close(self) -> None:
        self.node.close()
        super().close()

    def switch_to(self, host: str) -> None:
        self.node.close()
        self.node = Connection((host, redis_cluster_port()))
        self.node.call(*self.hello)

    def follow(self, command: Sequence[Word]) -> Reply:
        words = [(word if isinstance(word, bytes) else str(word).encode()).upper() for word in command[:2]]
        if words[0] == b"HELLO":
            self.hello = command
            self.node.call(*command)
        if words[0] == b"HELLO" or {words[0], b" ".join(words)} & BROADCAST_COMMANDS:
            return super().call_all([command])[0]
        while (reply := self.node.call(*command)).kind == "-" and reply.text.startswith(b"MOVED "):
            Redirected.redirects += 1
            self.switch_to(reply.text.split()[2].decode().rpartition(":")[0])
        return reply

    def call_all(self, commands: Sequence[Sequence[Word]]) -> list[Reply]:
        """Starts again if a node restarts. A list of the comparison either only reads, or begins with FLUSHDB."""
        replies: list[Reply] = []

        def send_all() -> None:
            try:
                replies[:] = [self.follow(command) for command in commands]
            except ConnectionError:
                self.switch_to(self.address[0])
                raise

        until(send_all)
        return replies


@needs_redis
class Comparison(unittest.TestCase):
    """Each round sends one sequence of every table, or in the gate of a few."""

    def compare(self, connect_to_kv: Callable[[Address], Connection]) -> None:
        addresses = [self.enterContext(redis_server()), (cluster.gateway.host, redis_port())]
        served = {name: table for name, table in tables().items() if REDIS_7 in table.servers}
        rng = random.Random(f"{seed()} {self.id()}")

        def compare_round() -> None:
            for name in rng.sample(sorted(served), choose(GATE_ROUND_TABLES, len(served))):
                if first := next(differences(served[name], addresses, [rng.choice(KEPT_SEEDS)], connect_to_kv), None):
                    self.fail(f"{name}, {first}")

        cluster.repeat(compare_round, DATABASE)

    def test_no_reply_of_the_ordinary_port_differs(self) -> None:
        self.compare(choose(Unpipelined, Connection))

    def test_no_reply_of_the_cluster_port_differs(self) -> None:
        self.compare(Redirected)
        self.assertGreater(Redirected.redirects, 0)


def run_application(application: Application, port: int, connections: Connections) -> None:
    empty_database()
    assert_survives(application, url(cluster.gateway, port), connections, [cluster.changing(DATABASE)])


class OrdinaryClients(test_applications.WhileOtherNodesDie):
    """The changes are invisible to an application: each job runs exactly once."""

    def setUp(self) -> None:
        """Replaces the connection to the other suite's cluster."""

    def check(self, application: Application) -> None:
        run_application(application, redis_port(), "kept")


class ClusterClients(test_applications.ClusterClients):
    """Cluster clients follow the leaders, and lose no job."""

    def setUp(self) -> None:
        """Replaces the connection to the other suite's cluster."""

    def check(self, application: Application) -> None:
        run_application(application, redis_cluster_port(), "cluster")
