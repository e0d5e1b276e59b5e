"""The sources and targets of transfers. Each can crash and start again, and kvctl reaches it through a relay."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from contents import Contents, Entry
from nodes import BINARIES, NET, Node, cluster_of, kvctl, plain_node, run, until
from ports import ETCD_PORTS, etcd_port, grpc_port, redis_port, spare_port
from relay import Relay
from tiers import HANG_SECONDS

HOST = f"{NET}.70"
ETCD_KEYSPACES = ("etcd-source", "etcd-target")
# PostgreSQL refuses to run as root.
UNPRIVILEGED_ID = 65_534


def wait_for(condition: Callable[[], object], description: str, poll_seconds: float = 0.01) -> None:
    """Unlike `until`, polls often, and does not retry a failed assertion."""
    deadline = time.monotonic() + 2 * HANG_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(poll_seconds)


def redis_client(host: str, port: int, database: int) -> redis.Redis:
    """A client that never repeats a command."""
    return redis.Redis(host, port, database, decode_responses=True, retry=Retry(NoBackoff(), 0), socket_timeout=None)


class Command:
    """A kvctl process, with its output in a file."""

    def __init__(self, target: Cluster, arguments: list[str], stdin: Path | None = None) -> None:
        """Starts kvctl."""
        self.arguments = arguments
        self.log = target.directory / f"kvctl-{time.monotonic_ns()}.out"
        command = [str(BINARIES / "kvctl"), f"--endpoints={target.relay.address}", *arguments]
        with self.log.open("wb") as log, (stdin or Path(os.devnull)).open("rb") as source:
            self.process = subprocess.Popen(command, env=target.node.env, stdin=source, stdout=log, stderr=log)
        target.commands = [one for one in target.commands if not one.has_ended()] + [self]

    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def wait(self) -> int:
        wait_for(self.has_ended, f"the end of kvctl {self.arguments}")
        return self.process.returncode

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Cluster:
    """One node, which advertises its relay."""

    def __init__(self, node: Node, relay: Relay, etcd_ports: dict[str, int], shards: int) -> None:
        """Takes a running node, and the shard count of its hash keyspaces."""
        self.shards = shards
        self.node, self.relay, self.etcd_ports = node, relay, etcd_ports
        self.directory = node.directory
        self.commands: list[Command] = []

    def control(self, *arguments: str | Path) -> str:
        return kvctl([self.node], *arguments)

    def start(self) -> None:
        self.node.start()
        self.node.await_probes()

    def restart(self) -> None:
        self.node.kill()
        self.start()

    def kill_commands(self) -> None:
        for command in self.commands:
            command.kill()

    def delete(self, keyspace: str) -> None:
        listed = json.loads(self.control("-o", "json", "keyspace", "list"))["keyspaces"]
        if any(one["name"] == keyspace for one in listed):
            self.control("keyspace", "delete", keyspace, "--yes")

    def recreate(self, keyspace: str, *options: str) -> None:
        self.delete(keyspace)
        until(lambda: self.control("keyspace", "create", keyspace, *options))

    def contents(self, keyspace: str) -> Contents:
        lines = self.control("-k", keyspace, "export", "-", "--format=jsonl").splitlines()
        return {row["key"]: Entry(row["value"], row.get("expires_ms")) for row in json.loads(f"[{','.join(lines)}]")}

    def redis(self, database: int) -> redis.Redis:
        return redis_client(self.node.host, redis_port(), database)


@contextmanager
def relayed_cluster() -> Iterator[Cluster]:
    etcd_ports = dict(zip(ETCD_KEYSPACES, map(etcd_port, ETCD_PORTS), strict=True))
    shards = 2
    with closing(Relay(HOST, grpc_port())) as relay:
        flags = ["--bootstrap", f"--default-shards={shards}", f"--advertise={relay.address}"]
        flags.append(f"--redis-listen={HOST}:{redis_port()}")
        flags.append("--etcd-listen=" + ",".join(f"{HOST}:{port}={name}" for name, port in etcd_ports.items()))
        with cluster_of(lambda directory: [plain_node(HOST, directory, flags, {})], "health") as (node,):
            yield Cluster(node, relay, etcd_ports, shards)


class Server:
    """A server of another project."""

    # The signal that ends it without a clean shutdown.
    crash_signal = signal.SIGKILL

    def __init__(self, cleanup: ExitStack) -> None:
        """Prepares the directory and the relay."""
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-")))
        self.port = spare_port()
        self.relay = cleanup.enter_context(closing(Relay(HOST, self.port)))
        self.process: subprocess.Popen[bytes] | None = None
        cleanup.callback(self.crash)

    def start(self) -> None:
        raise NotImplementedError

    def crash(self) -> None:
        if self.process:
            self.process.send_signal(self.crash_signal)
            self.process.wait()

    def restart(self) -> None:
        self.crash()
        self.start()


class Redis(Server):
    """A Redis that keeps its data in an append-only file, and keeps expired keys until they are read."""

    def __init__(self, cleanup: ExitStack) -> None:
        """Starts the server."""
        if not shutil.which("redis-server"):
            raise unittest.SkipTest("redis-server is not installed")
        super().__init__(cleanup)
        self.start()

    def client(self, database: int = 0) -> redis.Redis:
        return redis_client(HOST, self.port, database)

    def start(self) -> None:
        settings = {"bind": HOST, "port": self.port, "dir": self.directory, "save": "", "appendonly": "yes"}
        settings |= {"repl-diskless-sync-delay": 0, "enable-debug-command": "yes", "protected-mode": "no"}
        flags = [word for name, value in settings.items() for word in (f"--{name}", str(value))]
        self.process = subprocess.Popen(["redis-server", *flags], stdout=subprocess.DEVNULL)
        wait_for(self.is_ready, "Redis to start")
        self.client().execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)  # type: ignore[no-untyped-call]

    def is_ready(self) -> bool:
        with suppress(redis.ConnectionError):
            return self.client().dbsize() is not None
        return False


@cache
def postgres_programs() -> Path:
    """The directory of the `postgres` on the PATH, or else of Debian's newest."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), reverse=True)
    for server in [Path(shutil.which("postgres") or os.devnull), *debian]:
        directory = server.resolve().parent
        if (directory / "initdb").is_file() and (directory / "psql").is_file():
            return directory
    raise unittest.SkipTest("PostgreSQL: run scripts/install --postgresql, or put postgres on the PATH")


