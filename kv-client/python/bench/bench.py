"""bench kv|kv-blocking|etcd ENDPOINTS put|get CALLERS SECONDS: callers in a closed loop on one client object."""

import argparse
import asyncio
import json
import random
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from kv_client import AsyncClient, Client

KEYS = [b"bench:%d" % number for number in range(1000)]
VALUE = b"v" * 100
WARM_UP_SECONDS = 1.0
LOADERS = 50


class Tally:
    """What began after the warm-up."""

    def __init__(self, seconds: float) -> None:
        self.begin = time.perf_counter() + WARM_UP_SECONDS
        self.end = self.begin + seconds
        self.latencies: list[float] = []
        self.errors: list[float] = []

    def note(self, began: float, among: list[float]) -> None:
        if began >= self.begin:
            among.append(time.perf_counter() - began)

    def line(self) -> str:
        seconds, ordered = time.perf_counter() - self.begin, sorted(self.latencies) or [0.0]
        p50, p99 = (round(ordered[int(len(ordered) * part)] * 1000, 3) for part in (0.5, 0.99))
        per_second = round(len(self.latencies) / seconds, 1)
        return json.dumps({"per_second": per_second, "p50_ms": p50, "p99_ms": p99, "errors": len(self.errors)})


async def in_tasks(
    put: Callable[[bytes, bytes], Awaitable[object]],
    get: Callable[[bytes], Awaitable[object]],
    load: argparse.Namespace,
) -> str:
    if load.op == "get":
        for first in range(0, len(KEYS), LOADERS):
            await asyncio.gather(*(put(key, VALUE) for key in KEYS[first : first + LOADERS]))
    tally = Tally(load.seconds)

    async def caller() -> None:
        while (began := time.perf_counter()) < tally.end:
            key = random.choice(KEYS)
            try:
                await (get(key) if load.op == "get" else put(key, VALUE))
                tally.note(began, tally.latencies)
            except Exception:
                tally.note(began, tally.errors)

    await asyncio.gather(*(caller() for _ in range(load.callers)))
    return tally.line()


def in_threads(load: argparse.Namespace) -> str:
    with Client(load.endpoints) as client:
        if load.op == "get":
            with ThreadPoolExecutor(LOADERS) as loaders:
                list(loaders.map(client.put, KEYS, [VALUE] * len(KEYS)))
        tally = Tally(load.seconds)

        def caller(_number: int) -> None:
            while (began := time.perf_counter()) < tally.end:
                key = random.choice(KEYS)
                try:
                    client.get(key) if load.op == "get" else client.put(key, VALUE)
                    tally.note(began, tally.latencies)
                except Exception:
                    tally.note(began, tally.errors)

        with ThreadPoolExecutor(load.callers) as callers:
            list(callers.map(caller, range(load.callers)))
        return tally.line()


async def of_kv(load: argparse.Namespace) -> str:
    async with AsyncClient(load.endpoints) as client:
        return await in_tasks(client.put, client.get, load)


async def of_etcd(load: argparse.Namespace) -> str:
    # Only here, so that the other targets run without it.
    import aetcd

    # It takes one endpoint.
    host, _, port = load.endpoints.split(",")[0].removeprefix("http://").rpartition(":")
    async with aetcd.Client(host, int(port), timeout=5) as client:
        return await in_tasks(client.put, client.get, load)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", choices=["kv", "kv-blocking", "etcd"])
    parser.add_argument("endpoints")
    parser.add_argument("op", choices=["put", "get"])
    parser.add_argument("callers", type=int)
    parser.add_argument("seconds", type=float)
    load = parser.parse_args()
    if load.target == "kv-blocking":
        print(in_threads(load))
    else:
        print(asyncio.run(of_kv(load) if load.target == "kv" else of_etcd(load)))


if __name__ == "__main__":
    main()
