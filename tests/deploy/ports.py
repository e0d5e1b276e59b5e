"""The ports of this process's servers.

A process reserves a block of ports by listening on the block's first port until it exits, so suites can run side by
side. The blocks lie above the ports of the Rust tests, and below the kernel's range for outgoing connections.

Nodes differ by their loopback addresses, so all nodes of a process use the same four ports.
"""

import atexit
import itertools
import os
import socket
from contextlib import suppress

BLOCK_PORTS = 50
BLOCKS = range(30_000, 32_700, BLOCK_PORTS)


def reserve_block() -> int:
    """Returns the first port of the block."""
    # Starting at different blocks avoids the servers that a killed run may have left behind.
    start = os.getpid() % len(BLOCKS)
    for first in itertools.chain(BLOCKS[start:], BLOCKS[:start]):
        with suppress(OSError):
            atexit.register(socket.create_server(("127.0.0.1", first)).close)
            return first
    raise OSError(f"all {len(BLOCKS)} blocks of ports from {BLOCKS.start} are reserved")


FIRST_PORT = reserve_block()
GRPC_PORT, HTTP_PORT, REDIS_PORT, REDIS_CLUSTER_PORT = range(FIRST_PORT + 1, FIRST_PORT + 5)
SPARE_PORTS = itertools.cycle(range(REDIS_CLUSTER_PORT + 1, FIRST_PORT + BLOCK_PORTS))


def spare_port() -> int:
    """A port for a server that lives as long as one test. It is given out again after all others of the block."""
    return next(SPARE_PORTS)
