"""Patroni manages two PostgreSQL servers through the JSON gateway of a secure cluster, as in docs/etcd/README.md."""

import json
import os
import signal
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodes import BINARIES, NET, Json, Node, await_catalog, cluster, cluster_of, get, kvctl, plain_node, run, until
from ports import grpc_port, spare_port
from stores import PASSWORD, kvctl_with_password, write_ca
from tiers import HANG_SECONDS, long_tier

# The name of the keyspace, the role and the user.
NAME = "patroni"
SCOPE = "orders"
HOST = f"{NET}.70"
STANDBY_HOST = f"{NET}.71"
# Patroni's default.
TTL_SECONDS = 30
# PostgreSQL refuses to run as root. Unlike another user, a user namespace can read the programs in root's home.
UNPRIVILEGED = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []


def program(variable: str) -> Path:
    path = Path(os.environ.get(variable, ""))
    if not path.is_file():
        raise unittest.SkipTest(f"{variable} does not name a program")
    return path


def create_store(nodes: list[Node]) -> None:
    kvctl(nodes, f"--timeout={HANG_SECONDS}s", "keyspace", "create", NAME, "--etcd")
    kvctl(nodes, "role", "create", NAME, f"--grant=read,write:{NAME}:/service/{SCOPE}/")
    kvctl_with_password(nodes, PASSWORD, "user", "create", NAME, f"--role={NAME}")
    await_catalog(nodes)


def switch_over(primary: list[Node], standby: list[Node]) -> None:
    kvctl(standby, f"--timeout={HANG_SECONDS}s", "replicate", "switchover", *source_flags(primary))


def source_flags(primary: list[Node]) -> list[str]:
    secret = primary[0].env["KV_CLUSTER_SECRET_FILE"]
    return [f"--from={primary[0].host}:{grpc_port()}", f"--from-cluster-secret={secret}", f"--only={NAME}"]


class Member:
    """One Patroni with its PostgreSQL."""

    def __init__(self, name: str, directory: Path, etcd3: Json) -> None:
        """Writes the configuration."""
        self.name = name
        self.data = directory / name
        self.config = directory / f"{name}.yaml"
        self.log = directory / f"{name}.log"
        self.api = f"{HOST}:{spare_port()}"
        self.address = f"{HOST}:{spare_port()}"
        self.env = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        self.process: subprocess.Popen[bytes] | None = None
        shared = {"ttl": TTL_SECONDS, "loop_wait": 2, "synchronous_mode": True, "postgresql": {"use_pg_rewind": True}}
        config = {
            "scope": SCOPE,
            "name": name,
            "etcd3": etcd3,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": shared, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "data_dir": str(self.data),
                "bin_dir": str(program("PSQL").parent),
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": [f"host {database} all 127.0.0.0/8 trust" for database in ("all", "replication")],
                "parameters": {"unix_socket_directories": str(directory), "shared_buffers": "16MB"},
                "basebackup": {"checkpoint": "fast"},
            },
        }
        self.config.write_text(json.dumps(config))

    def start(self) -> None:
        with self.log.open("ab") as log:
            command = [*UNPRIVILEGED, str(program("PATRONI")), str(self.config)]
            self.process = subprocess.Popen(command, env=self.env, stdout=log, stderr=log, start_new_session=True)

    def kill(self) -> None:
        """Patroni cannot release its lock, and PostgreSQL ends without a checkpoint."""
        if self.process:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.process = None
            pid_file = self.data / "postmaster.pid"

            def has_ended() -> None:
                assert not pid_file.exists()

            with suppress(FileNotFoundError, ProcessLookupError):
                os.kill(int(pid_file.read_text().split()[0]), signal.SIGQUIT)
                until(has_ended)

    def sql(self, statement: str) -> str:
        url = f"postgresql://postgres@{self.address}/postgres?connect_timeout={HANG_SECONDS}"
        return run(program("PSQL"), "--no-align", "--tuples-only", f"--command={statement}", url, env=self.env).strip()

    def patronictl(self, *arguments: str) -> str:
        return run(program("PATRONI").with_name("patronictl"), f"--config-file={self.config}", *arguments, env=self.env)


