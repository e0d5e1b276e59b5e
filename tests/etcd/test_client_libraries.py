"""Unmodified etcd client libraries use three nodes, with TLS and a password. The programs are in `clients`."""

import os
import shutil
import subprocess
import unittest
from contextlib import closing, suppress
from pathlib import Path

from etcd_api import ALL_KEYS, StatusError
from nodes import ROOT, Node, await_catalog, kvctl, run
from relay import Relay
from stores import PASSWORD, kv_stores
from tiers import HANG_SECONDS, long_tier

CLIENTS = Path(__file__).with_name("clients")
USER = "temporary"
CHECKS = ["keys", "txn", "watch", "lease", "lock", "election", "password"]


def program(name: str) -> str:
    found = shutil.which(name)
    if not found:
        raise unittest.SkipTest(f"{name} is not installed")
    return found


def variable(name: str) -> str:
    if name not in os.environ:
        raise unittest.SkipTest(f"{name} is not set: scripts/proof installs the client and sets it")
    return os.environ[name]


@long_tier("it installs and builds the clients of four languages")
class Libraries(unittest.TestCase):
    """Each test has a cluster of its own."""

    def setUp(self) -> None:
        self.store = self.enterContext(kv_stores(["etcd"], size=3, secure=True))["etcd"]
        self.directory = self.store.nodes[0].directory
        self.arguments = [",".join(self.store.urls()), str(self.store.ca_file), USER, PASSWORD]

    def run_python(self, name: str) -> None:
        output = run(program(variable("ETCD_PYTHON")), "-B", CLIENTS / name, *self.arguments, env={})
        self.assertIn("Ran 7 tests", output)

    def leader(self) -> Node:
        statuses = [client.call("Status") for client in self.store.clients]
        return self.store.nodes[[one.header.member_id for one in statuses].index(statuses[0].leader)]

    def test_python_etcd3(self) -> None:
        self.run_python("with_etcd3.py")

    def test_python_etcd3_with_an_api_key_as_its_password(self) -> None:
        """The package logs in only once, so it needs a token that does not expire."""
        self.arguments[-1] = kvctl(self.store.nodes, "api-key", "create", USER).strip()
        await_catalog(self.store.nodes)
        self.run_python("with_etcd3.py")

    def test_python_etcd3gw(self) -> None:
        self.run_python("with_etcd3gw.py")

    def test_node_etcd3(self) -> None:
        """It needs host names: grpc-js sends an IP address as the TLS server name, which Node.js 26 refuses."""
        addresses = [client.address.split(":") for client in self.store.clients]
        relays = [closing(Relay(host, int(port), listen_host="localhost")) for host, port in addresses]
        self.arguments[0] = ",".join(f"https://{self.enterContext(relay).address}" for relay in relays)
        env = {"NODE_PATH": variable("NODE_PATH")}
        self.assertEqual(run(program("node"), CLIENTS / "with_etcd3.js", *self.arguments, env=env).split(), CHECKS)

    def test_java_jetcd(self) -> None:
        program("mvn")
        run(ROOT / "scripts/lib/build-java", CLIENTS / "java", self.directory)
        java = [program("java"), "-XX:TieredStopAtLevel=1", "-cp", f"{self.directory}:{self.directory}/jars/*"]
        self.assertEqual(run(*java, "WithJetcd", *self.arguments, env={}).split(), CHECKS)

    def test_go_recipes_keep_their_invariants_through_leader_kills_and_new_logins(self) -> None:
        built, log = self.directory / "recipes", self.directory / "recipes.log"
        build = [program("go"), "-C", str(CLIENTS / "go"), "build", "-trimpath", "-buildvcs=false"]
        run(*build, "-o", built, env={**os.environ, "GOWORK": "off"})
        errors, pipe = self.enterContext(log.open("w")), subprocess.PIPE
        process = subprocess.Popen([built, *self.arguments], env={}, stdin=pipe, stdout=pipe, stderr=errors, text=True)
        self.enterContext(process)
        self.addCleanup(process.kill)

        def await_progress() -> None:
            assert process.stdin and process.stdout
            with suppress(BrokenPipeError):
                os.write(process.stdin.fileno(), b"\n")
            self.assertEqual(process.stdout.readline(), "progressed\n", log.read_text()[-6000:])

        await_progress()
        for _ in range(3):
            leader = self.leader()
            leader.kill()
            await_progress()
            leader.start()
            leader.await_probes()
            self.store.await_ready()

            # Setting the password again ends all logins, as their expiry would.
            client = self.store.clients[0]
            old = client.with_token(client.call("Authenticate", name=USER, password=PASSWORD).token)
            self.store.set_password(USER, PASSWORD)
            self.assertRaisesRegex(StatusError, "invalid auth token", old.call, "Range", key=b"a")
            await_progress()
        totals = process.communicate(timeout=HANG_SECONDS)[0]
        self.assertEqual(process.returncode, 0, log.read_text()[-6000:])
        print(totals, end="", flush=True)
        left = [kv.key for kv in self.store.clients[0].call("Range", **ALL_KEYS).kvs if kv.lease]
        self.assertEqual(left, [], "keys of locks or elections remain")
