"""Tokens that rotate: loaded from a file or a callback, and cached.

Invariants: concurrent callers share one load; once a load has succeeded there is always a token, and a call waits for a
load only after a node has refused its token; no message shows a token.

Not here: tokens of a login (credentials).
"""

import asyncio
import inspect
import os
import re
import stat
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, TypeAlias

from .._arguments import invalid
from .._failure import Failure, Silence, silent
from .._waiting import Cell, Wait

TokenProvider: TypeAlias = Callable[[], str | Awaitable[str]]  # noqa: UP040 - public, like the aliases of data.py

MAX_AGE_SECONDS = 10.0
"""How long the result of a load is cached."""
LOAD_TIMEOUT_SECONDS = 10.0
REPLACEMENTS_MAX = 3
"""How many refused tokens in a row are replaced before the refusal is reported.

A provider may issue a new token on each call; if nodes refuse those too, more retries would only hide the reason.
"""
THREADS_MAX = 16
"""Python cannot interrupt a provider that hangs, so this bounds the threads that are left behind."""
TOKEN_BYTES_MAX = 64 << 10


class _LoadError(Exception):
    """Its text is the whole cause."""


@dataclass
class _Load:
    until: float
    is_after_refusal: bool
    pid: int = field(default_factory=os.getpid)
    error: Cell[str] = field(default_factory=Cell)
    """Set when the load has ended; empty if it succeeded."""


def _parse(text: object) -> str:
    if not isinstance(text, str):
        raise _LoadError(f"the token must be str, not {type(text).__name__}")
    if len(text) > TOKEN_BYTES_MAX:
        raise _LoadError("the token is larger than 64 KiB")
    token = text.removeprefix("\ufeff").strip()
    if not re.fullmatch("[!-~]+", token):
        raise _LoadError("the token is not one word of printable ASCII" if token else "the token is empty")
    return token


def _read(path: Path) -> str:
    try:
        # Opening a pipe may block a thread for ever.
        if not stat.S_ISREG(path.stat().st_mode):
            raise _LoadError("it is not a regular file")
        with path.open("rb") as file:
            return file.read(TOKEN_BYTES_MAX + 1).decode(errors="replace")
    except OSError as error:
        raise _LoadError(error.strerror) from None