@long_tier("it needs Patroni, and waits several times for a lease of 30 seconds")
class Patroni(unittest.TestCase):
    """Three nodes with TLS, and a user with a password who may use only Patroni's prefix."""

    # The number of committed rows.
    rows = 0

    def start_store(self) -> Json:
        """Returns the section `etcd3` of Patroni's configuration."""
        port = spare_port()
        self.nodes = self.enterContext(cluster(shards=1, secure=True, etcd={NAME: port}, balancing=False))
        create_store(self.nodes)
        return {
            "hosts": [f"{node.host}:{port}" for node in self.nodes],
            "protocol": "https",
            "cacert": str(write_ca(self.nodes[0])),
            "username": NAME,
            "password": PASSWORD,
        }

    def start_standby(self, etcd3: Json) -> list[Node]:
        """Starts a cluster with its own CA and users, and adds it to Patroni's configuration."""
        address = f"{STANDBY_HOST}:{spare_port()}"

        def make(directory: Path) -> list[Node]:
            secret = directory / "secret"
            run(BINARIES / "kvctl", "cluster-secret", "--out", secret)
            flags = ["--bootstrap", f"--join={STANDBY_HOST}:{grpc_port()}", f"--etcd-listen={address}={NAME}"]
            return [plain_node(STANDBY_HOST, directory, flags, {"KV_CLUSTER_SECRET_FILE": str(secret)})]

        nodes = self.enterContext(cluster_of(make, "health"))
        # Patroni's user gets another id than in the primary cluster.
        kvctl(nodes, "user", "create", "other", "--no-password")
        create_store(nodes)
        etcd3["hosts"].append(address)
        # With discovery, a request may keep retrying the old cluster's members after another thread has found the new.
        etcd3["use_proxies"] = True
        with Path(etcd3["cacert"]).open("a") as bundle:
            bundle.write(write_ca(nodes[0]).read_text())
        return nodes

    def replicate(self, primary: list[Node], standby: list[Node]) -> None:
        command = [str(BINARIES / "kvctl"), f"--endpoints={standby[0].host}:{grpc_port()}", "replicate", "run"]
        process = subprocess.Popen([*command, *source_flags(primary)], env=standby[0].env, stderr=subprocess.DEVNULL)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        until(lambda: self.assertIn("following", kvctl(standby, "replicate", "status")))

    def leader(self) -> Node:
        (shard,) = json.loads(kvctl(self.nodes, "-o", "json", "shard", "list", NAME))["shards"]
        listed = json.loads(kvctl(self.nodes, "-o", "json", "node", "list"))["nodes"]
        (address,) = [one["address"] for one in listed if one["node"] == shard["leader_node"]]
        return next(node for node in self.nodes if address == f"{node.host}:{grpc_port()}")

    @contextmanager
    def killed(self, node: Node) -> Iterator[None]:
        node.kill()
        yield
        node.start()
        node.await_probes()
        await_catalog(self.nodes)

    def commit_row(self, primary: Member) -> None:
        primary.sql(f"INSERT INTO orders VALUES ({self.rows})")
        self.rows += 1

    def assert_all_rows(self, member: Member) -> None:
        self.assertEqual(member.sql("SELECT id FROM orders ORDER BY id").split(), list(map(str, range(self.rows))))

    def await_roles(self, primary: Member, replica: Member, timeline: int) -> None:
        """Each promotion begins a timeline, so an unexpected failover fails this too."""

        def check() -> None:
            get(f"http://{primary.api}/primary")
            get(f"http://{replica.api}/sync")
            listed = json.loads(primary.patronictl("list", "--format=json"))
            self.assertCountEqual(
                [(one["Member"], one["Role"], one["State"], one.get("TL")) for one in listed],
                [(primary.name, "Leader", "running", timeline), (replica.name, "Sync Standby", "streaming", timeline)],
            )

        until(check)

    def assert_stays_primary(self, primary: Member) -> None:
        """Writes until Patroni has renewed its lease for longer than the TTL."""
        end = time.time() + TTL_SECONDS
        while json.loads(get(f"http://{primary.api}/primary"))["dcs_last_seen"] <= end:
            self.commit_row(primary)
            time.sleep(0.5)

    def fail_over(self, primary: Member, replica: Member, timeline: int) -> None:
        self.commit_row(primary)
        primary.kill()
        until(lambda: self.assertEqual(replica.sql("SELECT pg_is_in_recovery()"), "f"))
        self.assert_all_rows(replica)
        self.commit_row(replica)
        primary.start()
        self.await_roles(replica, primary, timeline)
        until(lambda: self.assert_all_rows(primary))

    def start_members(self, first: Member, second: Member) -> None:
        first.start()
        until(lambda: get(f"http://{first.api}/primary"))
        second.start()
        self.await_roles(first, second, timeline=1)
        first.sql("CREATE TABLE orders (id integer PRIMARY KEY)")

    def kill_nodes_and_members(self, first: Member, second: Member) -> None:
        # Patroni chooses its node at random, so only killing each of them makes it move to another.
        leader = self.leader()
        for node in [leader, *(node for node in self.nodes if node is not leader)]:
            with self.killed(node):
                self.assert_stays_primary(first)
        self.await_roles(first, second, timeline=1)

        self.fail_over(first, second, timeline=2)
        with self.killed(self.leader()):
            self.fail_over(second, first, timeline=3)

        first.patronictl("switchover", f"--leader={first.name}", f"--candidate={second.name}", "--force")
        self.await_roles(second, first, timeline=4)
        self.commit_row(second)
        until(lambda: self.assert_all_rows(first))

    def run_scenario(self, etcd3: Json, scenario: Callable[[Member, Member], None]) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="kv-test-")))
        members = [Member(name, directory, etcd3) for name in ("first", "second")]
        for member in members:
            self.addCleanup(member.kill)

        try:
            self.start_members(*members)
            scenario(*members)
        except (AssertionError, OSError) as error:
            for log in directory.glob("*.log"):
                error.add_note(f"{log.name}:\n{log.read_text()[-6000:]}")
            raise

    def test_only_the_loss_of_the_primary_causes_a_failover_and_no_row_is_lost(self) -> None:
        self.run_scenario(self.start_store(), self.kill_nodes_and_members)

    def test_exactly_one_primary_remains_through_a_switchover_to_a_standby_cluster_and_back(self) -> None:
        etcd3 = self.start_store()
        standby = self.start_standby(etcd3)
        self.replicate(self.nodes, standby)

        def scenario(first: Member, second: Member) -> None:
            # The replica reaches the standby first, and would promote itself if the leader key were free.
            assert first.process
            first.process.send_signal(signal.SIGSTOP)
            switch_over(self.nodes, standby)
            later = time.time() + 3
            until(lambda: self.assertGreater(json.loads(get(f"http://{second.api}/patroni"))["dcs_last_seen"], later))
            first.process.send_signal(signal.SIGCONT)
            self.assertEqual(second.sql("SELECT pg_is_in_recovery()"), "t")
            self.assert_stays_primary(first)
            self.await_roles(first, second, timeline=1)

            self.replicate(standby, self.nodes)
            switch_over(standby, self.nodes)
            self.assert_stays_primary(first)
            self.await_roles(first, second, timeline=1)
            # The copied lease still ends when its holder dies.
            self.fail_over(first, second, timeline=2)

        self.run_scenario(etcd3, scenario)
