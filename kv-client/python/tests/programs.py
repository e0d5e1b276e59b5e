"""Programs that need a process to themselves, since they fork or count what it has: `programs.py NAME ENDPOINT`."""

import asyncio
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import kv_client as kv
from fakes import LIMITS, eventually, relax_pings


def in_child(work: Callable[[], object]) -> None:
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    child.join()
    assert child.exitcode == 0


def blocking(endpoint: str) -> None:
    def child() -> None:
        client.put("child", "")
        in_child(lambda: client.put("grandchild", ""))

    with kv.Client(endpoint, **LIMITS) as client:
        client.put("before", "")
        in_child(child)
        client.put("after", "")


def in_a_loop(endpoint: str) -> None:
    async def child() -> None:
        await client.put("child", "")
        in_child(lambda: asyncio.run(client.put("grandchild", "")))

    async def parent() -> None:
        async with client:
            await client.put("before", "")
            in_child(lambda: asyncio.run(child()))
            await client.put("after", "")

    client = kv.AsyncClient(endpoint, **LIMITS)
    asyncio.run(parent())


def under_load(endpoint: str) -> None:
    """Each write holds only if the one before it was applied, and was applied once."""

    def count(key: str) -> None:
        client.put(key, "0")
        number = 0
        while not enough.is_set():
            assert client.compare_and_set(kv.Condition(key, value=str(number)), str(number + 1))
            number += 1

    enough = threading.Event()
    with kv.Client(endpoint, **LIMITS) as client, ThreadPoolExecutor(4) as threads:
        counting = [threads.submit(count, key) for key in "abcd"]
        try:
            for _ in range(5):
                client.put("parent", "")
                if (pid := os.fork()) == 0:
                    os._exit(0 if client.put("child", "") else 1)
                assert os.waitpid(pid, 0)[1] == 0
        finally:
            enough.set()
        for counted in counting:
            counted.result()


def with_a_lock(endpoint: str) -> None:
    """The child leaves both `with`, and ends as programs do."""
    with kv.Client(endpoint, **LIMITS) as client, client.lock("a", ttl=600) as lock:
        if (pid := os.fork()) == 0:
            assert not lock.is_held
            assert len(client.claims("a")) == 1
            return
        assert os.waitpid(pid, 0)[1] == 0
        assert lock.is_held
        assert [claim.token for claim in client.claims("a")] == [lock.token]


def closing(endpoint: str) -> None:
    def sockets() -> int:
        return sum("socket:" in os.path.realpath(file) for file in Path("/proc/self/fd").iterdir())

    async def use() -> None:
        async with kv.AsyncClient(endpoint, **LIMITS) as client:
            await client.lease()

    before = sockets()
    with kv.Client(endpoint, **LIMITS) as client:
        lease = client.lease()
    assert lease.wait_lost()
    asyncio.run(use())
    assert threading.active_count() == 1
    eventually(lambda: sockets() == before)


if __name__ == "__main__":
    relax_pings()
    globals()[sys.argv[1]](sys.argv[2])
