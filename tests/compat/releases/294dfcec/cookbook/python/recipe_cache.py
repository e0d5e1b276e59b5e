"""Cache-aside: computes a value on a miss and caches it for a minute."""

import os
from collections.abc import Callable

from kv_client import Client, Condition


def cached(client: Client, name: str, compute: Callable[[], str]) -> tuple[str, str]:
    """Returns the value and its source."""
    key = f"cache:{name}"
    if found := client.get(key):
        return found.text, "cached"
    value = compute()
    stored = client.compare_and_set(Condition(key, exists=False), value, ttl=60)
    # Clients that miss concurrently all use the first stored value.
    return stored.current.text if stored.current else value, "computed"


def show(client: Client, price: int) -> None:
    value, source = cached(client, "price:7", lambda: str(price))
    print(f"price:7 is {value} ({source})")


with Client(os.environ.get("KV_ENDPOINTS", "127.0.0.1:7001")) as client:
    client.delete("cache:price:7")
    show(client, 42)
    show(client, 43)
    client.delete("cache:price:7")
    show(client, 43)
    client.delete("cache:price:7")
