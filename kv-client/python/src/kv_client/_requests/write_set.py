"""The buffered writes, adds and required conditions of one run of a transaction. Does no I/O.

Invariants: a key is either added to, or put or deleted; a rejected call records nothing.
"""

from .. import _arguments as arguments
from .._generated import messages as pb
from .._keys import KeyRange
from .writes import quoted

ADDS_MAX = 64
"""Of one batch."""


class WriteSet:
    """What a run's commit sends besides the conditions on its reads."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, pb.WriteOperation] = {}
        """The last put or delete of each key."""
        self.inheriting: set[bytes] = set()
        """The keys whose puts still need the expiry of the stored key."""
        self.required: list[pb.Condition] = []
        self._adds: list[pb.WriteOperation] = []

    def is_empty(self) -> bool:
        return not (self.by_key or self._adds or self.required)

    def operations(self) -> list[pb.WriteOperation]:
        return [self.by_key[key] for key in sorted(self.by_key)] + self._adds

    def record(self, operation: pb.WriteOperation) -> None:
        if operation.HasField("add"):
            if operation.add.key in self.by_key:
                raise arguments.invalid(
                    "key", f"the transaction cannot add to {quoted(operation.add.key)} after writing it"
                )
            if len(self._adds) == ADDS_MAX:
                raise arguments.invalid("operations", f"a transaction has at most {ADDS_MAX} adds")
            self._adds.append(operation)
        else:
            key = operation.put.key or operation.delete.key
            self.check_not_added(key)
            self.by_key[key] = operation
            self.inheriting.discard(key)

    def record_keeping_ttl(self, operation: pb.WriteOperation, stored: pb.KeyValue | None) -> None:
        """`stored` is the key's row, if the run has read it."""
        key = operation.put.key
        before = self.by_key.get(key)
        inherits = before is None or key in self.inheriting
        if inherits:
            _check_not_lease(stored)
        if before is not None and before.put.HasField("expiry"):
            operation.put.expiry.CopyFrom(before.put.expiry)
        self.record(operation)
        if inherits:
            self.inheriting.add(key)

    def inherit_ttl(self, key: bytes, stored: pb.KeyValue | None) -> None:
        _check_not_lease(stored)
        self.inheriting.remove(key)
        if stored is None:
            return
        expiry = self.by_key[key].put.expiry
        if stored.lease_id:
            expiry.lease_id = stored.lease_id
        elif stored.expires_ms:
            expiry.at_ms = stored.expires_ms
        elif stored.HasField("ttl_ms"):
            # Nodes before feature level 10 report only the remaining time.
            expiry.after_ms = max(stored.ttl_ms, 1)

    def check_not_added(self, key: bytes) -> None:
        self.check_none_added(KeyRange(key, key + b"\0"))

    def check_none_added(self, keys: KeyRange) -> None:
        for operation in self._adds:
            if keys.holds(operation.add.key):
                why = "its sum is known only at the commit"
                name = quoted(operation.add.key)
                raise arguments.invalid("key", f"the transaction cannot read or write {name} after adding to it: {why}")


def _check_not_lease(stored: pb.KeyValue | None) -> None:
    if stored is not None and stored.HasField("lease_owner"):
        raise arguments.invalid("keep_ttl", f"{quoted(stored.key)} is a lease or the claim of a lock")
