"""Runs SeaweedFS and Vault on loopback, with the settings of docs/applications.md and without usage reports."""

import json
import re
import shutil
import subprocess
import unittest
import urllib.request
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

from nodes import NET, ROOT, Json, Node, until
from ports import etcd_port, redis_cluster_port, redis_port, spare_port
from tiers import HANG_SECONDS

HOST = f"{NET}.80"
ETCD_PORT = 2379


def documented(start: str, nodes: Sequence[Node]) -> str:
    """The manual's code block that begins with this text, with the addresses of these nodes."""
    page = (ROOT / "docs/applications.md").read_text()
    blocks: list[str] = re.findall(r"^```\w+\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    (block,) = [block for block in blocks if block.startswith(start)]
    ports = {"72": redis_port(), "73": redis_cluster_port(), "74": etcd_port(ETCD_PORT)}
    return re.sub(r"127\.0\.0\.1:(\d\d)0(\d)", lambda at: f"{nodes[int(at[2]) - 1].host}:{ports[at[1]]}", block)


def http(method: str, url: str, body: bytes | None = None, headers: Mapping[str, str] | None = None) -> bytes:
    """The body of a successful response. Any failure is an OSError."""
    request = urllib.request.Request(url, body, dict(headers or {}), method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=HANG_SECONDS) as response:
        return bytes(response.read())


class Server:
    """One process of another project. It runs in the nodes' directory, so a failed test keeps its log."""

    def __init__(self, cleanup: ExitStack, log: Path, command: Sequence[str]) -> None:
        """Starts the process."""
        program = shutil.which(command[0])
        if not program:
            raise unittest.SkipTest(f"{command[0]} is not on the PATH")
        self.command = [program, *command[1:]]
        self.log = log
        self.env = {"HOME": str(log.parent)}
        self.process = self.spawn()
        cleanup.callback(self.stop)

    def spawn(self) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return subprocess.Popen(self.command, cwd=self.log.parent, env=self.env, stdout=log, stderr=log)

    def stop(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(HANG_SECONDS)
        finally:
            self.process.kill()

    def restart(self) -> None:
        self.stop()
        self.process = self.spawn()


class Application(Protocol):
    """A program that stores named items. A failed call raises OSError."""

    def write(self, name: str, content: str) -> None: ...

    def read(self, name: str) -> str: ...

    def names(self) -> set[str]: ...

    def restart(self) -> None:
        """Drops the program's caches. It may serve only some time later."""


class SeaweedFs:
    """A filer, whose metadata is in kv, and a master with a volume server for the files' contents."""

    def __init__(self, cleanup: ExitStack, nodes: Sequence[Node], store: str) -> None:
        """Starts the servers with this section of filer.toml."""
        directory = nodes[0].directory
        (directory / "filer.toml").write_text(documented(f"[{store}]", nodes))
        (directory / "volumes").mkdir()
        master, master_grpc, port = spare_port(), spare_port(), spare_port()
        storage = ["weed", "server", f"-ip={HOST}", "-dir=volumes", "-master.telemetry=false"]
        storage += ["-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.preStopSeconds=0"]
        storage += [f"-master.port={master}", f"-master.port.grpc={master_grpc}"]
        storage += [f"-volume.port={spare_port()}", f"-volume.port.grpc={spare_port()}"]
        Server(cleanup, directory / "weed-server.log", storage)
        filer = ["weed", "filer", f"-ip={HOST}", f"-master={HOST}:{master}.{master_grpc}", "-localSocket=filer.sock"]
        filer += [f"-port={port}", f"-port.grpc={spare_port()}"]
        self.filer = Server(cleanup, directory / "weed-filer.log", filer)
        self.url = f"http://{HOST}:{port}/files/"

    def write(self, name: str, content: str) -> None:
        http("PUT", self.url + name, content.encode(), {"Content-Type": "application/octet-stream"})

    def read(self, name: str) -> str:
        return http("GET", self.url + name).decode()

    def names(self) -> set[str]:
        listing = json.loads(http("GET", f"{self.url}?limit=100000", headers={"Accept": "application/json"}))
        return {entry["FullPath"].rpartition("/")[2] for entry in listing["Entries"]}

    def restart(self) -> None:
        self.filer.restart()


class Vault:
    """One Vault server with a key-value secrets engine."""

    def __init__(self, cleanup: ExitStack, nodes: Sequence[Node]) -> None:
        """Starts and initialises the server."""
        directory, address = nodes[0].directory, f"{HOST}:{spare_port()}"
        peers = f"{HOST}:{spare_port()}"
        settings = [
            documented('storage "etcd"', nodes),
            f'listener "tcp" {{ address = "{address}", cluster_address = "{peers}", tls_disable = true }}',
            f'api_addr = "http://{address}"',
            f'cluster_addr = "https://{peers}"',
            "disable_mlock = true",
            "reporting { disable_product_usage_reporting = true, license { enabled = false } }",
        ]
        (directory / "vault.hcl").write_text("\n".join(settings))
        self.url, self.token = f"http://{address}/v1/", ""
        self.server = Server(cleanup, directory / "vault.log", ["vault", "server", "-config=vault.hcl"])
        until(lambda: self.call("GET", "sys/init"))
        created = self.call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        (self.key,), self.token = created["keys"], created["root_token"]
        self.unseal()
        self.call("POST", "sys/mounts/secret", {"type": "kv", "options": {"version": "2"}})

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        encoded = None if body is None else json.dumps(body).encode()
        response: Json = json.loads(http(method, self.url + path, encoded, {"X-Vault-Token": self.token}) or "{}")
        return response

    def unseal(self) -> None:
        until(lambda: self.call("PUT", "sys/unseal", {"key": self.key}))
        until(lambda: self.call("GET", "sys/health"))

    def write(self, name: str, content: str) -> None:
        self.call("POST", f"secret/data/{name}", {"data": {"content": content}})

    def read(self, name: str) -> str:
        return str(self.call("GET", f"secret/data/{name}")["data"]["data"]["content"])

    def names(self) -> set[str]:
        return set(self.call("LIST", "secret/metadata/")["data"]["keys"])

    def restart(self) -> None:
        self.server.restart()
        self.unseal()
