"""Converts user keys to encoded keys, by which data is partitioned into shards.

An encoded key is the keyspace id (4 bytes, big endian), then in a hash keyspace the Redis Cluster hash slot (2 bytes),
then the user key.
"""

from binascii import crc_hqx
from typing import NamedTuple

SLOTS = 16_384


class KeyRange(NamedTuple):
    """Keys from `start` on and before `end`; an empty end is none."""

    start: bytes
    end: bytes

    def is_empty(self) -> bool:
        return bool(self.end) and self.end <= self.start

    def holds(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def overlaps(self, other: KeyRange) -> bool:
        return self.holds(other.start) or other.holds(self.start)


def prefix_end(prefix: bytes) -> bytes:
    """The first key after all that begin so; empty if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept and kept[:-1] + bytes([kept[-1] + 1])


def slot(key: bytes) -> int:
    tag = _tag(key)
    return crc_hqx(key if tag is None else key[tag], 0) % SLOTS


def _tag(key: bytes) -> slice | None:
    """What lies between the first `{` and the next `}`, if that is not empty."""
    start = key.find(b"{") + 1
    end = key.find(b"}", start) if start else 0
    return slice(start, end) if end > start else None


class Layout:
    """How one keyspace encodes its keys."""

    def __init__(self, keyspace_id: int, hashed: bool) -> None:
        self.keyspace_id = keyspace_id
        self.hashed = hashed
        self._id = keyspace_id.to_bytes(4, "big")
        self.whole = KeyRange(self._id, b"" if keyspace_id == 0xFFFF_FFFF else (keyspace_id + 1).to_bytes(4, "big"))

    def encode(self, key: bytes) -> bytes:
        return self._before(key) + key

    def _before(self, key: bytes) -> bytes:
        return self._id + slot(key).to_bytes(2, "big") if self.hashed else self._id

    def encode_range(self, keys: KeyRange) -> KeyRange | None:
        """None if the keys lie in more than one slot."""
        if self.hashed:
            tag = _tag(keys.start)
            if tag is None or not keys.end or keys.end > prefix_end(keys.start[: tag.stop + 1]):
                return None
        before = self._before(keys.start)
        return KeyRange(before + keys.start, before + keys.end if keys.end else self.whole.end)
