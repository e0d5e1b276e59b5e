"""Sends pipelines with redis-py. test_retries.py says how it is run."""

import json
import sys

from redis import Redis, RedisCluster, RedisError


def main() -> None:
    host, port, mode = sys.argv[1:]
    connect = RedisCluster if mode == "cluster" else Redis
    client = connect(host=host, port=int(port))
    for commands in json.load(sys.stdin):
        pipeline = client.pipeline(transaction=False)
        for name, key, value in commands:
            pipeline.execute_command(name.upper(), key, value)
        try:
            results = pipeline.execute(raise_on_error=False)
        except RedisError as error:
            results = [error] * len(commands)
        for result in results:
            print(result if isinstance(result, Exception) else "done")


main()
