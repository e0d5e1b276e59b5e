"""A FIFO work queue. A job becomes available again if its worker dies."""

import os
from typing import NamedTuple

from kv_client import Client, Condition, Delete, Entry, Lease, Put, Transaction


class Taken(NamedTuple):
    """A job, and a condition that holds while the worker's claim is unchanged."""

    job: Entry
    claim: Condition


def push(client: Client, job: str) -> None:
    def append(queue: Transaction) -> None:
        tail = queue.get("{jobs}:tail")
        number = int(tail.value) + 1 if tail else 1
        queue.put("{jobs}:tail", str(number))
        queue.put(f"{{jobs}}:job:{number:020}", job)

    client.transaction(append)


def take(client: Client, lease: Lease) -> Taken | None:
    """Claims the first unclaimed job under the worker's lease."""
    for job in client.scan("{jobs}:job:"):
        claim = job.key.replace(b":job:", b":claim:")
        # Another worker may have finished the job since the scan saw it.
        free = [Condition(claim, exists=False), Condition(job.key, exists=True)]
        if claimed := client.batch([Put(claim, "", lease=lease)], when=free):
            return Taken(job, Condition(claim, version=claimed.version))
    return None


def finish(client: Client, taken: Taken) -> bool:
    """Returns False if the claim was lost, which leaves the job to another worker."""
    return client.batch([Delete(taken.job.key), Delete(taken.claim.key)], when=[taken.claim]).applied


with Client(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001")) as client:
    push(client, "resize")
    push(client, "mail")

    with client.lease() as lease:
        if taken := take(client, lease):
            print(f"first worker took {taken.job.text}, and died")
    # The claim is deleted within about a second after its lease ends.
    if taken:
        with client.watch(key=taken.claim.key) as changes:
            if client.get(taken.claim.key):
                next(changes)

    with client.lease() as lease:
        while taken := take(client, lease):
            if finish(client, taken):
                print(f"second worker did {taken.job.text}")
    print("the queue is empty")
    client.delete("{jobs}:tail")
