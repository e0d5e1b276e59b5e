"""Loopback ports for a cluster, reserved against other runs of these checks.

Node N listens on a base port plus N. There is no node 0, so a socket bound to the base port reserves the block.
"""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from ports import reserve, reserve_block

from version import COMMAND_SECONDS

# The nodes of an archived cluster have stored each other's addresses.
ARCHIVE_GRPC_BASE = 8600
ARCHIVE_HTTP_BASE = 8700

# An archived standby runs beside its primary, on ports that are higher by this number.
# A run reserves the standby's ports first, so that two runs cannot wait for each other.
STANDBY_OFFSET = 10


@dataclass(frozen=True)
class Ports:
    """The base port of each protocol, and a port that refuses connections."""

    grpc: int
    http: int
    redis: int
    redis_cluster: int
    etcd: int
    unused: int


@contextmanager
def reserved(*, for_archive: bool, is_standby: bool) -> Iterator[Ports]:
    with ExitStack() as reservations:
        base = reservations.enter_context(reserve_block()).getsockname()[1]
        grpc, http = base, base + 10
        if for_archive:
            offset = STANDBY_OFFSET if is_standby else 0
            grpc, http = ARCHIVE_GRPC_BASE + offset, ARCHIVE_HTTP_BASE + offset
            reservations.enter_context(await_archive_ports(grpc))
        yield Ports(grpc, http, redis=base + 20, redis_cluster=base + 30, etcd=base + 40, unused=base)


def await_archive_ports(base: int) -> socket.socket:
    deadline = time.monotonic() + COMMAND_SECONDS
    while not (reservation := reserve(base)):
        if time.monotonic() > deadline:
            raise RuntimeError(f"port {base} is still taken after {COMMAND_SECONDS} s")
        time.sleep(0.2)
    return reservation
