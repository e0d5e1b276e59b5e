"""Orders: a shop with a unique index, a paged index by time, a stock that cannot be oversold, and a worker.

With the arguments KEYSPACE and COUNT, it places COUNT orders in that empty range keyspace and leaves the data.
"""

import json
import os
import sys
from datetime import UTC, datetime, timedelta

from kv_client import (
    Add,
    Client,
    Delivery,
    Keyspace,
    KvError,
    OutOfBoundsError,
    Put,
    Transaction,
    key,
    key_prefix,
    split_key,
)

STOCK, RECEIPTS = key("stock", "lamp"), key("count", "receipts")
OPENING = datetime(2030, 1, 4, 17, 38, tzinfo=UTC)


def register(shop: Keyspace, name: str, email: str) -> bool:
    def unless_taken(tx: Transaction) -> bool:
        if tx.get(key("by-email", email)):
            return False
        tx.put(key("by-email", email), name)
        tx.put(key("user", name), json.dumps({"email": email}))
        return True

    return shop.transaction(unless_taken)


def place(shop: Keyspace, number: int, name: str, at: datetime) -> None:
    def order(tx: Transaction) -> None:
        if (user := tx.get(key("user", name))) is None:
            raise LookupError(f"{name} is not registered")
        email = json.loads(user.value)["email"]
        tx.put(key("order", number), json.dumps({"id": number, "user": name, "email": email, "item": "lamp"}))
        tx.put(key("by-user", name, at, number), "")
        tx.add(STOCK, -1, min=0)

    shop.transaction(order)


def counter(shop: Keyspace, name: str) -> int:
    entry = shop.get(name)
    return int(entry.value) if entry else 0


def write_receipts(delivery: Delivery) -> None:
    orders = [json.loads(event.value) for event in delivery.events if event.value]
    receipts = [Put(key("receipt", o["id"]), json.dumps({"order": o["id"], "to": o["email"]})) for o in orders]
    try:
        delivery.acknowledge([*receipts, Add(RECEIPTS, len(receipts))])
    except KvError as error:
        # If the partition has moved, its orders are delivered again.
        if error.reason != "REFUSED":
            raise


def print_orders(shop: Keyspace, name: str) -> None:
    cursor = None
    while True:
        page = shop.scan_page(key_prefix("by-user", name), limit=2, cursor=cursor, reverse=True)
        if numbers := [int(split_key(entry.key)[-1]) for entry in page.entries]:
            print(f"{name}'s orders: {', '.join(map(str, numbers))}")
        if (cursor := page.cursor) is None:
            return


def run(shop: Keyspace, count: int) -> None:
    shop.put(STOCK, str(count - 1))
    with shop.consumer("receipts", prefix=key_prefix("order")) as worker:
        for name, email in [("ann", "ann@example.com"), ("bob", "bob@example.com"), ("eve", "ann@example.com")]:
            if not register(shop, name, email):
                print(f"{email} is taken")
        placed = 0
        for number in range(1, count + 1):
            try:
                place(shop, number, "ann" if number % 2 else "bob", OPENING + timedelta(seconds=number))
                placed += 1
            except OutOfBoundsError:
                print(f"order {number}: sold out")
        while counter(shop, RECEIPTS) < placed and (delivery := worker.receive()):
            write_receipts(delivery)
    print(f"{counter(shop, RECEIPTS)} receipts, {counter(shop, STOCK)} lamps left")
    print_orders(shop, "ann")


with Client(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001"), timeout=60) as client:
    match sys.argv[1:]:
        case []:
            run(client.create_keyspace("cookbook-orders", kind="range", if_not_exists=True), 6)
            client.delete_keyspace("cookbook-orders")
        case [keyspace, count] if count.isdecimal() and int(count) > 0:
            run(client.keyspace(keyspace), int(count))
        case _:
            sys.exit("usage: orders [KEYSPACE COUNT]")
