"""A cluster that serves the Redis ports, a TCP load balancer in front of it, and node outages."""

import json
import re
import select
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from nodes import NET, Node, await_catalog, cluster, get, kvctl, until
from ports import grpc_port, http_port, redis_port
from support.wire import Address, Connection, Reply

OK = Reply("+", b"OK")
# A node is down while this context is active.
Outage = AbstractContextManager[object]


def control(nodes: Sequence[Node], *arguments: str | Path) -> str:
    """Runs kvctl with a timeout that is long enough for a busy machine."""
    return kvctl(nodes, "--timeout=60s", *arguments)


@contextmanager
def redis_cluster(
    *arguments: str,
    size: int = 3,
    shards: int = 3,
    databases: Sequence[int] = (0,),
    secure: bool = False,
    program: str = "kv-node",
    variables: Mapping[str, str] | None = None,
) -> Iterator[list[Node]]:
    """Runs nodes that serve both Redis ports. Leaders stay where a test puts them.

    Each of `databases` is created with `shards` shards. Any other database gets one shard on its first use.
    """
    with cluster(
        *arguments,
        size=size,
        shards=shards,
        secure=secure,
        redis=True,
        balancing=False,
        program=program,
        variables=variables,
    ) as nodes:
        for number in databases:
            control(nodes, "keyspace", "create", f"redis{number}", f"--shards={shards}")
        await_catalog(nodes)
        yield nodes


def url(node: Node, port: int | None = None) -> str:
    return f"redis://{node.host}:{port or redis_port()}/0"


def connect(node: Node) -> closing[Connection]:
    return closing(Connection((node.host, redis_port())))


def info(server: Connection, *sections: str) -> dict[str, str]:
    """Returns the fields of INFO."""
    lines = server.call("INFO", *sections).text.decode().splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def metric(node: Node, name: str) -> float:
    """Returns the value of a metric without labels."""
    return float(re.findall(rf"(?m)^{name} (.*)", get(f"http://{node.host}:{http_port()}/metrics"))[0])


def logged_bytes(node: Node) -> float:
    """Returns the bytes that the node has written to its Raft log since it started."""
    return metric(node, "kv_log_batch_bytes_sum")


def reset_database(server: Connection) -> None:
    """Creates the selected database if it is missing, and deletes its keys."""
    replies = [server.call("SET", "first", "use"), server.call("FLUSHDB")]
    assert replies == [OK, OK], replies


def until_written(server: Connection, write: Callable[[], object]) -> None:
    """Retries a write on new connections, because one that got LOADING or READONLY accepts no write."""

    def attempt() -> None:
        try:
            write()
        except AssertionError, ConnectionError:
            server.reconnect()
            raise

    until(attempt)


def create_database(server: Connection) -> None:
    """Creates the selected database. Retries, because its first elections may outlast a command's timeout."""
    until_written(server, lambda: reset_database(server))


def shards(nodes: Sequence[Node], *keyspace: str) -> list[dict[str, Any]]:
    return list(json.loads(control(nodes, "-o", "json", "shard", "list", *keyspace))["shards"])


def node_id(nodes: Sequence[Node], node: Node) -> int:
    listed = json.loads(control(nodes, "-o", "json", "node", "list"))["nodes"]
    (number,) = (one["node"] for one in listed if one["address"] == f"{node.host}:{grpc_port()}")
    return int(number)


def move_replicas_off(nodes: Sequence[Node], node: Node) -> None:
    """Moves a node's replicas of database 0 to other nodes."""
    source, numbers = node_id(nodes, node), {node_id(nodes, other) for other in nodes}

    def move() -> None:
        for shard in shards(nodes, "redis0"):
            holders = {replica["node"] for replica in shard["replicas"]}
            if source in holders:
                target = min(numbers - holders, default=source)
                control(nodes, "shard", "move", str(shard["shard"]), f"--from={source}", f"--to={target}")
        assert all(replica["node"] != source for shard in shards(nodes, "redis0") for replica in shard["replicas"])

    until(move)


def transfer_leaders(nodes: Sequence[Node], leader: Node) -> None:
    """Transfers the leadership of all shards that the Redis ports need to one node."""
    number = node_id(nodes, leader)

    def transfer() -> None:
        for shard in shards(nodes):
            if shard["keyspace"] != "default" and shard["leader_node"] != number:
                holders = [replica["node"] for replica in shard["replicas"]]
                # Nodes join in any order, so with more than three, any of them may lack the catalog.
                if number not in holders:
                    control(nodes, "shard", "move", str(shard["shard"]), f"--from={holders[-1]}", f"--to={number}")
                control(nodes, "shard", "transfer-leader", str(shard["shard"]), f"--to={number}")
        assert {shard["leader_node"] for shard in shards(nodes, "redis0")} == {number}

    until(transfer)


@contextmanager
def killed(
    nodes: Sequence[Node], victim: Node, await_trigger: Callable[[Node], None] = lambda _: None
) -> Iterator[None]:
    """Makes the victim the leader and kills it. After the block, restarts it and waits until it is ready."""
    transfer_leaders(nodes, victim)
    await_trigger(victim)
    assert victim.process and victim.process.poll() is None, f"{victim.host} exited before it was killed"
    victim.kill()
    try:
        yield
    finally:
        victim.start()
        victim.await_probes()


def outages_of(nodes: Sequence[Node], victims: Sequence[Node]) -> list[Outage]:
    return [killed(nodes, victim) for victim in victims]


class Balancer(socketserver.ThreadingTCPServer):
    """Sends new connections to one server until that server refuses them, and then to the next."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, servers: Sequence[Address]) -> None:
        """Listens on a free port."""
        super().__init__((f"{NET}.59", 0), socketserver.BaseRequestHandler)
        self.servers = servers
        self.current = 0
        self.used: set[Address] = set()
        self.url = f"redis://{NET}.59:{self.server_address[1]}/0"

    def connect_to_live_server(self) -> socket.socket:
        first = self.current
        for step in range(len(self.servers)):
            at = (first + step) % len(self.servers)
            with suppress(ConnectionError):
                server = socket.create_connection(self.servers[at])
                self.current = at
                self.used.add(self.servers[at])
                return server
        raise ConnectionError("all servers refuse connections")

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], _: object) -> None:
        """Forwards bytes in both directions until either side closes its connection."""
        assert isinstance(request, socket.socket)
        with suppress(OSError), self.connect_to_live_server() as server:
            other = {request: server, server: request}
            for side in other:
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                for side in select.select(list(other), [], [])[0]:
                    if not (received := side.recv(1 << 16)):
                        return
                    other[side].sendall(received)


@contextmanager
def balancer(servers: Sequence[Address]) -> Iterator[Balancer]:
    with Balancer(servers) as running:
        threading.Thread(target=running.serve_forever, args=[0.05]).start()
        try:
            yield running
        finally:
            running.shutdown()
