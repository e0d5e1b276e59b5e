"""Generates valid and invalid requests on a few keys, so that they often overlap.

A sequence depends only on its seed and on the store's revisions. It avoids the cases of test_etcd_differences.py.
"""

import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

from etcd_api import ALL_KEYS
from etcd_session import Session, Watcher

Fields = dict[str, Any]

INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)
# etcd's sort is stable up to twelve keys, so even ties are comparable. Ranges span kv's hidden keys, which start with
# `lease:`, and one key has the name of a native lock.
KEYS = [b"\0", b"\0\0", b"a", b"a\0", b"a\0b", b"a\xff", b"b", b"lease:", b"lock:{a}", b"\xff", b"\xff\0", b"\xff\xff"]
BOUNDS = [*KEYS, b"\x01", b"a\x01", b"c", b"lease;", b"\xff\xff\xff"]
VALUES = [b"", b"\0", b"1", b"10", b"2", b"\xff", b"long" * 2000]
LEASES = [1, 2, -1, INT64_MAX, INT64_MIN]
# No lease expires during a sequence.
TTLS = [3600, 3601, 86_400, 2**32, 9_000_000_000, 9_000_000_001, INT64_MAX]
WATCH_IDS = [1, 2, 3, -7, INT64_MAX]
WATCHES_MAX = 5
# In the order of Compare.CompareTarget.
OPERANDS = ["version", "create_revision", "mod_revision", "value", "lease"]
FILTERS = ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"]
UNKNOWN_ENUM = 9
DEPTH_MAX = 3


def selects(selection: Fields, key: bytes) -> bool:
    start, end = selection["key"], selection.get("range_end")
    return bool(key >= start and (end == b"\0" or key < end) if end else key == start)


def nested(operation: Fields, kind: str) -> Iterator[Fields]:
    """The requests of one kind in an operation, at any depth."""
    if kind in operation:
        yield operation[kind]
    if txn := operation.get("request_txn"):
        for inner in txn["success"] + txn["failure"]:
            yield from nested(inner, kind)


def covering_deletions(putting: Fields, deleting: Fields) -> list[Fields]:
    keys = [put["key"] for put in nested(putting, "request_put")]
    return [one for one in nested(deleting, "request_delete_range") if any(selects(one, key) for key in keys)]


def overlaps(first: Fields, second: Fields) -> bool:
    pairs = itertools.product(nested(first, "request_put"), nested(second, "request_put"))
    is_put_twice = any(one["key"] == other["key"] for one, other in pairs)
    return is_put_twice or bool(covering_deletions(first, second) or covering_deletions(second, first))


def etcd_misses_overlap(first: Fields, second: Fields) -> bool:
    later = covering_deletions(first, second)
    is_unbounded = any(one.get("range_end") == b"\0" for one in later + covering_deletions(second, first))
    return is_unbounded or (bool(later) and "request_txn" in first and "request_txn" in second)


