"""Transactional outbox: writes an order and its message atomically, and delivers each message at least once."""

import os

from kv_client import Client, Condition, Delete, Put


def place(client: Client, order: int) -> None:
    both = [Put(f"order:{order}", "placed"), Put(f"{{outbox}}:{order}", f"order {order} was placed")]
    if not client.batch(both, when=[Condition(f"order:{order}", exists=False)]):
        print(f"order {order} was placed before")


def relay(client: Client) -> None:
    with client.lock("outbox") as lock:
        for message in client.scan("{outbox}:"):
            print(f"sent: {message.text}")
            # If this relay dies here or has lost the lock, the next relay resends the message.
            if not client.batch([Delete(message.key)], when=[lock.guard]):
                return
    print("the outbox is empty")


with Client(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001")) as client:
    for order in (1001, 1002, 1001):
        place(client, order)
    relay(client)
    client.batch([Delete("order:1001"), Delete("order:1002")])
