"""Three workers increment a counter under a lock."""

import os
from concurrent.futures import ThreadPoolExecutor

from kv_client import Client, Put

WORKERS = 3


def add_one(client: Client) -> None:
    while True:
        with client.lock("report") as lock:
            found = client.get("report:count")
            count = int(found.value) if found else 0
            # If the worker lost the lock during a pause, the guard rejects the write and the worker retries.
            if client.batch([Put("report:count", str(count + 1))], when=[lock.guard]):
                return


with Client(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001")) as client:
    client.delete("report:count")
    with ThreadPoolExecutor(WORKERS) as workers:
        list(workers.map(add_one, [client] * WORKERS))
    total = client.get("report:count")
    print(f"{WORKERS} workers counted to {total.text if total else 0}")
    client.delete("report:count")
