"""The empty stores that scenarios run on: a real etcd, or an etcd keyspace of a kv cluster."""

import os
import re
import ssl
import subprocess
import tempfile
import unittest
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

import grpc

from etcd_api import Client
from nodes import BINARIES, NET, Node, await_catalog, cluster, get, kvctl, run, until
from ports import http_port, spare_port
from tiers import HANG_SECONDS

ETCD_VERSION = "3.7.5"
ETCD_HOST = f"{NET}.60"
PROGRESS_INTERVAL = "1s"
NEEDS_ETCD = "it needs a current etcd, which the gate does not build"
PASSWORD = "correct-horse-battery"
# The users of a secure store, with their permissions by prefix. Each has a role of its own name.
USERS = {
    "root": {"": "read,write"},
    "writer": {"a": "read,write", "b": "read"},
    "reader": {"": "read"},
    "blind": {"a": "write"},
    "nobody": {},
    "temporary": {"": "read,write"},
}


@dataclass
class Store:
    """One sequence of revisions, with a client for each of its endpoints. In a secure store, they act as `root`."""

    clients: list[Client]
    restart_servers: Callable[[], None]
    # Empty for a real etcd.
    nodes: Sequence[Node] = ()
    # Only a secure cluster of kv has TLS.
    ca_file: Path | None = None

    @cached_property
    def tls(self) -> ssl.SSLContext | None:
        return ssl.create_default_context(cafile=self.ca_file) if self.ca_file else None

    def urls(self) -> list[str]:
        return [f"{'https' if self.ca_file else 'http'}://{client.address}" for client in self.clients]

    def log_in(self) -> None:
        token = self.clients[0].call("Authenticate", name="root", password=PASSWORD).token
        self.clients = [client.with_token(token) for client in self.clients]

    def manage(self, *, kv: str, etcd: str, password: str = "") -> None:
        """Changes users or roles with the arguments for kvctl or for etcdctl."""
        if self.nodes:
            kvctl_with_password(self.nodes, password, *kv.split())
            await_catalog(self.nodes)
        else:
            etcdctl(self.clients[0].address, *etcd.split(), stdin=password)

    def set_password(self, user: str, password: str) -> None:
        self.manage(kv=f"user update {user} --password", etcd=f"user passwd {user} --interactive=0", password=password)

    def await_ready(self) -> None:
        for client in self.clients:
            client.await_ready()


def etcd_program(variable: str = "ETCD_SERVER") -> str:
    """The server, or with ETCD_CTL and ETCD_UTL its tools."""
    program = os.environ.get(variable, "")
    if not Path(program).is_file():
        raise unittest.SkipTest(f"{variable} does not name a program of etcd {ETCD_VERSION}")
    version = run(program, "--version" if variable == "ETCD_SERVER" else "version")
    assert ETCD_VERSION in version.split(), f"{program} is not etcd {ETCD_VERSION}"
    return program


def etcdctl(address: str, *arguments: str, stdin: str = "") -> None:
    timeouts = [f"--{kind}-timeout={HANG_SECONDS}s" for kind in ("dial", "command")]
    flags = [f"--endpoints={address}", f"--user=root:{PASSWORD}", *timeouts]
    run(etcd_program("ETCD_CTL"), *flags, *arguments, env={}, stdin=stdin)


def add_etcd_users(address: str) -> None:
    for user, grants in USERS.items():
        etcdctl(address, "role", "add", user)
        for prefix, verbs in grants.items():
            etcdctl(address, "role", "grant-permission", user, verbs.replace(",", ""), prefix, "--prefix")
        etcdctl(address, "user", "add", f"{user}:{PASSWORD}")
        etcdctl(address, "user", "grant-role", user, user)
    etcdctl(address, "auth", "enable")


