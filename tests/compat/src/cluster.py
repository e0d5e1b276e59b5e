"""A local cluster, either new or started on the data directories of an archive.

Invariant: no process or file of the cluster outlives this program, however the program ends.
"""

import json
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from answers import shorten
from port_blocks import Ports, reserved
from version import HANG_SECONDS, IS_LONG_TIER, ROOT, Version

NODES = (1, 2, 3)

# In the gate, a leader that waits a second for a busy CPU keeps its leadership, and kvctl times out only on a hang.
GATE_SETTINGS = {"KV_ELECTION_TIMEOUT_MIN": "1500ms", "KV_ELECTION_TIMEOUT_MAX": "2s"}
GATE_KVCTL = f'kvctl() {{ command kvctl --timeout {HANG_SECONDS}s "$@"; }}'

# The placeholder for the cluster's directory in an archive.
HOME = "@HOME@"

# Files that are valid only on this machine or while the nodes run, and are not archived.
LEFT_OUT = ("node?/log", "node?/pid", ".lock", "node?/data/data/LOG*")


@dataclass(frozen=True)
class Cluster:
    """A cluster of scripts/cluster in its own directory."""

    version: Version
    home: Path
    ports: Ports
    backup_folder: Path

    def endpoints(self) -> list[str]:
        return [f"127.0.0.1:{self.ports.grpc + node}" for node in NODES]

    def variables(self) -> dict[str, str]:
        secret = self.home / "secret"
        variables = {
            "KV_HOME": str(self.home),
            "KV_BINARIES": str(self.version.binaries),
            "KV_BASE_PORT": str(self.ports.grpc),
            "KV_BASE_HTTP_PORT": str(self.ports.http),
            "KV_BASE_REDIS_PORT": str(self.ports.redis),
            "KV_BASE_REDIS_CLUSTER_PORT": str(self.ports.redis_cluster),
            "KV_BASE_ETCD_PORT": str(self.ports.etcd),
            "KV_ENDPOINTS": ",".join(self.endpoints()),
            # The default depends on the number of CPU cores.
            "KV_DEFAULT_SHARDS": "1",
            "KV_BACKUP_FOLDER": str(self.backup_folder),
            # Where kvctl keeps logins.
            "XDG_CONFIG_HOME": str(self.home.parent),
            "XDG_STATE_HOME": str(self.home.parent),
            # For the commands of scenarios.
            "SCRATCH": str(self.home.parent),
            "UNUSED_ENDPOINT": f"127.0.0.1:{self.ports.unused}",
        }
        if secret.exists():
            variables["KV_CLUSTER_SECRET_FILE"] = str(secret)
        return variables if IS_LONG_TIER else variables | GATE_SETTINGS

    def run(self, line: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
        if not IS_LONG_TIER and "--timeout" not in line:
            line = f"{GATE_KVCTL}\n{line}"
        return self.version.run(line, self.variables(), text=text)

    @contextmanager
    def background(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Runs kvctl with these arguments, and kills it at the end of the block."""
        command = [str(self.version.binaries / "kvctl"), *arguments]
        with subprocess.Popen(command, env=self.version.environment(self.variables())) as process:
            try:
                yield process
            finally:
                process.kill()

    def connect(self, node: int) -> AbstractContextManager[HTTPConnection]:
        """A connection to the node's HTTP port. Its timeout exceeds that of any request."""
        return closing(HTTPConnection("127.0.0.1", self.ports.http + node, timeout=2 * HANG_SECONDS))

    def must(self, line: str, text: str | None = None) -> str:
        """Runs a shell command that must succeed, and returns its output."""
        done = self.run(line, text)
        if done.returncode != 0:
            raise RuntimeError(f"`{line}` ended with {done.returncode}: {done.stderr.strip()}")
        return done.stdout

    def json(self, line: str, text: str | None = None) -> dict[str, Any]:
        """Runs kvctl with these arguments, and returns its JSON output."""
        answer: dict[str, Any] = json.loads(self.must(f"kvctl -o json {line}", text), object_hook=shorten)
        return answer

    def pack(self, archive: Path) -> None:
        """Archives the directory of the stopped cluster."""
        (self.home / ".kv-cluster").write_text("")
        self.replace_in_arguments(str(self.home), HOME)
        files = (file.relative_to(self.home) for file in self.home.rglob("*") if file.is_file())
        kept = (file for file in files if not any(file.match(pattern) for pattern in LEFT_OUT))
        with tarfile.open(archive, "w:xz", preset=9) as tar:
            # Sorting puts the same file of each node side by side, so that their common content is compressed once.
            for file in sorted(kept, key=lambda file: (file.parts[1:], file)):
                tar.add(self.home / file, str(file), filter=anonymous)

    def unpack(self, archive: Path) -> None:
        with tarfile.open(archive) as tar:
            tar.extractall(self.home)
        self.replace_in_arguments(HOME, str(self.home))

    def replace_in_arguments(self, old: str, new: str) -> None:
        for arguments in self.home.glob("node*/arguments"):
            arguments.write_text(arguments.read_text().replace(old, new))


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Removes the owner and the group from an archive member."""
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


@contextmanager
def running(
    version: Version,
    archive: Path | None = None,
    *,
    secure: bool = False,
    for_archive: bool = False,
    is_standby: bool = False,
    backup_folder: Path | None = None,
) -> Iterator[Cluster]:
    """Three running nodes, new or on the data of an archive. A new cluster that will be packed needs `for_archive`.

    With `is_standby`, an archived cluster gets other ports, so that it can run beside its primary.
    """
    for end in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(end, lambda *_: sys.exit(1))
    with reserved(for_archive=for_archive or archive is not None, is_standby=is_standby) as ports:
        directory = Path(tempfile.mkdtemp(prefix="kv-compat-"))
        cluster = Cluster(version, directory / "home", ports, backup_folder or directory / "scheduled")
        # The cleanup process waits for its input to close, which happens when this program ends. It has its own
        # session, so that it survives this program.
        wiper = subprocess.Popen(
            ["bash", "-c", 'read -r; scripts/cluster wipe && rm -r -- "${KV_HOME%/*}"'],
            env=version.environment(cluster.variables()),
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        try:
            if archive:
                cluster.unpack(archive)
            cluster.must("scripts/cluster up --closed" if secure else "scripts/cluster up")
            yield cluster
        finally:
            _, errors = wiper.communicate()
            if wiper.returncode != 0:
                raise RuntimeError(f"nodes may still run on data in {directory}: {errors.strip()}")
