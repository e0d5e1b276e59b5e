"""The background thread for lease renewals, watches, route fetches and fan-out requests.

It starts on first use and has its own event loop, so leases are renewed even while the application's loop is busy.
Under gevent all greenlets share one real thread, in which asyncio allows one running loop, so all clients share it.
"""

import asyncio
import contextvars
import os
import selectors
import threading
from collections.abc import Coroutine
from concurrent import futures
from functools import cache
from math import inf
from typing import Any

from . import _gevent
from ._failure import CLOSED
from ._waiting import Cell, Wait
from .errors import Outcome

ERRANDS_SECONDS = 1.0
"""How long closing waits for errands. What they give back ends by itself otherwise."""


class Job[T]:
    """A coroutine that runs in the background."""

    def __init__(self, future: futures.Future[T]) -> None:
        self.future = future
        ended: Cell[bool] = Cell()
        self.ended = ended
        future.add_done_callback(lambda _: ended.set(True))

    def cancel(self) -> None:
        self.future.cancel()

    def has_failed(self) -> bool:
        return self.future.done() and (self.future.cancelled() or self.future.exception() is not None)

    async def result(self, wait: Wait, outcome: Outcome = Outcome.NOT_APPLIED) -> T:
        """The outcome is what is told if the client was closed before it ended."""
        await wait(inf, self.ended)
        if self.future.cancelled():
            raise CLOSED.error(outcome)
        return self.future.result()


class Background:
    """See the module."""

    def __init__(self) -> None:
        # The collector may drop a watch, and so cancel a job, at any point of any thread.
        self._lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        """None if the loop is shared."""
        self._is_stopped = False
        self._jobs: dict[futures.Future[Any], bool] = {}

    def spawn[T](self, work: Coroutine[Any, Any, T], *, is_errand: bool = False) -> Job[T]:
        """An errand gives something back that others wait for: closing lets it finish."""
        with self._lock:
            if self._is_stopped:
                work.close()
                future: futures.Future[T] = futures.Future()
                future.cancel()
                return Job(future)
            if self._loop is None:
                self._loop = self._start()
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
            self._jobs[future] = is_errand
        future.add_done_callback(self._jobs.pop)
        return Job(future)

    def _start(self) -> asyncio.AbstractEventLoop:
        if _gevent.is_active():
            return _shared_loop(os.getpid())
        loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=_serve, args=(loop,), name="kv-background", daemon=True)
        self._thread.start()
        return loop

    def spawn_detached[T](self, work: Coroutine[Any, Any, T]) -> Job[T]:
        """Spawns work that outlives the call, and so must not join the caller's trace."""
        return contextvars.Context().run(self.spawn, work)

    def finish_errands(self) -> None:
        futures.wait([job for job, is_errand in self._jobs.copy().items() if is_errand], ERRANDS_SECONDS)

    def stop(self) -> None:
        with self._lock:
            if self._loop and self._thread and not self._is_stopped:
                self._loop.call_soon_threadsafe(self._loop.stop)
            self._is_stopped = True
        if self._thread:
            self._thread.join()
        else:
            for job in self._jobs.copy():
                job.cancel()

    def disown(self) -> None:
        """In the child of a fork, where the thread is gone and its tasks never end: that is nothing to report."""
        self._lock, self._is_stopped = threading.RLock(), True
        if self._loop:
            self._loop.set_exception_handler(lambda _loop, _context: None)


async def first_of(*works: Coroutine[Any, Any, object]) -> None:
    """Runs coroutines until one returns or raises, then cancels the others and waits for them."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


@cache
def _shared_loop(pid: int) -> asyncio.AbstractEventLoop:
    """The loop of all clients of a process under gevent. It lasts as long as the process."""

    # Defined here, because gevent has replaced the base class.
    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            ready = super().select(timeout)
            # Greenlets survive a fork. In the child, this one would run the parent's tasks and consume its wake-ups.
            if os.getpid() != pid:
                threading.Event().wait()
            return ready

    loop = asyncio.SelectorEventLoop(Selector())
    # Unlike a thread's start, this does not switch to a greenlet that could create a second loop.
    _gevent.spawn(loop.run_forever)
    return loop


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    while tasks := asyncio.all_tasks(loop):
        for task in tasks:
            task.cancel()
        loop.run_until_complete(asyncio.wait(tasks))
    # Tasks that have just ended tell their jobs in the next round.
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