class TokenSource:
    """Shared by all connections of a client, and by the children of a fork."""

    def __init__(self, name: str, provider: TokenProvider) -> None:
        self._name = name
        self._provider = provider
        self._token = ""
        self._stale_at = inf
        self._replacements = 0
        """Loads in a row that replaced a refused token, since a node last accepted one."""
        self._loading: _Load | None = None
        self._threads: list[threading.Thread] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._locks: dict[int, threading.Lock] = {}

    @staticmethod
    def of_file(given: str | os.PathLike[str]) -> TokenSource:
        """A later change of the working directory has no effect."""
        name: object = os.fspath(given) if isinstance(given, os.PathLike) else given
        if not (isinstance(name, str) and name):
            raise invalid("token_file", "must be a path that is not empty")
        is_token = name.lstrip().startswith(("eyJ", "kvkey-", "kvtoken-"))
        shown, path = "(its name looks like a token: pass a path)" if is_token else name, Path(name).absolute()
        return TokenSource(f"the token file {shown}", lambda: _read(path))

    @staticmethod
    def of_provider(provider: TokenProvider) -> TokenSource:
        if not callable(provider):
            raise invalid("token_provider", f"must be a function, not {type(provider).__name__}")
        return TokenSource("the token provider", provider)

    def note_loop(self) -> None:
        """An async provider runs in the caller's event loop, to which its HTTP session may be bound."""
        with suppress(RuntimeError):
            self._loop = asyncio.get_running_loop()

    async def await_first(self, wait: Wait, until: float, closed: Cell[Any]) -> Failure | None:
        """None once there is a token."""
        with self._lock():
            if self._token:
                return None
            load = self._join_load()
        error = await self._await(load, wait, until, closed)
        if error is None:
            return silent(Silence.TIMED_OUT, f"{self._name} has not returned a token yet")
        return Failure(error, "UNAUTHENTICATED") if error else None

    def current(self) -> str:
        """The cached token, without waiting. Starts a load if it is stale."""
        if monotonic() > self._stale_at:
            with self._lock():
                if monotonic() > self._stale_at:
                    self._join_load()
        return self._token

    def accepted(self) -> None:
        """Notes that a node has accepted a token."""
        self._replacements = 0

    async def refused(self, wait: Wait, until: float, closed: Cell[Any], token: str, refusal: Failure) -> Failure:
        """A silence if the request is to be sent again, or else the refusal and why there is no other token."""
        again = silent(Silence.LOST, f"{refusal.message}; retrying with a new token")
        with self._lock():
            if token != self._token:
                return again
            load = self._join_load(is_after_refusal=True)
        error = await self._await(load, wait, until, closed)
        if error is None:
            return silent(Silence.TIMED_OUT, f"{refusal.message}; {self._name} has not returned a token yet")
        if not (error or load.is_after_refusal):
            # A load that began before the refusal may have missed the new token.
            return await self.refused(wait, until, closed, token, refusal)
        if token == self._token:
            return replace(refusal, message=f"{refusal.message}; {error or f'{self._name} has no other token'}")
        return again if self._replacements <= REPLACEMENTS_MAX else refusal

    def _lock(self) -> threading.Lock:
        """One for each process, since a thread that a fork left behind may hold the parent's."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def _join_load(self, *, is_after_refusal: bool = False) -> _Load:
        """The running load, or a new one. The caller holds the lock."""
        load, now = self._loading, monotonic()
        if load is not None and load.pid == os.getpid() and now < load.until:
            return load
        load = self._loading = _Load(now + LOAD_TIMEOUT_SECONDS, is_after_refusal)
        self._stale_at = load.until
        self._threads = list(filter(threading.Thread.is_alive, self._threads))
        if len(self._threads) < THREADS_MAX:
            self._threads.append(threading.Thread(target=self._run, args=(load,), name="kv-token", daemon=True))
            self._threads[-1].start()
        return load

    async def _await(self, load: _Load, wait: Wait, until: float, closed: Cell[Any]) -> str | None:
        """The load's error, or None if the caller stops waiting first."""
        await wait(min(until, load.until), load.error, closed)
        if monotonic() >= load.until:
            self._finish(load, _LoadError(f"no response within {LOAD_TIMEOUT_SECONDS:g} s"))
        return load.error.value

    def _run(self, load: _Load) -> None:
        try:
            given = self._provider()
            self._finish(load, _parse(self._resolve(given) if inspect.isawaitable(given) else given))
        except BaseException as error:
            self._finish(load, error)

    def _resolve(self, given: Awaitable[str]) -> str:
        async def bounded() -> str:
            task = asyncio.ensure_future(given)
            try:
                if not (await asyncio.wait([task], timeout=LOAD_TIMEOUT_SECONDS))[0]:
                    raise _LoadError(f"no response within {LOAD_TIMEOUT_SECONDS:g} s")
                return task.result()
            finally:
                task.cancel()

        loop = self._loop
        if loop is None or not loop.is_running():
            return asyncio.run(bounded())
        # The loop may stop before the coroutine has ended.
        return asyncio.run_coroutine_threadsafe(bounded(), loop).result(2 * LOAD_TIMEOUT_SECONDS)

    def _finish(self, load: _Load, result: str | BaseException) -> None:
        with self._lock():
            previous, error = self._token, ""
            if not isinstance(result, str):
                cause = str(result) if isinstance(result, _LoadError) else f"{type(result).__name__}: {result}"
                error = f"cannot load the token from {self._name}: {cause}"
            if load is self._loading:
                self._token = result if isinstance(result, str) else previous
                is_replaced = load.is_after_refusal and self._token != previous
                self._replacements = self._replacements + 1 if is_replaced else 0
                self._loading, self._stale_at = None, monotonic() + MAX_AGE_SECONDS
            elif not error:
                error = f"cannot load the token from {self._name}: no response within {LOAD_TIMEOUT_SECONDS:g} s"
            load.error.set(error.replace(previous, "[token]") if previous else error)