class Postgres(Server):
    """A PostgreSQL that trusts its clients."""

    # Unlike SIGKILL, it also ends the server's child processes.
    crash_signal = signal.SIGQUIT

    def __init__(self, cleanup: ExitStack) -> None:
        """Creates and starts the server."""
        self.programs = postgres_programs()
        super().__init__(cleanup)
        self.url = f"postgres://kv@{self.relay.address}/postgres?sslmode=disable"
        self.user = UNPRIVILEGED_ID if os.geteuid() == 0 else None
        os.chown(self.directory, self.user or -1, -1)
        assert self.spawn("initdb", "--username=kv", "--encoding=UTF8", "--locale=C", "--no-sync").wait() == 0
        with (self.directory / "data/pg_hba.conf").open("a") as rules:
            rules.write("host all all 127.0.0.0/8 trust\n")
        self.start()

    def spawn(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        command = [str(self.programs / program), "-D", "data", *arguments]
        with (self.directory / "log").open("ab") as log:
            return subprocess.Popen(command, cwd=self.directory, user=self.user, stdout=log, stderr=log)

    def start(self) -> None:
        self.process = self.spawn("postgres", "-h", HOST, "-p", str(self.port), "-k", "", "-c", "fsync=off")
        until(lambda: self.sql("SELECT 1"))

    def drop_tables(self) -> None:
        self.relay.reset()
        self.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")

    def sql(self, statements: str) -> str:
        """Runs statements without the relay, and returns their rows."""
        url = f"postgres://kv@{HOST}:{self.port}/postgres?sslmode=disable"
        return run(self.programs / "psql", url, "-XAtq", "--set=ON_ERROR_STOP=1", stdin=statements).strip()
