"""The lifecycle of a client: creates its state (`Core`), recreates it in a forked child, and closes it.

Invariant: a child never uses its parent's connections, sessions or locks.

Not here: preparing gRPC for a fork (wire).
"""

import atexit
import os
import threading
import weakref
from collections.abc import Iterable

from . import _arguments as arguments
from ._connection.credentials import Credentials
from ._core import Core
from ._failure import CLOSED
from ._options import Options, Pems, Tls, endpoints
from ._route_cache import RouteCache
from ._scope import Scope
from ._waiting import ASYNCIO, Wait
from .data import Seconds
from .hooks import Hook

KEYSPACES_KEPT_MAX = 1024
"""Whose routes are found again by their name."""

_CORES: set[Core] = set()
"""Those that are not closed. A child keeps its parent's here for good: to free them would run their clean-up."""


class Handle:
    """Shared by a client and all that it gave out. Once nothing holds it, the client is closed."""

    def __init__(self, options: Options, credentials: Credentials, cluster: str, wait: Wait) -> None:
        self.is_closed = False
        self._wait = wait
        self._credentials = credentials
        self._lives: dict[int, tuple[Core, dict[str, Scope]]] = {}
        self.core = Core(options, credentials, cluster)

    def scope(self, keyspace: str) -> Scope:
        if self.is_closed:
            raise CLOSED.error()
        if self._credentials.source is not None and self._wait is ASYNCIO:
            self._credentials.source.note_loop()
        core, scopes = self._lives.get(os.getpid()) or self._begin()
        scope = scopes.get(keyspace)
        if scope is None:
            if len(scopes) >= KEYSPACES_KEPT_MAX:
                scopes.clear()
            scope = scopes.setdefault(keyspace, Scope(core, RouteCache(core, keyspace), self._wait))
        return scope

    def _begin(self) -> tuple[Core, dict[str, Scope]]:
        """At the first use in each process. It takes no lock, since a thread that the fork left behind may hold it."""
        new = Core(self.core.options, self._credentials, self.core.cluster)
        new.seen = self.core.seen
        life = self._lives.setdefault(new.pid, (new, {}))
        if life[0] is new:
            self.core = new
            _CORES.add(new)
            weakref.finalize(self, _close_dropped, new).atexit = False
        return life

    def close(self) -> None:
        self.is_closed = True
        _close(self.core)


def make(
    addresses: str | Iterable[str],
    times: tuple[Seconds, Seconds, Seconds],
    tls: Tls | None,
    credentials: Credentials,
    cluster_id: str | None,
    hooks: Iterable[Hook],
    wait: Wait,
    *,
    compression: bool,
) -> Handle:
    names = ("timeout", "attempt_timeout", "connect_timeout")
    request, attempt, connect = (
        arguments.seconds(time, name, arguments.TIMEOUT_MAX) for time, name in zip(times, names, strict=True)
    )
    checked = tuple(arguments.typed(hook, Hook, "hooks") for hook in arguments.several(hooks, "hooks"))
    arguments.typed(compression, bool, "compression")
    pems = None if tls is None else Pems.of(tls)
    options = Options(endpoints(addresses), request, attempt, connect, pems, checked, compression)
    return Handle(options, credentials, "" if cluster_id is None else arguments.text(cluster_id, "cluster_id"), wait)


def _close(core: Core) -> None:
    if not core.is_inherited():
        core.close()
        _CORES.discard(core)


def _close_dropped(core: Core) -> None:
    # The collector may run in any thread, also in one that closing waits for.
    if not core.closed.value:
        threading.Thread(target=_close, args=(core,), name="kv-close", daemon=True).start()


@atexit.register
def _close_all() -> None:
    for core in _CORES.copy():
        _close(core)


def _disown_all() -> None:
    for core in _CORES:
        # Nobody is woken: those who waited are threads of the parent.
        core.closed.value = True
        core.background.disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
