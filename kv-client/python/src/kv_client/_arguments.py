"""Validates arguments and converts them to protobuf messages. A request that is rejected here is never sent."""

import math
from collections.abc import Iterable
from datetime import timedelta

from ._generated import messages as pb
from ._keys import KeyRange, prefix_end
from .data import Add, Condition, Data, Delete, Entry, HasId, Put, Read, Seconds, Snapshot, Stale
from .errors import InvalidRequestError

KEY_BYTES_MAX = 4 << 10
VALUE_BYTES_MAX = 1 << 20
ETCD_VALUE_BYTES_MAX = 3 << 19
UINT64_MAX = (1 << 64) - 1
INT64_MAX = (1 << 63) - 1
TTL_MAX = 100 * 366 * 24 * 3600
TIMEOUT_MAX = 1800
"""Well within the hour for which a shard remembers a session, so that the last attempt still finds it."""


def invalid(field: str, why: str) -> InvalidRequestError:
    return InvalidRequestError(f"invalid request: {field}: {why}")


def typed[T](given: object, kind: type[T], field: str) -> T:
    if not isinstance(given, kind):
        raise invalid(field, f"must be {kind.__name__}, not {type(given).__name__}")
    return given


def several[T](given: Iterable[T], field: str) -> list[T]:
    # Text is iterable as well, but nobody means its letters.
    one: object = given
    if isinstance(one, str | bytes) or not isinstance(one, Iterable):
        raise invalid(field, f"must be a list, not {type(given).__name__}")
    return list(given)


def encoded(given: object, field: str) -> bytes:
    if isinstance(given, str):
        try:
            found = given.encode()
        except UnicodeEncodeError:
            raise invalid(field, "cannot be encoded as UTF-8: pass bytes") from None
    elif isinstance(given, bytes | bytearray | memoryview):
        found = bytes(given)
    else:
        raise invalid(field, f"must be str or bytes, not {type(given).__name__}")
    return found


def data(given: object, field: str, most: int) -> bytes:
    found = encoded(given, field)
    if len(found) > most:
        raise invalid(field, f"has {len(found)} bytes, at most {most} are allowed")
    return found


def key(given: Data) -> bytes:
    found = data(given, "key", KEY_BYTES_MAX)
    if not found:
        raise invalid("key", "is empty")
    return found


def value(given: Data) -> bytes:
    """Checks the limit of an etcd keyspace. The node checks the lower limit of other keyspaces."""
    found = encoded(given, "value")
    if len(found) > ETCD_VALUE_BYTES_MAX:
        limits = f"at most {VALUE_BYTES_MAX} are allowed, or {ETCD_VALUE_BYTES_MAX} in an etcd keyspace"
        raise invalid("value", f"has {len(found)} bytes, {limits}")
    return found


def text(given: str, field: str) -> str:
    return data(typed(given, str, field), field, KEY_BYTES_MAX).decode()


def number(given: object, field: str, least: int = 0, most: int = UINT64_MAX) -> int:
    found = typed(given, int, field)
    if not least <= found <= most:
        raise invalid(field, f"must be between {least} and {most}, is {found}")
    return found


def int64(given: object, field: str) -> int:
    return int(number(given, field, -INT64_MAX - 1, INT64_MAX))


def seconds(given: object, field: str, most: float = TTL_MAX, *, may_be_zero: bool = False) -> float:
    found = given.total_seconds() if isinstance(given, timedelta) else given
    if not isinstance(found, int | float):
        raise invalid(field, f"must be seconds or a timedelta, not {type(given).__name__}")
    if not (0 < found <= most or (may_be_zero and found == 0)):
        raise invalid(field, f"must be {'at least' if may_be_zero else 'above'} 0 and at most {most} s, is {found}")
    return found


def patience(given: Seconds | None, field: str) -> float:
    """How long to wait for something that may never come; None is for ever."""
    return math.inf if given is None else seconds(given, field, math.inf, may_be_zero=True)


def millis(given: Seconds, field: str, most: float = TTL_MAX) -> int:
    """Never 0, which means no limit to a node."""
    return max(round(seconds(given, field, most) * 1000), 1)


def bounds(prefix: Data, start: Data, end: Data) -> KeyRange:
    begins = data(prefix, "prefix", KEY_BYTES_MAX)
    keys = KeyRange(data(start, "start", KEY_BYTES_MAX), data(end, "end", KEY_BYTES_MAX))
    if begins and (keys.start or keys.end):
        raise invalid("prefix", "cannot be combined with start or end")
    return KeyRange(begins, prefix_end(begins)) if begins else keys


def expiry(ttl: Seconds | None, lease: HasId | int | None = None) -> pb.Expiry | None:
    if lease is None:
        return None if ttl is None else pb.Expiry(after_ms=millis(ttl, "ttl"))
    if ttl is not None:
        raise invalid("ttl", "cannot be combined with a lease")
    return pb.Expiry(lease_id=number(getattr(lease, "id", lease), "lease", 1))


def read(given: Read, options: pb.ReadOptions) -> bool:
    """Fills the options in; whether any replica may answer."""
    if given == "linearizable":
        options.consistency = pb.CONSISTENCY_LINEARIZABLE
        return False
    if given == "lease":
        options.consistency = pb.CONSISTENCY_LEASE
        return False
    other: object = given
    if isinstance(other, Stale):
        options.consistency = pb.CONSISTENCY_STALE
        options.max_staleness_ms = 0 if other.max_age is None else millis(other.max_age, "max_age")
    elif isinstance(other, Snapshot):
        options.consistency = pb.CONSISTENCY_SNAPSHOT
        options.snapshot_timestamp = number(other.at, "at")
    else:
        raise invalid("read", f'must be "linearizable", "lease", Stale(...) or Snapshot(...), not {given!r}')
    return True


def condition(given: Condition) -> pb.Condition:
    typed(given, Condition, "condition")
    if [given.value, given.version, given.exists].count(None) != 2:
        raise invalid("condition", "set exactly one of value, version and exists")
    if given.value is not None:
        return pb.Condition(key=key(given.key), value=value(given.value))
    if given.version is not None:
        return pb.Condition(key=key(given.key), commit_timestamp=number(given.version, "version"))
    return pb.Condition(key=key(given.key), exists=typed(given.exists, bool, "exists"))


def operation(given: object) -> pb.WriteOperation:
    if isinstance(given, Put):
        put = pb.PutOperation(key=key(given.key), value=value(given.value), expiry=expiry(given.ttl, given.lease))
        return pb.WriteOperation(put=put)
    if isinstance(given, Delete):
        return pb.WriteOperation(delete=pb.DeleteOperation(key=key(given.key)))
    if isinstance(given, Add):
        add = pb.AddOperation(
            key=key(given.key),
            delta=int64(given.delta, "delta"),
            min=None if given.min is None else int64(given.min, "min"),
            max=None if given.max is None else int64(given.max, "max"),
            expiry=expiry(given.ttl, given.lease),
        )
        return pb.WriteOperation(add=add)
    raise invalid("operations", f"each must be a Put, a Delete or an Add, not {type(given).__name__}")


def entry(told: pb.KeyValue) -> Entry:
    return Entry(told.key, told.value, told.commit_timestamp)
