"""The wait primitive that lets one implementation serve both threads and asyncio.

Requests are coroutines that only ever wait for a `Cell` to be set, up to a deadline. With `ASYNCIO`, they suspend
normally. With `BLOCKING`, a wait blocks the thread instead, so `run` completes the coroutine in the caller's thread,
where KeyboardInterrupt unwinds it like a cancellation. Deadlines use `time.monotonic`.
"""

import asyncio
import threading
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from math import ceil, inf
from time import monotonic
from typing import Any, Protocol, cast
from weakref import WeakKeyDictionary

type Waker = threading.Lock | asyncio.Future[None]

TICK = 0.01
SHARED_FROM, SHARED_BELOW = 0.5, 5.0
"""Waits of such a length, as that for an answer is, share one timer for each tick: timers are dear, and few run out."""
_DUE: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[int, set[asyncio.Future[None]]]] = WeakKeyDictionary()


class Cell[T]:
    """Set once, by any thread.

    It needs no lock: who waits leaves a waker and then looks at the value; who sets does both the other way round.
    """

    __slots__ = ("value", "wakers")

    def __init__(self) -> None:
        self.value: T | None = None
        self.wakers: set[Waker] = set()

    def set(self, value: T) -> None:
        if self.value is None:
            self.value = value
            wake(self.wakers.copy())


def wake(wakers: Iterable[Waker]) -> None:
    """Each loop is woken once for all of its tasks, since that costs a system call."""
    loops: dict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]] = {}
    for waker in wakers:
        if isinstance(waker, asyncio.Future):
            loops.setdefault(waker.get_loop(), []).append(waker)
        else:
            # Another cell may have woken it.
            with suppress(RuntimeError):
                waker.release()
    for loop, futures in loops.items():
        # The loop may be closed by now.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(_resolve, *futures)


def _resolve(*futures: asyncio.Future[None]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)


class Wait(Protocol):
    """Waits until one of the cells is set, or the moment has come."""

    async def __call__(self, until: float, /, *cells: Cell[Any]) -> None: ...


async def _block(until: float, /, *cells: Cell[Any]) -> None:
    waker = threading.Lock()
    waker.acquire()
    try:
        for cell in cells:
            cell.wakers.add(waker)
            if cell.value is not None:
                return
        waker.acquire(timeout=min(max(until - monotonic(), 0), threading.TIMEOUT_MAX))
    finally:
        for cell in cells:
            cell.wakers.discard(waker)


def _due_at(loop: asyncio.AbstractEventLoop, until: float) -> set[asyncio.Future[None]]:
    """Those who are woken at the first tick from that moment on."""
    ticks, tick = _DUE.get(loop) or _DUE.setdefault(loop, {}), ceil(until / TICK)
    if tick not in ticks:
        ticks[tick] = set()
        loop.call_later(tick * TICK - monotonic(), lambda: _resolve(*ticks.pop(tick)))
    return ticks[tick]


async def _suspend(until: float, /, *cells: Cell[Any]) -> None:
    loop = asyncio.get_running_loop()
    waker: asyncio.Future[None] = loop.create_future()
    left = until - monotonic()
    is_shared = SHARED_FROM <= left < SHARED_BELOW
    timer = None if is_shared or left == inf else loop.call_later(left, _resolve, waker)
    due = _due_at(loop, until) if is_shared else set()
    due.add(waker)
    try:
        for cell in cells:
            cell.wakers.add(waker)
            if cell.value is not None:
                return
        await waker
    finally:
        due.discard(waker)
        if timer is not None:
            timer.cancel()
        for cell in cells:
            cell.wakers.discard(waker)


BLOCKING: Wait = _block
ASYNCIO: Wait = _suspend


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that waits by `BLOCKING` alone."""
    try:
        work.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    finally:
        work.close()
    raise AssertionError("a blocking request was suspended")
