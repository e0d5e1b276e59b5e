"""redis-py in both protocols, plain or as a cluster client: queues in lists, whose workers count under one lock."""

import threading
from concurrent.futures import ThreadPoolExecutor

from redis import Redis, RedisCluster, RedisError
from redis.exceptions import RedisClusterException

from events import CONNECTIONS, IS_KEPT, TIMEOUT_SECONDS, URL, numbers, report_event, surviving, wait_for

# One in each third of the slots.
QUEUES = ["{b}", "{c}", "{a}"]
# If the reply that grants the lock is lost, the lock blocks all workers until it expires.
LOCK_SECONDS = TIMEOUT_SECONDS if IS_KEPT else 1
ERRORS = (RedisError, RedisClusterException)
Client = Redis | RedisCluster


def connect(protocol: int) -> Client:
    kind = RedisCluster if CONNECTIONS == "cluster" else Redis
    client: Client = kind.from_url(URL, protocol=protocol, decode_responses=True, socket_timeout=TIMEOUT_SECONDS)
    return client


def work(client: Client, queue: str, ended: threading.Event) -> None:
    """A job stays in a second list until it is done."""
    taken = f"{queue}taken"
    while not ended.is_set():
        with surviving(*ERRORS):
            if job := client.lindex(taken, 0) or client.blmove(queue, taken, 1):
                with client.lock("lock", timeout=LOCK_SECONDS, sleep=0.02):
                    client.set("count", int(client.get("count") or 0) + 1)
                report_event("done", job)
                client.lrem(taken, 1, str(job))


def produce(clients: list[Client]) -> set[str]:
    sent = set()
    for number in numbers():
        with surviving(*ERRORS), clients[number % 2].pipeline() as pipeline:
            pipeline.rpush(QUEUES[number % 3], number)
            pipeline.sadd("sent", number)
            pipeline.execute()
            report_event("sent", number)
            sent.add(str(number))
    return sent


def main() -> None:
    clients, ended = [connect(2), connect(3)], threading.Event()
    with ThreadPoolExecutor() as threads:
        workers = [threads.submit(work, clients[at % 2], queue, ended) for at, queue in enumerate(QUEUES)]
        try:
            sent = produce(clients)
            wait_for(lambda: not any(clients[0].exists(queue, f"{queue}taken") for queue in QUEUES))
        finally:
            ended.set()
    for worker in workers:
        worker.result()
    assert sent <= set(clients[1].sscan_iter("sent"))
    if IS_KEPT:
        assert clients[0].get("count") == str(len(sent)), "two workers held the lock at once"


if __name__ == "__main__":
    main()
