"""The REST routes below a keyspace, and kvctl, whose Rust client finds the shards itself."""

import json
from collections.abc import Callable
from urllib.parse import quote

from completeness.common import KEYS, PAGE_SIZE, Level, all_pages, check_count, check_keys
from http_client import Json, fetch, ok
from nodes import Node, kvctl, until

PATH = "/v1/keyspaces/{keyspace}/"


def operation_ids(node: Node) -> set[str]:
    paths = ok(node, "GET /openapi.json")["paths"]
    return {one["operationId"] for path in paths if path.startswith(PATH) for one in paths[path].values()}


class Keyspace:
    """Calls routes and runs kvctl on one keyspace."""

    def __init__(self, node: Node, name: str) -> None:
        """Sends nothing."""
        self.node, self.name = node, name
        self.has_repeated = False

    def call(self, method: str, route: str, body: Json | None = None) -> Json:
        """Repeats a call that fails, because an error is not an incomplete answer."""
        responses = []

        def attempt() -> None:
            responses.append(fetch(self.node, f"{method} {PATH.format(keyspace=self.name)}{route}", body))
            assert responses[-1].status == 200, responses[-1].body

        until(attempt)
        self.has_repeated = len(responses) > 1
        return responses[-1].json

    def kvctl(self, *arguments: str) -> str:
        return kvctl([self.node], f"--keyspace={self.name}", *arguments)


def keys_of(response: Json) -> list[str]:
    return [entry["key"] for entry in response["entries"]]


def scan_keys(space: Keyspace, level: Level) -> None:
    def read_page(cursor: str) -> tuple[list[str], str]:
        resume = f"&cursor={quote(cursor)}" if cursor else ""
        page = space.call("GET", f"keys?limit={PAGE_SIZE}&consistency={level.name}{resume}")
        return keys_of(page), page["cursor"] or ""

    check_keys(all_pages(read_page, ""))


def count_keys(space: Keyspace, level: Level) -> None:
    check_count(space.call("GET", f"count?consistency={level.name}")["count"])


def batch_get(space: Keyspace, level: Level) -> None:
    check_keys(keys_of(space.call("POST", "batch-get", {"keys": KEYS, "consistency": level.name})))


def kvctl_scan(space: Keyspace, level: Level) -> None:
    check_keys(keys_of(json.loads(space.kvctl(f"--consistency={level.name}", "--output=json", "scan"))))


def kvctl_count(space: Keyspace, level: Level) -> None:
    check_count(int(space.kvctl(f"--consistency={level.name}", "scan", "--count")))


def delete_range(space: Keyspace) -> None:
    check_count(space.call("DELETE", "keys?prefix=key&dry_run")["deleted"])
    deleted = space.call("DELETE", "keys?prefix=key")["deleted"]
    if not space.has_repeated:
        check_count(deleted)


def batch_delete(route: str) -> Callable[[Keyspace], None]:
    def delete(space: Keyspace) -> None:
        operations = [{"op": "del", "key": key} for key in KEYS]
        space.call("POST", route, {"conditions": [{"key": "absent", "exists": False}], "operations": operations})

    return delete


def kvctl_delete(space: Keyspace) -> None:
    space.kvctl("del", "--prefix=key", "--yes")


READS: dict[str, Callable[[Keyspace, Level], None]] = {
    "scan_keys": scan_keys,
    "count_keys": count_keys,
    "batch_get": batch_get,
}
DELETIONS: dict[str, Callable[[Keyspace], None]] = {
    "delete_range": delete_range,
    "batch_write": batch_delete("batch"),
    "transact": batch_delete("txn"),
}
# They use one key, or none. The storms check watches.
OTHERS = {"get_key", "put_key", "delete_key", "increment_key", "take_snapshot", "release_snapshot", "watch_keys"}

KVCTL_READS = {"kvctl scan": kvctl_scan, "kvctl scan --count": kvctl_count}
KVCTL_DELETIONS = {"kvctl del": kvctl_delete}
