"""Support for processes in which gevent has replaced threads with greenlets.

gRPC's blocking calls would stop all greenlets, so they must run in gevent's pool of real threads.

Not here: the event loop that clients share under gevent (background).
"""

import sys
from collections.abc import Callable
from functools import cache

from grpc.experimental.gevent import init_gevent

POOL_THREADS_SPARE = 10
"""gevent's default size of its pool, which also resolves the application's host names."""
POOL_THREADS_PER_CHANNEL = 2
"""One polls the channel's streams, and one a unary call."""


def is_active() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def spawn(work: Callable[[], None]) -> None:
    sys.modules["gevent"].spawn(work)


def prepare_grpc(channels: int) -> None:
    """Must precede the creation of each channel. `channels` includes the new one."""
    _init_grpc()
    pool = sys.modules["gevent"].get_hub().threadpool
    pool.maxsize = max(pool.maxsize, POOL_THREADS_SPARE + POOL_THREADS_PER_CHANNEL * channels)


@cache
def _init_grpc() -> None:
    init_gevent()
