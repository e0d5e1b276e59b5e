"""A real etcd and its tools, as the source and the destination of a migration."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from etcd_api import Client
from nodes import ROOT, run
from ports import spare_port
from stores import ETCD_HOST, etcd_program
from tiers import HANG_SECONDS


def tools_environment() -> dict[str, str]:
    """Puts the current etcd, etcdctl and etcdutl first on the PATH."""
    programs = [Path(etcd_program(variable)) for variable in ("ETCD_SERVER", "ETCD_CTL", "ETCD_UTL")]
    return {"PATH": os.pathsep.join([*(str(program.parent) for program in programs), os.environ["PATH"]])}


@contextmanager
def etcd_member(data: Path, *flags: str) -> Iterator[Client]:
    """Runs one member on a new or restored data directory."""
    address = f"{ETCD_HOST}:{spare_port()}"
    command = [
        etcd_program(),
        f"--data-dir={data}",
        f"--listen-client-urls=http://{address}",
        f"--advertise-client-urls=http://{address}",
        f"--listen-peer-urls=http://{ETCD_HOST}:{spare_port()}",
        "--unsafe-no-fsync",
        "--log-level=fatal",
        *flags,
    ]
    with subprocess.Popen(command, env={}) as process, closing(Client(address)) as client:
        try:
            client.await_ready()
            yield client
        finally:
            process.kill()


def save_etcd(etcd: Client, file: Path) -> None:
    flags = [f"--endpoints={etcd.address}", f"--dial-timeout={HANG_SECONDS}s"]
    run("etcdctl", *flags, "snapshot", "save", file, env=tools_environment())


def save_keyspace(file: Path, *flags: str) -> None:
    """Saves the etcd keyspace that these flags of etcdctl select."""
    run(ROOT / "scripts/etcd-snapshot", file, f"--dial-timeout={HANG_SECONDS}s", *flags, env=tools_environment())


def restore_etcd(file: Path, data: Path, *flags: str) -> Path:
    run("etcdutl", "snapshot", "restore", file, f"--data-dir={data}", *flags, env=tools_environment())
    return data
