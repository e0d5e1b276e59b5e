"""The ports of this process's servers.

A process reserves a block of ports by binding the block's first port, so suites can run side by side. The blocks lie
above the ports of the Rust tests, and below the kernel's range for outgoing connections.

Nodes differ by their loopback addresses, so all nodes of a process use the same ports.
"""

import atexit
import itertools
import os
import socket
from collections.abc import Iterator
from functools import cache

BLOCK_PORTS = 50
BLOCKS = range(30_000, 32_700, BLOCK_PORTS)

# The etcd ports that the files of deploy/ and the manual name.
ETCD_PORTS = (2379, 2381)


def reserve(port: int) -> socket.socket | None:
    """A socket that is bound to the port without listening, or None if the port is taken."""
    reservation = socket.socket()
    try:
        reservation.bind(("127.0.0.1", port))
    except OSError:
        reservation.close()
        return None
    return reservation


def is_taken(port: int) -> bool:
    """Whether a server could not listen on the port."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return True
    return False


def reserve_block() -> socket.socket:
    """The reservation of the first port of a free block."""
    # Starting at different blocks avoids the servers that a killed run may have left on other loopback addresses.
    start = os.getpid() % len(BLOCKS)
    for first in itertools.chain(BLOCKS[start:], BLOCKS[:start]):
        if reservation := reserve(first):
            if not any(is_taken(port) for port in range(first + 1, first + BLOCK_PORTS)):
                return reservation
            reservation.close()
    raise OSError(f"all {len(BLOCKS)} blocks of ports from {BLOCKS.start} are in use")


@cache
def first_port() -> int:
    """The first port of this process's block. The first call reserves the block until the process exits."""
    reservation = reserve_block()
    atexit.register(reservation.close)
    return int(reservation.getsockname()[1])


def grpc_port() -> int:
    return first_port() + 1


def http_port() -> int:
    return first_port() + 2


def redis_port() -> int:
    return first_port() + 3


def redis_cluster_port() -> int:
    return first_port() + 4


def etcd_port(default: int) -> int:
    """This process's replacement for one of ETCD_PORTS."""
    return first_port() + 5 + ETCD_PORTS.index(default)


@cache
def spare_ports() -> Iterator[int]:
    return itertools.cycle(range(etcd_port(ETCD_PORTS[-1]) + 1, first_port() + BLOCK_PORTS))


def spare_port() -> int:
    """A port for a server that runs during one test. It is reused after all other spare ports of the block."""
    return next(spare_ports())


def base_ports() -> dict[int, tuple[str, int]]:
    """The default base ports of scripts/cluster, each with its variable and its replacement in this process's block."""
    return {
        7000: ("KV_BASE_PORT", first_port() + 10),
        7100: ("KV_BASE_HTTP_PORT", first_port() + 20),
        7200: ("KV_BASE_REDIS_PORT", first_port() + 30),
        7300: ("KV_BASE_REDIS_CLUSTER_PORT", first_port() + 40),
    }


def base_port_variables() -> dict[str, str]:
    """The variables that make scripts/cluster use this process's block."""
    return {variable: str(port) for variable, port in base_ports().values()}
