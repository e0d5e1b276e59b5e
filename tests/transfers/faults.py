"""The faults that importers and the mirror share, and the points at which they happen.

A point is a byte of a transfer, not a time, so a fault hits the same phase on a slow and on a fast machine.
"""

import random
import signal
from collections.abc import Callable, Iterator
from functools import partial

from servers import Cluster, Command, Server

# The requests before the first write, or after the last, are about this long.
EDGE_BYTES = 2000

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGKILL)
# The return codes of a process that has handled one of them, or has died of it.
SIGNALLED = {code for number in SIGNALS for code in (128 + number, -number)}

# The command's connections are held while a fault runs.
Fault = Callable[[Command], object]


def reseeded[Step](rng: random.Random, steps: list[Step]) -> Iterator[Step]:
    """Gives each step its own seed. How many numbers a step draws depends on timing, and must not affect the next."""
    *seeds, final = (rng.random() for _ in range(len(steps) + 1))
    for step, seed in zip(steps, seeds, strict=True):
        rng.seed(seed)
        yield step
    rng.seed(final)


def draw_point(rng: random.Random, total_bytes: int) -> int:
    """Prefers the two ends of a transfer, which have most of its steps and few of its bytes."""
    edge, middle = rng.random() * min(EDGE_BYTES, total_bytes / 2), rng.random() * total_bytes
    return int(rng.choice([edge, middle, middle, total_bytes - edge]))


def send(number: signal.Signals, cluster: Cluster, command: Command) -> None:
    """The requests that are held never arrive. Otherwise they would hide a hint that skips them."""
    command.process.send_signal(number)
    command.wait()
    cluster.relay.reset()


def while_suspended(change: Callable[[], object], command: Command) -> None:
    """Holding is not enough for a slow change: kvctl replaces a silent connection, and may then finish."""
    command.process.send_signal(signal.SIGSTOP)
    change()
    command.process.send_signal(signal.SIGCONT)


def common_faults(cluster: Cluster, server: Server | None) -> dict[str, Fault]:
    faults: dict[str, Fault] = {number.name: partial(send, number, cluster) for number in SIGNALS}
    faults["cut the connections to the node"] = lambda _: cluster.relay.reset()
    faults["restart the node"] = lambda _: cluster.restart()
    if server:
        faults["cut the connections to the server"] = lambda _: server.relay.reset()
        faults["restart the server"] = lambda _: server.restart()
    return faults
