"""redis-py as a Sentinel client. test_sentinel.py says how it is run."""

import os
import sys
import time
from typing import Any

from redis import RedisError
from redis.sentinel import Sentinel

WRITES_MAX = 20_000
PAUSE_SECONDS = 0.05


def main() -> None:
    name, timeout_ms = sys.argv[1], int(sys.argv[2])
    addresses = [address.split(":") for address in os.environ["REDIS_URL"].split(",")]
    options = {"socket_timeout": timeout_ms / 1000} if timeout_ms else {}
    untyped: Any = Sentinel
    client = untyped([(host, int(port)) for host, port in addresses], **options).master_for("mymaster")
    for _ in range(WRITES_MAX):
        try:
            client.incr(name)
            print("done", time.time_ns() // 1_000_000, flush=True)
        except RedisError as error:
            print("error", error, flush=True)
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    main()
