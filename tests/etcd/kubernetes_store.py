"""A secure cluster for Kubernetes, set up as in docs/etcd/README.md, and the faults that it must survive."""

import base64
import json
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodes import BINARIES, Json, Node, await_catalog, cluster, kvctl, run, until
from ports import grpc_port, spare_port
from tiers import HANG_SECONDS

KEYSPACE = "kubernetes"
# The name of the user and of its role, and the common name of the client certificate.
USER = "kube-apiserver"
GRANT = f"read,write:{KEYSPACE}"


@dataclass
class Stored:
    """The current version of a key."""

    value: bytes
    mod_revision: int
    lease: int


@dataclass
class Store:
    """The etcd keyspace. It is read with etcdctl, as the API server's user."""

    nodes: list[Node]
    directory: Path
    urls: str

    def tls_flags(self, ca: str, certificate: str, key: str) -> list[str]:
        """The client's files, under the names that a program has for their flags."""
        files = {ca: "ca.pem", certificate: "client.crt", key: "client.key"}
        return [f"--{flag}={self.directory / name}" for flag, name in files.items()]

    def get(self, *arguments: str) -> Json:
        flags = [f"--endpoints={self.urls}", *self.tls_flags("cacert", "cert", "key"), "--write-out=json"]
        timeouts = [f"--dial-timeout={HANG_SECONDS}s", f"--command-timeout={HANG_SECONDS}s"]
        return dict(json.loads(run("etcdctl", *flags, *timeouts, "get", *arguments)))

    def revision(self) -> int:
        return int(self.get("/")["header"]["revision"])

    def read(self, prefix: str) -> dict[str, Stored]:
        """The keys with the prefix, by the rest of their names."""
        found = {}
        for one in self.get("--prefix", prefix).get("kvs", []):
            name = base64.b64decode(one["key"]).decode().removeprefix(prefix)
            found[name] = Stored(base64.b64decode(one["value"]), one["mod_revision"], one.get("lease", 0))
        return found

    def control(self, *arguments: str | Path) -> str:
        return kvctl(self.nodes, f"--timeout={HANG_SECONDS}s", *arguments)

    def leader(self) -> Node:
        (shard,) = json.loads(self.control("-o", "json", "shard", "list", KEYSPACE))["shards"]
        listed = json.loads(self.control("-o", "json", "node", "list"))["nodes"]
        (address,) = [one["address"] for one in listed if one["node"] == shard["leader_node"]]
        return next(node for node in self.nodes if address == f"{node.host}:{grpc_port()}")

    def start(self, node: Node) -> None:
        node.start()
        node.await_probes()
        await_catalog(self.nodes)

    def back_up(self) -> None:
        self.control("backup", "create", self.directory / "backup", f"--only={KEYSPACE}")

    def restore(self) -> None:
        self.control("backup", "restore", self.directory / "backup", "--replace", "--yes")


def issue_client_certificate(directory: Path) -> None:
    def issue(name: str, common_name: str, *flags: str | Path) -> None:
        files = ["-keyout", f"{directory / name}.key", "-out", f"{directory / name}.crt"]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={common_name}", *files, *flags)

    issue("client-ca", "kv clients")
    extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=clientAuth"]
    issue("client", USER, "-CA", directory / "client-ca.crt", "-CAkey", directory / "client-ca.key", *extensions)


@contextmanager
def kubernetes_store() -> Iterator[Store]:
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kv-test-")))
        issue_client_certificate(directory)
        port = spare_port()
        client_ca = f"--tls-client-ca={directory / 'client-ca.crt'}"
        nodes = cleanup.enter_context(cluster(client_ca, shards=1, secure=True, etcd={KEYSPACE: port}))
        secret = nodes[0].env["KV_CLUSTER_SECRET_FILE"]
        (directory / "ca.pem").write_text(run(BINARIES / "kvctl", "cluster-secret", "--show", secret, "--certificate"))
        store = Store(nodes, directory, ",".join(f"https://{node.host}:{port}" for node in nodes))
        store.control("keyspace", "create", KEYSPACE, "--etcd")
        store.control("role", "create", USER, "--grant", GRANT)
        store.control("user", "create", USER, "--role", USER, "--no-password")
        await_catalog(nodes)
        until(store.revision)
        yield store