class Generator:
    """Draws requests and sends them through a session."""

    def __init__(self, session: Session, seed: int) -> None:
        """Sends nothing yet."""
        self.session = session
        self.random = random.Random(seed)
        self.leases: set[int] = set()

    def chance(self, percent: float) -> bool:
        return self.random.random() * 100 < percent

    def key(self) -> bytes:
        return b"" if self.chance(0.5) else self.random.choice(KEYS)

    def selection(self, single_percent: int) -> Fields:
        if self.chance(single_percent):
            return {"key": self.key()}
        if self.chance(25):
            return dict(ALL_KEYS)
        if self.chance(20):
            return {"key": self.key(), "range_end": b"\0"}
        start, end = sorted(self.random.choices(BOUNDS, k=2), reverse=self.chance(8))
        return {"key": start, "range_end": end}

    def recent_revision(self) -> int:
        return self.session.revision - self.random.randrange(12)

    def revision(self) -> int:
        current, compacted = self.session.revision, self.session.compacted
        if self.chance(60):
            return self.random.randint(max(1, compacted), current)
        edges = [compacted - 1, compacted, compacted + 1, current - 1, current, current + 1]
        return self.random.choice([*edges, *edges, 0, 1, -1, -2, INT64_MIN, INT64_MAX])

    def lease(self) -> int:
        return self.random.choice(sorted(self.leases) if self.leases and self.chance(85) else [0, *LEASES])

    def enum(self, values: int) -> int:
        return self.random.choice([UNKNOWN_ENUM, values, -1]) if self.chance(3) else self.random.randrange(values)

    def range(self, ordered_percent: int = 40) -> Fields:
        fields = self.selection(30)
        fields |= {"keys_only": self.chance(20), "count_only": self.chance(10), "serializable": self.chance(15)}
        if self.chance(40):
            fields["limit"] = self.random.choice([1, 1, 2, 2, 3, 5, 12, -1, INT64_MAX, INT64_MIN])
        if self.chance(30):
            fields["revision"] = self.revision()
        if self.chance(ordered_percent):
            fields |= {"sort_order": self.enum(3), "sort_target": self.enum(5)}
        for name in FILTERS:
            if self.chance(ordered_percent / 5):
                fields[name] = self.recent_revision() if self.chance(70) else self.revision()
        return fields

    def range_stream(self) -> Fields:
        fields = self.range(ordered_percent=15)
        return fields if fields.get("sort_order") else fields | {"sort_target": 0}

    def put(self) -> Fields:
        fields: Fields = {"key": self.key(), "prev_kv": self.chance(50)}
        fields |= {"ignore_value": self.chance(7), "ignore_lease": self.chance(7)}
        if self.chance(15 if fields["ignore_value"] else 100):
            fields["value"] = self.random.choice(VALUES)
        if self.chance(15 if fields["ignore_lease"] or not self.leases else 40):
            fields["lease"] = self.lease()
        return fields

    def delete(self) -> Fields:
        return self.selection(60) | {"prev_kv": self.chance(60)}

    def compare(self) -> Fields:
        fields = self.selection(70) | {"target": self.enum(5), "result": self.enum(4)}
        operand = self.random.choice(OPERANDS) if self.chance(10) else OPERANDS[fields["target"] % len(OPERANDS)]
        if operand == "value":
            fields[operand] = self.random.choice(VALUES)
        elif self.chance(25):
            fields[operand] = self.random.choice([0, 0, 0, None, -1, INT64_MIN, INT64_MAX])
        elif operand == "version":
            fields[operand] = self.random.randint(1, 3)
        else:
            fields[operand] = self.lease() if operand == "lease" else self.recent_revision()
        return fields

    def operation(self, depth: int, may_write: bool) -> Fields:
        if self.chance(0.3):
            return {}
        if depth < DEPTH_MAX and self.chance(15):
            return {"request_txn": self.txn(depth + 1, may_write)}
        if not may_write or self.chance(40):
            return {"request_range": self.range()}
        return {"request_put": self.put()} if self.chance(70) else {"request_delete_range": self.delete()}

    def branch(self, depth: int, may_write: bool) -> list[Fields]:
        operations: list[Fields] = []
        for _ in range(self.random.randrange(7 if depth == 1 else 4)):
            operation = self.operation(depth, may_write)
            is_excluded = etcd_misses_overlap if self.chance(10) else overlaps
            if not any(is_excluded(earlier, operation) for earlier in operations):
                operations.append(operation)
        return operations

    def txn(self, depth: int, may_write: bool) -> Fields:
        compares = [self.compare() for _ in range(self.random.choice([0, 1, 1, 1, 2, 3]))]
        return {"compare": compares, "success": self.branch(depth, may_write), "failure": self.branch(depth, may_write)}

    def watch(self) -> Fields:
        fields = self.selection(25)
        fields |= {"prev_kv": self.chance(50), "fragment": self.chance(20), "progress_notify": self.chance(20)}
        if self.chance(70):
            # The sequence must reach the start.
            latest = self.session.revision + 4
            fields["start_revision"] = latest if self.chance(10) else min(self.revision(), latest)
        if self.chance(30):
            fields["filters"] = [self.enum(2) for _ in range(self.random.randint(1, 2))]
        if self.chance(35):
            fields["watch_id"] = self.random.choice(WATCH_IDS)
        return fields

    def grant(self) -> None:
        lease = self.random.choice(LEASES)
        if self.session.call("LeaseGrant", ID=lease, TTL=self.random.choice(TTLS)):
            self.leases.add(lease)

    def revoke(self) -> None:
        lease = self.lease()
        self.session.call("LeaseRevoke", ID=lease)
        self.leases.discard(lease)

    def compact(self, watcher: Watcher) -> None:
        # A compaction would race with the delivery of earlier events.
        watcher.settle()
        self.session.call("Compact", revision=self.revision(), physical=self.chance(30))

    def change_watches(self, watcher: Watcher) -> None:
        if len(watcher.watches) >= WATCHES_MAX or self.chance(15):
            watcher.cancel(self.random.choice([*watcher.watches, self.random.choice(WATCH_IDS)]))
        else:
            watcher.create(**self.watch())

    def run_round(self, steps: int, may_compact: bool = True) -> None:
        """Sends requests beside one watch stream, and then reads all keys."""
        call = self.session.call
        watcher = Watcher(self.session)
        actions: dict[Callable[[], object], float] = {
            lambda: call("Put", **self.put()): 22,
            lambda: call("Range", **self.range()): 16,
            lambda: call("RangeStream", **self.range_stream()): 6,
            lambda: call("DeleteRange", **self.delete()): 3,
            lambda: call("Txn", **self.txn(1, may_write=self.chance(85))): 30,
            lambda: call("LeaseTimeToLive", ID=self.lease(), keys=self.chance(80)): 3,
            lambda: call("LeaseKeepAlive", ID=self.lease()): 1.5,
            lambda: call("LeaseLeases"): 1,
            self.grant: 4,
            self.revoke: 1.5,
            lambda: self.compact(watcher): 2 if may_compact else 0,
            lambda: self.change_watches(watcher): 8,
            watcher.settle: 1,
        }
        for action in self.random.choices(list(actions), list(actions.values()), k=steps):
            action()
        watcher.finish()
        call("Range", **ALL_KEYS)