@contextmanager
def real_etcd(secure: bool = False) -> Iterator[Store]:
    """Runs one member with the default limits."""
    address = f"{ETCD_HOST}:{spare_port()}"
    with tempfile.TemporaryDirectory(prefix="kv-test-") as directory, closing(Client(address)) as client:
        command = [
            etcd_program(),
            f"--data-dir={directory}/data",
            f"--listen-client-urls=http://{address}",
            f"--advertise-client-urls=http://{address}",
            f"--listen-peer-urls=http://{ETCD_HOST}:{spare_port()}",
            f"--watch-progress-notify-interval={PROGRESS_INTERVAL}",
            "--bcrypt-cost=4",
            "--auth-token-ttl=3600",
            "--unsafe-no-fsync",
            "--log-level=panic",
        ]
        process = subprocess.Popen(command, env={})

        def restart() -> None:
            nonlocal process
            process.terminate()
            process.wait(HANG_SECONDS)
            process = subprocess.Popen(command, env={})

        try:
            client.await_ready()
            store = Store([client], restart)
            if secure:
                add_etcd_users(address)
                store.log_in()
            yield store
        finally:
            process.kill()
            process.wait()


def shard_indexes(node: Node, kind: str) -> dict[str, int]:
    metrics = get(f"http://{node.host}:{http_port()}/metrics")
    return {shard: int(index) for shard, index in re.findall(rf"(?m)^kv_shard_{kind}_index(\S+) (\d+)", metrics)}


def restart_without_replay(nodes: Sequence[Node]) -> None:
    """Leaves past events only on disk. A clean stop flushes the data, so no log replay refills the change buffer."""
    applied = [shard_indexes(node, "applied") for node in nodes]
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start()
    for node, before in zip(nodes, applied, strict=True):
        node.await_probes()
        durable = shard_indexes(node, "durable")
        assert before and all(durable[shard] >= index for shard, index in before.items()), (before, durable)


def kvctl_with_password(nodes: Sequence[Node], password: str, *arguments: str) -> None:
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(password.encode())
        variables = {"KV_PASSWORD_FILE": file.name} if password else {}
        kvctl([replace(node, env=node.env | variables) for node in nodes], f"--timeout={HANG_SECONDS}s", *arguments)


def add_kv_users(nodes: Sequence[Node], keyspaces: Sequence[str]) -> None:
    for user, grants in USERS.items():
        flags = [f"--grant={grants[prefix]}:{name}:{prefix}".rstrip(":") for prefix in grants for name in keyspaces]
        kvctl(nodes, "role", "create", user, *flags)
        kvctl_with_password(nodes, PASSWORD, "user", "create", user, f"--role={user}")


def write_ca(node: Node) -> Path:
    file, secret = node.directory / "ca.pem", node.env["KV_CLUSTER_SECRET_FILE"]
    file.write_text(run(BINARIES / "kvctl", "cluster-secret", "--show", secret, "--certificate"))
    return file


@contextmanager
def kv_stores(names: Iterable[str], size: int, replicas: int = 0, secure: bool = False) -> Iterator[dict[str, Store]]:
    """Runs a cluster with an etcd keyspace of each name. By default, every node has a replica."""
    ports = {name: spare_port() for name in names}
    flag = f"--etcd-progress-interval={PROGRESS_INTERVAL}"
    with (
        cluster(flag, size=size, shards=1, secure=secure, etcd=ports, balancing=False) as nodes,
        ExitStack() as cleanup,
    ):
        ca_file = write_ca(nodes[0]) if secure else None
        tls = grpc.ssl_channel_credentials(ca_file.read_bytes()) if ca_file else None
        stores = {}
        for name, port in ports.items():
            kvctl(nodes, "keyspace", "create", name, "--etcd", f"--replicas={replicas or size}", "--no-wait")
            clients = [cleanup.enter_context(closing(Client(f"{node.host}:{port}", tls))) for node in nodes]
            stores[name] = Store(clients, partial(restart_without_replay, nodes), nodes, ca_file)
        if secure:
            add_kv_users(nodes, list(ports))
        await_catalog(nodes)
        for store in stores.values():
            if secure:
                until(store.log_in)
            store.await_ready()
        yield stores
