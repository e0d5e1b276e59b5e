"""The keys, the consistency levels and the paging that the cases of all ports share."""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from nodes import until

KEYS = [f"key{number:03}" for number in range(240)]
PAGE_SIZE = 30
# Stretches each listing, so that the cluster's changes fall between its pages.
PAGE_PAUSE_SECONDS = 0.05


@dataclass(frozen=True)
class Level:
    """A consistency level, as REST and kvctl name it, and as gRPC's ReadOptions."""

    name: str
    options: dict[str, str | int]


def levels(snapshot: int) -> list[Level]:
    return [
        Level("linearizable", {"consistency": "CONSISTENCY_LINEARIZABLE"}),
        Level("lease", {"consistency": "CONSISTENCY_LEASE"}),
        Level("stale", {"consistency": "CONSISTENCY_STALE"}),
        Level("stale:5s", {"consistency": "CONSISTENCY_STALE", "max_staleness_ms": 5000}),
        Level(f"snapshot:{snapshot}", {"consistency": "CONSISTENCY_SNAPSHOT", "snapshot_timestamp": snapshot}),
    ]


def retried[Item](call: Callable[[], Item]) -> Item:
    """Repeats a call that fails, because an error is not an incomplete answer."""
    results: list[Item] = []
    until(lambda: results.append(call()))
    return results[0]


def all_pages[Cursor, Item](read_page: Callable[[Cursor], tuple[Iterable[Item], Cursor]], first: Cursor) -> list[Item]:
    """Reads pages until the cursor is `first` again."""
    items: list[Item] = []
    cursor = first
    while True:
        page, cursor = read_page(cursor)
        items += page
        if cursor == first:
            return items
        time.sleep(PAGE_PAUSE_SECONDS)


def check_keys(found: Sequence[str], expected: Sequence[str] = KEYS) -> None:
    """Each key must occur once, in any order."""
    missing, unexpected = sorted(set(expected) - set(found)), sorted(set(found) - set(expected))
    assert sorted(found) == sorted(expected), f"{len(found)} of {len(expected)} keys: {missing=} {unexpected=}"


def check_count(count: int, expected: int = len(KEYS)) -> None:
    assert count == expected, f"counted {count} of {expected} keys"
